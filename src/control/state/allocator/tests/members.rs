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

#[test]
fn state_without_keys_has_no_token_and_keeps_its_founding_id() {
    let id = FoundingId::from_bytes([7; 8]).unwrap();
    let action = Action::genesis_without_keys(id, NodeId(1), name("n1"));
    let mut state = Allocator::default();

    state
        .apply(&Proposal {
            at: Hlc(1),
            request: 1,
            action,
        })
        .unwrap();

    let state = Allocator::restore(&state.snapshot()).unwrap();
    assert_eq!(state.founding(), Some(id));
    assert!(state.token_secret().is_none() && state.ca().is_none() && state.ring().is_none());
}
