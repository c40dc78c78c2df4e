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

fn agreed(rig: &TestAllocator) -> CommittedAuthorities {
    rig.allocator.authorities().unwrap()
}

#[test]
fn announced_ca_signs_after_promotion_and_the_former_one_is_trusted_until_retired() {
    let mut rig = TestAllocator::founded();
    let (former, next) = ([1, 2, 3].as_slice(), [8].as_slice());
    assert_eq!(
        (agreed(&rig).version, agreed(&rig).trusted()),
        (0, vec![former])
    );

    rig.apply(announce(8, false)).unwrap();
    assert_eq!(agreed(&rig).trusted(), [former, next]);
    assert_eq!(rig.allocator.ca().unwrap().0, former);
    rig.apply(promote(1)).unwrap();
    assert_eq!(agreed(&rig).trusted(), [next, former]);
    assert_eq!(agreed(&rig).cross(), Some([8, 8, 8].as_slice()));
    let signs = rig.allocator.ca().unwrap();
    assert_eq!(signs, (next, &Secret(vec![8, 8])));
    rig.apply(Action::RetireAuthority { version: 2 }).unwrap();

    assert_eq!(
        (agreed(&rig).version, agreed(&rig).trusted()),
        (3, vec![next])
    );
}

#[test]
fn promotion_replaces_the_token_secret() {
    let mut rig = TestAllocator::founded();
    rig.apply(announce(8, false)).unwrap();
    let secret = rig.allocator.token_secret().cloned();

    rig.apply(promote(1)).unwrap();

    assert_ne!(rig.allocator.token_secret().cloned(), secret);
}

#[test]
fn outdated_rotation_step_is_rejected() {
    let mut rig = TestAllocator::founded();
    let refused = Err(AllocatorError::AuthoritiesChanged);

    assert_eq!(rig.apply(promote(0)), refused);
    assert_eq!(rig.apply(Action::RetireAuthority { version: 0 }), refused);
    assert_eq!(rig.apply(Action::ForceCaRotation), refused);
    rig.apply(announce(8, false)).unwrap();
    assert_eq!(rig.apply(announce(9, false)), refused);
    assert_eq!(rig.apply(promote(0)), refused);
    assert_eq!(rig.apply(Action::RetireAuthority { version: 1 }), refused);
    rig.apply(promote(1)).unwrap();
    assert_eq!(rig.apply(promote(2)), refused);
    assert_eq!(rig.apply(Action::RetireAuthority { version: 1 }), refused);

    assert_eq!(agreed(&rig).version, 2);
}

#[test]
fn forced_rotation_does_not_affect_the_next_one() {
    let mut rig = TestAllocator::founded();
    rig.apply(announce(8, false)).unwrap();

    rig.apply(Action::ForceCaRotation).unwrap();
    rig.apply(Action::ForceCaRotation).unwrap();
    assert!(agreed(&rig).skips_unreachable);
    assert_eq!(
        agreed(&rig).version,
        2,
        "only the first request changes the version"
    );
    rig.apply(promote(2)).unwrap();
    rig.apply(Action::RetireAuthority { version: 3 }).unwrap();
    rig.apply(announce(9, false)).unwrap();

    assert!(!agreed(&rig).skips_unreachable);
}

#[test]
fn cluster_log_has_ca_versions_but_no_keys_and_snapshot_keeps_the_rotation() {
    let mut rig = TestAllocator::founded();
    rig.allocator.take_new_entries();

    for action in [announce(8, false), promote(1)] {
        rig.apply(action).unwrap();
        let restored = Allocator::restore(&rig.allocator.snapshot()).unwrap();
        assert_eq!(restored.authorities(), rig.allocator.authorities());
        assert_eq!(restored.ca(), rig.allocator.ca());
    }

    let log_entries = rig.allocator.take_new_entries();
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
