//! Tests of the recovery from one voter's state.

use super::*;

const AT: Hlc = Hlc(9_000);
const REQUEST: u128 = 1 << 100;

fn announce(n: u8) -> Action {
    Action::AnnounceAuthority {
        cert_der: vec![n],
        key_der: Secret(vec![n]),
        cross_der: vec![n],
        skips_unreachable: false,
    }
}

fn add_key(allocator: &mut TestAllocator, seed: u64) {
    let mut rng: rand::rngs::StdRng = rand::SeedableRng::seed_from_u64(seed);
    let key = ClusterKey::random(&mut rng);
    let Ok(ActionResult::Key(id)) = allocator.apply(Action::AddKey { key }) else {
        panic!("no key")
    };
    allocator.apply(Action::PromoteKey { id }).unwrap();
}

/// A node may have fetched newer versions from the lost voters. It would keep them if the recovered state had the same version.
#[test]
fn recovered_keyring_and_ca_versions_are_higher_than_those_of_the_lost_voters() {
    let mut survivor = TestAllocator::founded();
    let mut lost = TestAllocator {
        allocator: survivor.allocator.clone(),
        requests: survivor.requests,
    };
    for seed in 2..10 {
        add_key(&mut lost, seed);
    }
    lost.apply(announce(8)).unwrap();
    let before = survivor.allocator.ring().unwrap();

    survivor.allocator.recover(AT, REQUEST, &[]);
    survivor.succeed();

    let (ring, theirs) = (
        survivor.allocator.ring().unwrap(),
        lost.allocator.ring().unwrap(),
    );
    assert_eq!(ring.keys, before.keys);
    assert_ne!(ring.keys, theirs.keys);
    assert!(ring.version > theirs.version, "{ring:?}");
    let (authorities, others) = (
        survivor.allocator.authorities().unwrap(),
        lost.allocator.authorities().unwrap(),
    );
    assert!(others.other.is_some() && authorities.other.is_none());
    assert!(authorities.version > others.version, "{authorities:?}");
    // Both versions are published, above the floor of every replica.
    let (log_entries, floor) = survivor.allocator.cluster_log();
    let published = log_entries
        .iter()
        .filter(|log_entry| log_entry.table.as_str() == KEYS_TABLE);
    let published: Vec<&[u8]> = published
        .map(|log_entry| log_entry.value.as_ref().unwrap().as_bytes())
        .collect();
    assert_eq!(published.len(), 2);
    for version in [ring.version, authorities.version] {
        assert!(
            published.contains(&version.to_be_bytes().as_slice()),
            "{published:?}"
        );
    }
    assert!(floor > lost.allocator.last_entry_seq());
    // Later changes have still higher versions.
    add_key(&mut survivor, 99);
    assert!(survivor.allocator.ring().unwrap().version > ring.version);
}

#[test]
fn lost_voters_are_removed_and_their_ids_are_not_reused() {
    let mut survivor = TestAllocator::founded();
    let node = NodeId(2);
    survivor.apply(admit(node, "n2")).unwrap();
    let mut lost = TestAllocator {
        allocator: survivor.allocator.clone(),
        requests: survivor.requests,
    };
    let theirs = lost.network(create("theirs", &[]));

    survivor.allocator.recover(AT, REQUEST, &[node]);

    let ours = survivor.network(create("ours", &[]));
    assert!(survivor.allocator.is_removed(node));
    assert!(ours.id > theirs.id);
    assert!(vnis(&ours)[0] > vnis(&theirs)[0]);
}

