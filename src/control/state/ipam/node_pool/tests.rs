//! Tests of the address pool of a node.

use std::time::Duration;

use super::*;

#[test]
fn used_addresses_are_not_allocated_again() {
    let mut pool = NodeAddressPool::default();
    pool.adopt(
        lease("10.0.0.8/29", 1),
        &subnet(),
        [ip("10.0.0.8")],
        LeaseOrigin::New(at(0)),
    );

    assert_eq!(pool.take(Family::V4, at(0)), Ok(ip("10.0.0.9")));
    let refused = pool.claim(ip("10.0.0.8"));
    assert_eq!(refused, Some(Err(AddressError::InUse(ip("10.0.0.8")))));
}

#[test]
fn each_family_has_its_own_blocks() {
    let mut pool = NodeAddressPool::default();
    pool.adopt(
        lease("10.0.0.8/29", 1),
        &subnet(),
        [],
        LeaseOrigin::New(at(0)),
    );
    let v6 = Subnet {
        prefix: prefix("fd00::/64"),
        gateway: ip("fd00::1"),
        vni: None,
    };

    assert_eq!(pool.take(Family::V6, at(0)), Err(NoAddressReason::AllInUse));
    assert_eq!(pool.take_quarantined(Family::V6), None);
    pool.adopt(lease("fd00::10/124", 2), &v6, [], LeaseOrigin::New(at(0)));

    assert_eq!(pool.take(Family::V6, at(0)), Ok(ip("fd00::10")));
    assert_eq!(pool.take(Family::V4, at(0)), Ok(ip("10.0.0.8")));
}

#[test]
fn address_outside_all_blocks_needs_the_leader() {
    let mut pool = NodeAddressPool::default();
    pool.adopt(
        lease("10.0.0.8/29", 1),
        &subnet(),
        [],
        LeaseOrigin::New(at(0)),
    );

    assert_eq!(pool.claim(ip("10.0.0.50")), None);
}

#[test]
fn other_blocks_are_used_before_addresses_in_cool_down() {
    let mut pool = NodeAddressPool::default();
    pool.adopt(
        lease("10.0.0.8/30", 1),
        &subnet(),
        [],
        LeaseOrigin::New(at(0)),
    );
    let first: Vec<IpAddr> = (0..4)
        .map(|_| pool.take(Family::V4, at(0)).unwrap())
        .collect();
    assert!(pool.release(first[0], at(0)));
    assert_eq!(
        pool.take(Family::V4, at(1)),
        Err(NoAddressReason::Quarantined { quarantined: 1 })
    );

    pool.adopt(
        lease("10.0.0.16/30", 2),
        &subnet(),
        [],
        LeaseOrigin::New(at(0)),
    );
    let second: Vec<IpAddr> = (0..4)
        .map(|_| pool.take(Family::V4, at(1)).unwrap())
        .collect();

    assert!(!second.contains(&first[0]));
    assert!(pool.take(Family::V4, at(1)).is_err());
    assert_eq!(pool.take_quarantined(Family::V4), Some(first[0]));
    assert_eq!(pool.take(Family::V4, at(1)), Err(NoAddressReason::AllInUse));
}

#[test]
fn returned_block_is_accepted_again_only_with_a_newer_lease() {
    let mut pool = NodeAddressPool::default();
    pool.adopt(
        lease("10.0.0.50/32", 5),
        &subnet(),
        [],
        LeaseOrigin::New(at(0)),
    );

    let given = pool.return_block(prefix("10.0.0.50/32"), at(0));

    assert_eq!(given, Some(lease("10.0.0.50/32", 5)));
    for (number, wanted) in [(4, false), (5, false), (6, true)] {
        let lease = lease("10.0.0.50/32", number);
        assert_eq!(
            pool.adopt(lease, &subnet(), [], LeaseOrigin::New(at(0))),
            wanted,
            "{number}"
        );
    }
}

