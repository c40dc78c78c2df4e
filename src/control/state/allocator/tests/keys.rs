//! Tests of the datagram keyring, and of removed members.

use super::*;
use crate::model::OwnedLogEntry;

fn key(n: u64) -> ClusterKey {
    let mut rng: rand::rngs::StdRng = rand::SeedableRng::seed_from_u64(n);
    ClusterKey::random(&mut rng)
}

fn add(allocator: &mut TestAllocator, n: u64) -> KeyId {
    match allocator.apply(Action::AddKey { key: key(n) }) {
        Ok(ActionResult::Key(id)) => id,
        other => panic!("no key: {other:?}"),
    }
}

fn ring(allocator: &TestAllocator) -> Keyring {
    allocator.allocator.ring().unwrap().keys
}

/// Returns the keyring versions that were published since the last call.
fn published_versions(allocator: &mut TestAllocator) -> Vec<u64> {
    let log_entries = allocator.allocator.take_new_entries();
    let of_ring = log_entries
        .iter()
        .filter(|log_entry| log_entry.table.as_str() == KEYS_TABLE);
    let version = |log_entry: &OwnedLogEntry| {
        log_entry
            .value
            .clone()
            .unwrap()
            .as_bytes()
            .try_into()
            .unwrap()
    };
    of_ring
        .map(|log_entry| u64::from_be_bytes(version(log_entry)))
        .collect()
}

#[test]
fn added_key_encrypts_after_promotion_and_the_former_one_decrypts_until_retired() {
    let mut allocator = TestAllocator::founded();
    let former = ring(&allocator).primary().0;

    let id = add(&mut allocator, 2);
    assert_eq!(ring(&allocator).primary().0, former);
    allocator.apply(Action::PromoteKey { id }).unwrap();
    assert_eq!(ring(&allocator).primary(), (id, &key(2)));
    assert!(ring(&allocator).get(former).is_some());
    allocator.apply(Action::RetireKeys).unwrap();

    assert_eq!(ring(&allocator).keys().count(), 1);
    assert_eq!(published_versions(&mut allocator), [1, 2, 3]);
}

#[test]
fn cluster_log_has_keyring_versions_but_no_keys() {
    let mut allocator = TestAllocator::founded();

    add(&mut allocator, 2);

    let secret = codec::encode(&key(2));
    for log_entry in allocator.allocator.take_new_entries() {
        let value = log_entry.value.unwrap();
        assert!(!value.as_bytes().windows(32).any(|part| part == &secret[..]));
    }
}

#[test]
fn unknown_key_is_not_promoted_and_the_active_key_causes_no_change() {
    let mut allocator = TestAllocator::founded();
    let primary = ring(&allocator).primary().0;

    let refused = allocator.apply(Action::PromoteKey { id: KeyId(99) });
    assert_eq!(refused, Err(AllocatorError::NoSuchKey(99)));
    allocator.apply(Action::PromoteKey { id: primary }).unwrap();

    assert!(published_versions(&mut allocator).is_empty());
}

#[test]
fn replaced_key_is_not_promoted_again() {
    let mut allocator = TestAllocator::founded();
    let slow = add(&mut allocator, 2);
    let fast = add(&mut allocator, 3);
    allocator.apply(Action::PromoteKey { id: fast }).unwrap();

    let refused = allocator.apply(Action::PromoteKey { id: slow });

    assert_eq!(refused, Err(AllocatorError::NoSuchKey(slow.0)));
    assert_eq!(ring(&allocator).primary().0, fast);
}

#[test]
fn repeated_rotation_request_adds_no_second_key() {
    let mut allocator = TestAllocator::founded();
    let command = Proposal {
        at: Hlc(5_000),
        request: 77,
        action: Action::AddKey { key: key(2) },
    };

    let first = allocator.allocator.apply(&command);
    let mut restored = Allocator::restore(&allocator.allocator.snapshot()).unwrap();

    assert_eq!(restored.apply(&command), first);
    allocator.allocator.take_new_entries();
    assert_eq!(restored, allocator.allocator);
    assert_eq!(restored.rotated(), Some(Hlc(5_000)));
}

#[test]
fn member_is_admitted_again_only_with_its_key() {
    let mut allocator = TestAllocator::founded();
    let admit = |node, key| Action::AdmitNode {
        node,
        name: name("n2"),
        key: [key; 32],
    };
    allocator.apply(admit(NodeId(2), 1)).unwrap();
    allocator.succeed();

    assert_eq!(allocator.apply(admit(NodeId(2), 1)), Ok(ActionResult::Done));
    let refused = Err(AllocatorError::NotItsKey(NodeId(2)));
    assert_eq!(allocator.apply(admit(NodeId(2), 9)), refused);
    let record = |key| Action::RecordKey {
        node: NodeId(2),
        key: [key; 32],
    };
    assert_eq!(allocator.apply(record(9)), refused);
    assert_eq!(allocator.apply(record(1)), Ok(ActionResult::Done));
}

#[test]
fn member_without_a_stored_key_is_not_admitted_again_until_the_key_is_stored() {
    let mut allocator = TestAllocator::founded();
    let again = Action::AdmitNode {
        node: FOUNDER,
        name: name("n1"),
        key: [1; 32],
    };
    let refused = Err(AllocatorError::NotItsKey(FOUNDER));
    assert_eq!(allocator.apply(again.clone()), refused);

    let record = |node| Action::RecordKey { node, key: [1; 32] };
    allocator.apply(record(FOUNDER)).unwrap();
    assert_eq!(allocator.apply(again), Ok(ActionResult::Done));
    let foreign = NodeId(7);
    let refused = Err(AllocatorError::NotMember(foreign));
    assert_eq!(allocator.apply(record(foreign)), refused);
}

#[test]
fn removed_member_is_published() {
    let mut allocator = TestAllocator::founded();
    allocator.apply(admit(NodeId(2), "n2")).unwrap();
    allocator.allocator.take_new_entries();

    allocator
        .apply(Action::RemoveMember { node: NodeId(2) })
        .unwrap();

    let removed = |log_entry: &&OwnedLogEntry| {
        log_entry.table.as_str() == REMOVED_TABLE && log_entry.value.is_some()
    };
    let log_entries = allocator.allocator.take_new_entries();
    let published_versions: Vec<_> = log_entries
        .iter()
        .filter(removed)
        .map(|log_entry| log_entry.key.as_bytes())
        .collect();
    assert_eq!(published_versions, [2u64.to_be_bytes()]);
}