#[test]
fn no_lease_after_a_recovery_until_all_members_have_reported() {
    let (node, dead) = (NodeId(2), NodeId(3));
    let mut survivor = TestAllocator::founded();
    survivor.apply(admit(node, "n2")).unwrap();
    survivor.apply(admit(dead, "n3")).unwrap();
    let app = survivor.network(create("app", &[subnet("10.0.0.0/24")])).id;
    let ours = survivor.lease(app, FOUNDER);
    let mut lost = TestAllocator {
        allocator: survivor.allocator.clone(),
        requests: survivor.requests,
    };
    // The survivor's state does not contain that its own block was returned and leased to another node.
    lost.apply(Action::ReturnBlock {
        network: app,
        node: FOUNDER,
        prefix: ours,
    })
    .unwrap();
    let theirs = Prefix("10.0.0.0/26".parse().unwrap());
    let claim = |node, recovered, prefix| Action::ReportLeases {
        node,
        recovered,
        owned: vec![(app, prefix)],
    };

    survivor.allocator.recover(AT, REQUEST, &[]);
    survivor.succeed();

    let refused = |node| Err(AllocatorError::LeasesNotReported(node));
    assert_eq!(survivor.apply(lease(app, FOUNDER)), refused(FOUNDER));
    let later = survivor.network(create("later", &[])).id;
    survivor.lease(later, FOUNDER);
    let one = Prefix("10.0.0.77/32".parse().unwrap());
    survivor.apply(claim(FOUNDER, AT, one)).unwrap();
    assert_eq!(survivor.apply(lease(app, FOUNDER)), refused(node));
    // A delayed report for an earlier recovery.
    survivor.apply(claim(node, Hlc(1), one)).unwrap();
    assert_eq!(survivor.apply(lease(app, FOUNDER)), refused(node));
    survivor.apply(claim(node, AT, theirs)).unwrap();
    assert_eq!(survivor.apply(lease(app, FOUNDER)), refused(dead));
    survivor.apply(Action::RemoveMember { node: dead }).unwrap();
    assert_eq!(survivor.apply(lease(app, FOUNDER)), refused(dead));
    survivor.succeed();

    let waited = Hlc(((survivor.requests as u64 + 1_000) >> 16) + (300_001 << 16));
    let leased = survivor.allocator.apply(&Proposal {
        at: waited,
        request: REQUEST,
        action: lease(app, FOUNDER),
    });
    let Ok(ActionResult::Leased(BlockRecord { prefix, .. }, _)) = leased else {
        panic!("no block: {leased:?}")
    };
    assert!(!theirs.0.contains(&prefix.0) && !prefix.0.contains(&one.0));
    let owned: Vec<Prefix> = survivor
        .allocator
        .blocks()
        .map(|owned| owned.prefix)
        .collect();
    assert!(owned.contains(&theirs) && owned.contains(&one), "{owned:?}");
    assert!(!owned.contains(&ours));
}

#[test]
fn two_recoveries_from_one_backup_use_different_numbers() {
    let backup = TestAllocator::founded();
    let restore = |seconds: u64| {
        let mut restored = TestAllocator {
            allocator: backup.allocator.clone(),
            requests: backup.requests,
        };
        let at = Hlc((seconds * 1_000) << 16);
        restored.allocator.recover(at, REQUEST, &[]);
        (restored.network(create("app", &[])), restored.allocator)
    };

    let (first, earlier) = restore(1_800_000_000);
    let (second, later) = restore(1_800_000_060);

    assert!(second.id > first.id);
    assert!(vnis(&second)[0] > vnis(&first)[0]);
    assert!(later.floor() > earlier.last_entry_seq());
    assert!(later.ring().unwrap().version > earlier.ring().unwrap().version);
    assert!(
        later.last_entry_seq() < 1 << 48,
        "the limit of the network database"
    );
}

#[test]
fn rollback_is_detected_also_after_the_log_has_grown_again() {
    let mut lost = TestAllocator::founded();
    let mut restored = TestAllocator {
        allocator: lost.allocator.clone(),
        requests: lost.requests + 100,
    };
    lost.network(create("secret", &[]));
    let (entries, _) = lost.allocator.cluster_log();
    let received = ReceivedLog {
        position: lost.allocator.last_entry_seq(),
        until: entries.iter().map(|entry| entry.written).max().unwrap(),
    };
    let compare = |state: &TestAllocator, node| state.allocator.compare(node, received, AT);

    lost.network(create("later", &[]));
    assert_eq!(compare(&lost, FOUNDER), StateComparison::Complete);
    assert_eq!(compare(&restored, FOUNDER), StateComparison::RolledBack);
    restored.network(create("public", &[]));
    restored.network(create("more", &[]));
    assert_eq!(compare(&restored, FOUNDER), StateComparison::RolledBack);

    restored.allocator.recover(AT, REQUEST, &[]);
    assert_eq!(compare(&restored, FOUNDER), StateComparison::ReportDue);
    let report = Action::ReportLeases {
        node: FOUNDER,
        recovered: AT,
        owned: Vec::new(),
    };
    restored.apply(report).unwrap();
    assert_eq!(compare(&restored, FOUNDER), StateComparison::Complete);
    assert_eq!(compare(&restored, NodeId(7)), StateComparison::ReportDue);
}
