//! Admission of members.

use super::*;

#[test]
fn names_and_ids_are_unique_and_repeated_admission_succeeds() {
    let mut allocator = TestAllocator::founded();
    assert_eq!(
        allocator.apply(admit(NodeId(2), "n2")),
        Ok(ActionResult::Done)
    );
    assert_eq!(
        allocator.apply(admit(NodeId(2), "n2")),
        Ok(ActionResult::Done)
    );
    assert_eq!(
        allocator.apply(admit(NodeId(3), "n2")),
        Err(AllocatorError::NameTaken {
            name: name("n2"),
            node: NodeId(2)
        })
    );
    assert_eq!(
        allocator.apply(admit(NodeId(2), "other")),
        Err(AllocatorError::IdTaken {
            node: NodeId(2),
            name: name("n2")
        })
    );
}

#[test]
fn batch_admission_skips_nodes_that_cannot_be_admitted() {
    let mut allocator = TestAllocator::founded();
    let admission = |node, text| NodeAdmission {
        node: NodeId(node),
        name: name(text),
        key: [7; 32],
    };
    let together = [(2, "n2"), (3, "n2"), (4, "n4")].map(|(node, text)| admission(node, text));

    let outcome = allocator.apply(Action::AdmitNodes(together.to_vec()));

    let is_in = |admission: &NodeAdmission| allocator.allocator.has_admitted(admission);
    assert_eq!(outcome, Ok(ActionResult::Done));
    assert_eq!(together.each_ref().map(is_in), [true, false, true]);
}