#[test]
fn block_that_is_leased_again_has_a_cool_down_since_its_return() {
    let mut pool = NodeAddressPool::default();
    pool.adopt(
        lease("10.0.0.50/32", 5),
        &subnet(),
        [],
        LeaseOrigin::New(at(0)),
    );
    pool.return_block(prefix("10.0.0.50/32"), at(10));

    pool.adopt(
        lease("10.0.0.50/32", 6),
        &subnet(),
        [],
        LeaseOrigin::New(at(0)),
    );

    assert_eq!(
        pool.take(Family::V4, at(309)),
        Err(NoAddressReason::Quarantined { quarantined: 1 })
    );
    assert_eq!(pool.take(Family::V4, at(310)), Ok(ip("10.0.0.50")));
}

#[test]
fn renewed_lease_is_returned_with_its_new_number() {
    let mut pool = NodeAddressPool::default();
    pool.adopt(
        lease("10.0.0.8/29", 5),
        &subnet(),
        [ip("10.0.0.8")],
        LeaseOrigin::New(at(0)),
    );
    pool.adopt(
        lease("10.0.0.8/29", 9),
        &subnet(),
        [],
        LeaseOrigin::New(at(0)),
    );

    assert_eq!(
        pool.return_block(prefix("10.0.0.8/29"), at(0)),
        None,
        "the block is in use"
    );
    pool.release(ip("10.0.0.8"), at(0));
    let given = pool.return_block(prefix("10.0.0.8/29"), at(0));

    assert_eq!(given, Some(lease("10.0.0.8/29", 9)));
}

#[test]
fn one_idle_block_is_kept_while_others_are_in_use() {
    let mut pool = NodeAddressPool::default();
    for (net, number) in [("10.0.0.8/29", 1), ("10.0.0.16/29", 2), ("10.0.0.24/29", 3)] {
        pool.adopt(lease(net, number), &subnet(), [], LeaseOrigin::New(at(0)));
    }
    let address = pool.take(Family::V4, at(0)).unwrap();

    assert_eq!(pool.idle(at(299)), []);
    assert_eq!(pool.idle(at(300)), [lease("10.0.0.24/29", 3)]);
    pool.release(address, at(301));
    assert_eq!(pool.idle(at(600)).len(), 2);
    assert_eq!(pool.idle(at(601)).len(), 3);
}

#[test]
fn split_block_keeps_the_state_of_its_addresses() {
    let mut pool = NodeAddressPool::default();
    let whole = lease("10.0.0.16/28", 1);
    pool.adopt(whole, &subnet(), [], LeaseOrigin::New(at(0)));
    let used: Vec<IpAddr> = (0..3)
        .map(|_| pool.take(Family::V4, at(0)).unwrap())
        .collect();
    pool.release(used[1], at(10));

    let given = pool.spare_part(Family::V4, at(20)).unwrap();
    let split = pool.split(given, at(20)).unwrap();
    let during = pool.take(Family::V4, at(20));
    for (part, number) in [("10.0.0.24/29", 2), ("10.0.0.16/30", 3)] {
        let origin = LeaseOrigin::Existing(at(20));
        pool.adopt(lease(part, number), &subnet(), [], origin);
    }
    pool.end_split();

    let expected = LeaseSplit {
        lease: whole,
        kept: vec![prefix("10.0.0.24/29"), prefix("10.0.0.16/30")],
        given: prefix("10.0.0.20/30"),
    };
    assert_eq!(split, expected);
    assert_eq!(during, Err(NoAddressReason::AllInUse));
    let rest: Vec<IpAddr> = (0..9)
        .map(|_| pool.take(Family::V4, at(20)).unwrap())
        .collect();
    assert!(!rest.contains(&used[1]), "{rest:?}");
    assert_eq!(pool.oldest_release(Family::V4), Some((at(10), used[1])));
    assert_eq!(pool.take(Family::V4, at(310)), Ok(used[1]));
}

