//! Tests of the CA rotation.

use super::*;
use crate::wire::ca_rotation::CommittedAuthorities;

fn announce(n: u8, skips_unreachable: bool) -> Action {
    Action::AnnounceAuthority {
        cert_der: vec![n],
        key_der: Secret(vec![n, n]),
        cross_der: vec![n, n, n],
        skips_unreachable,
    }
}

fn promote(version: u64) -> Action {
    Action::PromoteAuthority {
        version,
        secret: TokenSecret([9; 16]),
    }
}

fn agreed(allocator: &TestAllocator) -> CommittedAuthorities {
    allocator.allocator.authorities().unwrap()
}

#[test]
fn announced_ca_signs_after_promotion_and_the_former_one_is_trusted_until_retired() {
    let mut allocator = TestAllocator::founded();
    let (former, next) = ([1, 2, 3].as_slice(), [8].as_slice());
    assert_eq!(
        (agreed(&allocator).version, agreed(&allocator).trusted()),
        (0, vec![former])
    );

    allocator.apply(announce(8, false)).unwrap();
    assert_eq!(agreed(&allocator).trusted(), [former, next]);
    assert_eq!(allocator.allocator.ca().unwrap().0, former);
    allocator.apply(promote(1)).unwrap();
    assert_eq!(agreed(&allocator).trusted(), [next, former]);
    assert_eq!(agreed(&allocator).cross(), Some([8, 8, 8].as_slice()));
    let signs = allocator.allocator.ca().unwrap();
    assert_eq!(signs, (next, &Secret(vec![8, 8])));
    allocator
        .apply(Action::RetireAuthority { version: 2 })
        .unwrap();

    assert_eq!(
        (agreed(&allocator).version, agreed(&allocator).trusted()),
        (3, vec![next])
    );
}

#[test]
fn promotion_replaces_the_token_secret() {
    let mut allocator = TestAllocator::founded();
    allocator.apply(announce(8, false)).unwrap();
    let secret = allocator.allocator.token_secret().cloned();

    allocator.apply(promote(1)).unwrap();

    assert_ne!(allocator.allocator.token_secret().cloned(), secret);
}

#[test]
fn outdated_rotation_step_is_rejected() {
    let mut allocator = TestAllocator::founded();
    let refused = Err(AllocatorError::AuthoritiesChanged);

    assert_eq!(allocator.apply(promote(0)), refused);
    assert_eq!(
        allocator.apply(Action::RetireAuthority { version: 0 }),
        refused
    );
    assert_eq!(allocator.apply(Action::ForceCaRotation), refused);
    allocator.apply(announce(8, false)).unwrap();
    assert_eq!(allocator.apply(announce(9, false)), refused);
    assert_eq!(allocator.apply(promote(0)), refused);
    assert_eq!(
        allocator.apply(Action::RetireAuthority { version: 1 }),
        refused
    );
    allocator.apply(promote(1)).unwrap();
    assert_eq!(allocator.apply(promote(2)), refused);
    assert_eq!(
        allocator.apply(Action::RetireAuthority { version: 1 }),
        refused
    );

    assert_eq!(agreed(&allocator).version, 2);
}

#[test]
fn forced_rotation_does_not_affect_the_next_one() {
    let mut allocator = TestAllocator::founded();
    allocator.apply(announce(8, false)).unwrap();

    allocator.apply(Action::ForceCaRotation).unwrap();
    allocator.apply(Action::ForceCaRotation).unwrap();
    assert!(agreed(&allocator).skips_unreachable);
    assert_eq!(
        agreed(&allocator).version,
        2,
        "only the first request changes the version"
    );
    allocator.apply(promote(2)).unwrap();
    allocator
        .apply(Action::RetireAuthority { version: 3 })
        .unwrap();
    allocator.apply(announce(9, false)).unwrap();

    assert!(!agreed(&allocator).skips_unreachable);
}

#[test]
fn cluster_log_has_ca_versions_but_no_keys_and_snapshot_keeps_the_rotation() {
    let mut allocator = TestAllocator::founded();
    allocator.allocator.take_new_entries();

    for action in [announce(8, false), promote(1)] {
        allocator.apply(action).unwrap();
        let restored = Allocator::restore(&allocator.allocator.snapshot()).unwrap();
        assert_eq!(restored.authorities(), allocator.allocator.authorities());
        assert_eq!(restored.ca(), allocator.allocator.ca());
    }

    let log_entries = allocator.allocator.take_new_entries();
    let published: Vec<_> = log_entries
        .iter()
        .map(|log_entry| {
            (
                log_entry.key.as_bytes(),
                log_entry.value.as_ref().unwrap().as_bytes(),
            )
        })
        .collect();
    let version = |n: u8| [0, 0, 0, 0, 0, 0, 0, n];
    assert_eq!(
        published,
        [
            (b"authorities".as_slice(), version(1).as_slice()),
            (b"authorities".as_slice(), version(2).as_slice())
        ]
    );
}