#[test]
fn block_is_complete_again_after_a_rejected_split() {
    let mut pool = NodeAddressPool::default();
    let whole = lease("10.0.0.16/28", 1);
    pool.adopt(whole, &subnet(), [], LeaseOrigin::New(at(0)));
    let used = pool.take(Family::V4, at(0)).unwrap();
    pool.split(prefix("10.0.0.24/32"), at(0)).unwrap();

    let renewed = lease("10.0.0.16/28", 9);
    pool.adopt(renewed, &subnet(), [], LeaseOrigin::Existing(at(1)));
    pool.end_split();

    assert_eq!(pool.claim(used), Some(Err(AddressError::InUse(used))));
    assert_eq!(pool.take(Family::V4, at(1)), Ok(ip("10.0.0.17")));
}

#[test]
fn node_with_endpoints_transfers_at_most_half_of_its_free_addresses() {
    let mut pool = NodeAddressPool::default();
    pool.adopt(
        lease("10.0.0.16/28", 1),
        &subnet(),
        [],
        LeaseOrigin::New(at(0)),
    );

    assert_eq!(
        pool.spare_part(Family::V4, at(0)),
        Some(prefix("10.0.0.16/28"))
    );
    let used: Vec<IpAddr> = (0..15)
        .map(|_| pool.take(Family::V4, at(0)).unwrap())
        .collect();
    assert_eq!(
        pool.spare_part(Family::V4, at(0)),
        Some(prefix("10.0.0.31/32"))
    );
    assert_eq!(
        pool.split(Prefix(used[0].into()), at(0)),
        None,
        "the address is in use"
    );
    pool.take(Family::V4, at(0)).unwrap();
    assert_eq!(pool.spare_part(Family::V4, at(0)), None);
}

#[test]
fn address_that_was_released_first_is_reused_first_in_all_blocks() {
    let mut pool = NodeAddressPool::default();
    for (net, number) in [("10.0.0.8/31", 1), ("10.0.0.16/31", 2)] {
        pool.adopt(lease(net, number), &subnet(), [], LeaseOrigin::New(at(0)));
    }
    let used: Vec<IpAddr> = (0..4)
        .map(|_| pool.take(Family::V4, at(0)).unwrap())
        .collect();
    for (seconds, address) in [(1, 2), (2, 0), (3, 3), (4, 1)] {
        pool.release(used[address], at(seconds));
    }

    let again: Vec<IpAddr> = (0..4)
        .filter_map(|_| pool.take_quarantined(Family::V4))
        .collect();

    assert_eq!(again, [2, 0, 3, 1].map(|address: usize| used[address]));
}

#[test]
fn block_of_an_earlier_run_is_unavailable_during_the_cool_down() {
    let mut pool = NodeAddressPool::default();
    pool.adopt(
        lease("10.0.0.8/29", 1),
        &subnet(),
        [],
        LeaseOrigin::Existing(at(0)),
    );

    assert_eq!(
        pool.take(Family::V4, at(299)),
        Err(NoAddressReason::Quarantined { quarantined: 8 })
    );
    assert_eq!(pool.take(Family::V4, at(300)), Ok(ip("10.0.0.8")));
}

#[test]
fn old_returns_are_remembered_by_their_highest_number() {
    let mut pool = NodeAddressPool::default();
    for n in 0..=RETURNED_MAX as u64 {
        let prefix = Prefix(IpAddr::from(std::net::Ipv4Addr::from_bits(n as u32)).into());
        let number = n + 1;
        pool.adopt(
            Lease { prefix, number },
            &subnet(),
            [],
            LeaseOrigin::New(at(0)),
        );
        pool.return_block(prefix, at(0));
    }

    assert_eq!(pool.returned.len(), RETURNED_MAX);
    assert!(!pool.adopt(
        lease("0.0.0.0/32", 1),
        &subnet(),
        [],
        LeaseOrigin::New(at(0))
    ));
}

fn subnet() -> Subnet {
    Subnet {
        prefix: prefix("10.0.0.0/24"),
        gateway: ip("10.0.0.1"),
        vni: None,
    }
}

fn lease(prefix_text: &str, number: u64) -> Lease {
    Lease {
        prefix: prefix(prefix_text),
        number,
    }
}

fn prefix(text: &str) -> Prefix {
    Prefix(text.parse().unwrap())
}

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn at(seconds: u64) -> Instant {
    Instant::from_start(Duration::from_secs(seconds))
}
