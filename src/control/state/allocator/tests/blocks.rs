//! Tests of leasing and returning blocks and single addresses.

use super::*;
use crate::ipam::COOL_DOWN;

/// An initialised cluster of two nodes with one network.
fn pair() -> (TestAllocator, NetworkId) {
    let mut allocator = TestAllocator::founded();
    allocator.apply(admit(NodeId(2), "n2")).unwrap();
    let network = allocator.network(create("a", &[])).id;
    (allocator, network)
}

fn hold(
    allocator: &mut TestAllocator,
    network: NetworkId,
    node: NodeId,
    address: &str,
) -> (Prefix, u64) {
    let address = address.parse().unwrap();
    match allocator.apply(Action::LeaseAddress {
        network,
        node,
        address,
    }) {
        Ok(ActionResult::Leased(record, lease)) => (record.prefix, lease),
        other => panic!("no lease: {other:?}"),
    }
}

#[test]
fn block_comes_from_a_subnet_of_the_requested_family() {
    let mut allocator = TestAllocator::founded();
    let subnets = [subnet("10.7.0.0/24"), subnet("fd07::/64")];
    let network = allocator.network(create("both", &subnets)).id;
    let node = FOUNDER;
    let mut grow = |family| {
        let action = Action::LeaseBlock {
            network,
            node,
            family,
        };
        match allocator.apply(action) {
            Ok(ActionResult::Leased(record, _)) => record.prefix.0,
            other => panic!("no block: {other:?}"),
        }
    };

    let blocks = [Family::V6, Family::V4, Family::V6].map(&mut grow);

    assert_eq!(blocks.map(|block| block.prefix_len()), [76, 28, 75]);
    let families = blocks.map(|block| Family::of(block.addr()));
    assert_eq!(families, [Family::V6, Family::V4, Family::V6]);
}

#[test]
fn block_size_depends_on_the_subnet() {
    let cases = [
        ("10.0.0.0/8", 20),
        ("10.0.0.0/16", 28),
        ("10.0.0.0/24", 28),
        ("10.0.0.0/26", 30),
        ("10.0.0.0/30", 32),
        ("10.0.0.0/31", 32),
        ("fd00::/48", 60),
        ("fd00::/64", 76),
        ("fd00::/126", 128),
    ];
    for (net, length) in cases {
        assert_eq!(block_length(prefix(net)), length, "{net}");
    }
}

#[test]
fn returned_block_is_leased_last() {
    let mut allocator = TestAllocator::founded();
    let id = allocator.network(create("a", &[])).id;
    let first = allocator.lease(id, FOUNDER);
    let second = allocator.lease(id, FOUNDER);

    let returned = allocator.apply(Action::ReturnBlock {
        network: id,
        node: FOUNDER,
        prefix: first,
    });
    let rest: Vec<Prefix> = (0..15).map(|_| allocator.lease(id, FOUNDER)).collect();

    assert_eq!(returned, Ok(ActionResult::Done));
    assert_eq!(
        (first, second),
        (prefix("10.0.0.0/28"), prefix("10.0.0.16/28"))
    );
    assert_eq!(rest.last(), Some(&first));
    let full = allocator.apply(lease(id, FOUNDER));
    assert_eq!(full, Err(AllocatorError::NoFreeAddress(id)));
}

#[test]
fn small_subnet_is_leased_as_single_usable_addresses() {
    let mut allocator = TestAllocator::founded();
    let id = allocator
        .network(create("a", &[subnet("192.168.1.0/29")]))
        .id;

    let leased: Vec<String> = (0..5)
        .map(|_| allocator.lease(id, FOUNDER).to_string())
        .collect();

    let wanted = [
        "192.168.1.2/32",
        "192.168.1.3/32",
        "192.168.1.4/32",
        "192.168.1.5/32",
        "192.168.1.6/32",
    ];
    assert_eq!(leased, wanted);
    assert!(allocator.apply(lease(id, FOUNDER)).is_err());
}

#[test]
fn requested_address_is_exclusive_and_blocks_avoid_it() {
    let mut allocator = TestAllocator::founded();
    allocator.apply(admit(NodeId(2), "n2")).unwrap();
    let network = allocator.network(create("a", &[])).id;
    let claim = |node, address: &str| Action::LeaseAddress {
        network,
        node,
        address: address.parse().unwrap(),
    };

    let claimed = allocator.apply(claim(FOUNDER, "10.0.0.20"));
    let again = allocator.apply(claim(FOUNDER, "10.0.0.20"));
    let other = allocator.apply(claim(NodeId(2), "10.0.0.20"));
    let blocks = [
        allocator.lease(network, NodeId(2)),
        allocator.lease(network, NodeId(2)),
    ];
    let inside = allocator.apply(claim(NodeId(2), "10.0.0.5"));

    let (Ok(ActionResult::Leased(claimed, first)), Ok(ActionResult::Leased(again, second))) =
        (claimed, again)
    else {
        panic!("not leased")
    };
    assert_eq!((&claimed, claimed.prefix), (&again, prefix("10.0.0.20/32")));
    assert!(second > first);
    let address = "10.0.0.20".parse().unwrap();
    assert_eq!(
        other,
        Err(AllocatorError::AddressLeased {
            address,
            holder: FOUNDER
        })
    );
    assert_eq!(blocks, [prefix("10.0.0.0/28"), prefix("10.0.0.32/28")]);
    assert!(matches!(inside, Ok(ActionResult::Leased(block, _)) if block.prefix == blocks[0]));
    for reserved in ["10.0.0.0", "10.0.0.1", "10.0.0.255", "10.0.9.9"] {
        let refused = allocator.apply(claim(FOUNDER, reserved));
        assert!(
            matches!(refused, Err(AllocatorError::BadAddress { .. })),
            "{reserved}"
        );
    }
}

#[test]
fn gaps_are_leased_as_smaller_blocks() {
    let mut allocator = TestAllocator::founded();
    let network = allocator
        .network(create("a", &[subnet("192.168.1.0/27")]))
        .id;
    hold(&mut allocator, network, FOUNDER, "192.168.1.9");

    let mut leased = 0;
    while let Ok(ActionResult::Leased(block, _)) = allocator.apply(lease(network, FOUNDER)) {
        leased += block.prefix.0.hosts().count();
        assert!(leased < 64);
    }

    let free = allocator.allocator.leases.blocks.get(&network).unwrap();
    let covered: u32 = free
        .records(network)
        .iter()
        .map(|block| 1 << (32 - block.prefix.0.prefix_len()))
        .sum();
    // All except at most three addresses: network, gateway and broadcast.
    assert!(covered >= 29, "{covered}");
}

#[test]
fn only_members_get_blocks_and_removed_members_lose_them() {
    let mut allocator = TestAllocator::founded();
    let network = allocator.network(create("a", &[])).id;
    let node = NodeId(2);
    assert_eq!(
        allocator.apply(lease(network, node)),
        Err(AllocatorError::NotMember(node))
    );
    allocator.apply(admit(node, "n2")).unwrap();
    allocator.lease(network, node);

    let removed = allocator.apply(Action::RemoveMember { node });

    assert_eq!(removed, Ok(ActionResult::Done));
    assert_eq!(allocator.allocator.blocks().count(), 0);
    assert!(allocator.allocator.is_removed(node));
    let again = allocator.apply(admit(node, "n2"));
    assert_eq!(again, Err(AllocatorError::Removed(node)));
    assert_eq!(
        allocator.apply(admit(NodeId(3), "n2")),
        Ok(ActionResult::Done)
    );
}

#[test]
fn block_size_grows_with_leases_and_shrinks_when_space_is_short() {
    let mut allocator = TestAllocator::founded();
    let network = allocator.network(create("a", &[subnet("10.7.0.0/16")])).id;

    let lengths: Vec<u8> = (0..8)
        .map(|_| allocator.lease(network, FOUNDER).0.prefix_len())
        .collect();

    assert_eq!(lengths, [28, 27, 27, 26, 26, 26, 26, 25]);
    let mut leased = 0u32;
    let mut count = 0;
    loop {
        let node = FOUNDER;
        let Ok(ActionResult::Leased(block, _)) = allocator.apply(lease(network, node)) else {
            break;
        };
        assert!(
            block.prefix.0.prefix_len() >= 20,
            "a block is at most a sixteenth of the subnet"
        );
        leased += 1 << (32 - block.prefix.0.prefix_len());
        count += 1;
    }
    assert!(leased > 64_000 && count < 300, "{leased} in {count}");
}

#[test]
fn late_return_does_not_release_a_renewed_lease() {
    let (mut allocator, network) = pair();
    let (prefix, first) = hold(&mut allocator, network, FOUNDER, "10.0.0.77");
    let (_, second) = hold(&mut allocator, network, FOUNDER, "10.0.0.77");
    let give = |lease| Action::ReturnLease {
        network,
        node: FOUNDER,
        prefix,
        lease,
    };

    let late = allocator.apply(give(first));
    let other = allocator.apply(Action::LeaseAddress {
        network,
        node: NodeId(2),
        address: "10.0.0.77".parse().unwrap(),
    });

    assert!(second > first);
    assert_eq!(
        late,
        Err(AllocatorError::StaleLease {
            prefix,
            lease: first
        })
    );
    assert!(matches!(
        other,
        Err(AllocatorError::AddressLeased {
            holder: FOUNDER,
            ..
        })
    ));
    assert_eq!(allocator.apply(give(second)), Ok(ActionResult::Done));
    assert!(matches!(
        allocator.apply(give(second)),
        Err(AllocatorError::NoSuchBlock { .. })
    ));
    assert_eq!(
        hold(&mut allocator, network, NodeId(2), "10.0.0.77").0,
        prefix
    );
}

#[test]
fn renewal_gives_new_numbers_to_the_leases_of_one_node() {
    let (mut allocator, network) = pair();
    let mine = [
        allocator.lease(network, FOUNDER),
        hold(&mut allocator, network, FOUNDER, "10.0.0.99").0,
    ];
    allocator.lease(network, NodeId(2));
    let before = allocator.allocator.last_entry_seq();
    let node = FOUNDER;

    let owned = allocator.apply(Action::RenewLeases { network, node });
    allocator.succeed();

    let blocks = vec![(mine[0], before + 1), (mine[1], before + 2)];
    let wanted = ActionResult::Leases {
        network,
        node,
        blocks,
    };
    assert_eq!(owned, Ok(wanted.clone()));
    assert_eq!(allocator.leases(network, node), wanted);
}

#[test]
fn returned_blocks_are_leased_when_nothing_else_is_free() {
    let (mut allocator, network) = pair();
    let blocks: Vec<Prefix> = (0..16).map(|_| allocator.lease(network, FOUNDER)).collect();
    for prefix in [blocks[3], blocks[5]] {
        let node = FOUNDER;
        allocator
            .apply(Action::ReturnBlock {
                network,
                node,
                prefix,
            })
            .unwrap();
    }
    allocator.succeed();
    assert_eq!(
        allocator.allocator.leases.blocks[&network]
            .quarantine
            .iter()
            .count(),
        2
    );

    let again = [
        allocator.lease(network, NodeId(2)),
        allocator.lease(network, NodeId(2)),
    ];

    assert_eq!(again, [blocks[3], blocks[5]], "no other block is free");
}

#[test]
fn addresses_of_a_removed_node_are_not_leased_during_the_cool_down() {
    let (mut allocator, network) = pair();
    let address: IpAddr = "10.0.0.77".parse().unwrap();
    hold(&mut allocator, network, NodeId(2), "10.0.0.77");
    let block = allocator.lease(network, NodeId(2));
    allocator
        .apply(Action::RemoveMember { node: NodeId(2) })
        .unwrap();
    allocator.succeed();

    let next = allocator.lease(network, FOUNDER);
    let node = FOUNDER;
    let claim = Action::LeaseAddress {
        network,
        node,
        address,
    };
    let refused = allocator.apply(claim.clone());

    assert_ne!(next, block);
    assert!(
        matches!(
            refused,
            Err(AllocatorError::AddressInCoolDown {
                seconds: 1..=300,
                ..
            })
        ),
        "{refused:?}"
    );
    let later = Proposal {
        at: Hlc((COOL_DOWN.as_millis() as u64 + 60_000) << 16),
        request: 9_999,
        action: claim,
    };
    assert!(matches!(
        allocator.allocator.apply(&later),
        Ok(ActionResult::Leased(..))
    ));
}

#[test]
fn repeated_request_to_the_next_leader_is_applied_once() {
    let (mut allocator, network) = pair();
    let node = FOUNDER;
    let actions = [
        lease(network, node),
        Action::LeaseAddress {
            network,
            node,
            address: "10.0.0.99".parse().unwrap(),
        },
        create("b", &[]),
        Action::RenewLeases { network, node },
    ];
    for (request, action) in (500..).zip(actions) {
        let command = Proposal {
            at: Hlc(7_000),
            request,
            action,
        };
        let first = allocator.allocator.apply(&command);
        allocator.succeed();
        let before = allocator.allocator.clone();

        let second = allocator.allocator.apply(&command);

        assert!(first.is_ok());
        assert_eq!(second, first);
        assert_eq!(allocator.allocator, before);
    }
}

#[test]
fn next_leader_does_not_lease_existing_leases_again() {
    let (mut allocator, network) = pair();
    let pending = allocator.network(create("pending", &[])).id;
    let owned: Vec<Prefix> = (0..5)
        .map(|n| allocator.lease(network, NodeId(1 + n % 2)))
        .collect();
    allocator.succeed();

    let new: Vec<Prefix> = (0..4)
        .map(|_| allocator.lease(network, NodeId(2)))
        .collect();
    let first = allocator.lease(pending, FOUNDER);

    for block in &new {
        assert!(
            owned.iter().all(|owned| !overlaps(*owned, *block)),
            "{block}"
        );
    }
    assert_eq!(first, prefix("10.0.1.0/28"));
}

#[test]
fn endpoint_in_several_networks_gets_and_returns_an_address_in_each() {
    let (mut allocator, first) = pair();
    let second = allocator.network(create("b", &[])).id;
    let before = allocator.allocator.leases.blocks.clone();

    for network in [first, second] {
        let (prefix, lease) = hold(
            &mut allocator,
            network,
            FOUNDER,
            &format!("10.0.{}.9", network.0 - 1),
        );
        let node = FOUNDER;
        allocator
            .apply(Action::ReturnLease {
                network,
                node,
                prefix,
                lease,
            })
            .unwrap();
    }

    for (network, blocks) in &allocator.allocator.leases.blocks {
        assert_eq!(blocks.records(*network), before[network].records(*network));
    }
}

#[test]
fn part_of_a_block_is_leased_to_another_node() {
    let (mut allocator, network) = pair();
    let (prefix, lease) = match allocator.apply(lease(network, FOUNDER)) {
        Ok(ActionResult::Leased(record, lease)) => (record.prefix, lease),
        other => panic!("no block: {other:?}"),
    };
    let split = |lease, kept: &[&str], given: &str| Action::SplitLease {
        network,
        node: FOUNDER,
        prefix,
        lease,
        kept: kept.iter().map(|part| self::prefix(part)).collect(),
        given: self::prefix(given),
        to: NodeId(2),
    };

    let before = allocator.allocator.leases.blocks.clone();
    for invalid in [
        split(lease + 1, &["10.0.0.0/29"], "10.0.0.10/32"),
        split(lease, &["10.0.0.0/29"], "10.0.0.2/32"),
        split(lease, &["10.0.0.16/29"], "10.0.0.10/32"),
        split(lease, &[], "10.0.0.16/32"),
    ] {
        assert!(allocator.apply(invalid.clone()).is_err(), "{invalid:?}");
    }
    assert_eq!(allocator.allocator.leases.blocks, before);
    let outcome = allocator.apply(split(lease, &["10.0.0.0/29"], "10.0.0.10/32"));
    allocator.succeed();

    let kept = self::prefix("10.0.0.0/29");
    assert!(
        matches!(&outcome, Ok(ActionResult::Leases { node: FOUNDER, blocks, .. }) if blocks[0].0 == kept),
        "{outcome:?}"
    );
    let owned: Vec<(Prefix, NodeId)> = allocator
        .allocator
        .blocks()
        .map(|of| (of.prefix, of.node))
        .collect();
    assert_eq!(
        owned,
        [(kept, FOUNDER), (self::prefix("10.0.0.10/32"), NodeId(2))]
    );
    assert_eq!(
        hold(&mut allocator, network, NodeId(2), "10.0.0.10").0,
        owned[1].0
    );
    assert_eq!(
        hold(&mut allocator, network, NodeId(2), "10.0.0.9")
            .0
            .0
            .prefix_len(),
        32
    );
}

#[test]
fn block_that_was_returned_first_is_leased_first_and_only_after_the_requested_time() {
    let (mut allocator, network) = pair();
    let blocks: Vec<Prefix> = (0..16).map(|_| allocator.lease(network, FOUNDER)).collect();
    let at = |seconds: u64, request, action| Proposal {
        at: Hlc((seconds * 1_000) << 16),
        request,
        action,
    };
    for (seconds, block) in [(10, 9), (20, 3), (30, 12)] {
        let (node, prefix) = (FOUNDER, blocks[block]);
        let returned = Action::ReturnBlock {
            network,
            node,
            prefix,
        };
        let returned = allocator
            .allocator
            .apply(&at(seconds, 500 + u128::from(seconds), returned));
        assert_eq!(returned, Ok(ActionResult::Done));
    }
    let mut request = |number, idle_seconds: u64| {
        let action = Action::LeaseIdleBlock {
            network,
            node: NodeId(2),
            family: Family::V4,
            idle: idle_seconds * 1_000,
        };
        match allocator.allocator.apply(&at(40, number, action)) {
            Ok(ActionResult::Leased(record, _)) => Some(record.prefix),
            Err(AllocatorError::NoFreeAddress(_)) => None,
            other => panic!("{other:?}"),
        }
    };

    let leased =
        [(1, 31), (2, 15), (3, 15), (4, 15), (5, 0)].map(|(n, idle)| request(900 + n, idle));

    let expected = [
        None,
        Some(blocks[9]),
        Some(blocks[3]),
        None,
        Some(blocks[12]),
    ];
    assert_eq!(leased, expected);
}

/// Requests a lease for each of these nodes at the same moment, and returns the prefix lengths.
fn lease_together(allocator: &mut TestAllocator, network: NetworkId, nodes: &[u64]) -> Vec<u8> {
    let mut leases = PlannedLeases::default();
    let plan = |node: &u64| {
        allocator.requests += 1;
        let proposal = Proposal {
            at: Hlc(1_000),
            request: allocator.requests,
            action: Action::LeaseIdleBlock {
                network,
                node: NodeId(*node),
                family: Family::V4,
                idle: COOL_DOWN.as_millis() as u64,
            },
        };
        leases.plan(&allocator.allocator, &proposal)
    };
    let planned: Vec<Proposal> = nodes.iter().map(plan).collect();
    let apply = |proposal| match allocator.allocator.apply(proposal) {
        Ok(ActionResult::Leased(record, _)) => record.prefix.0.prefix_len(),
        other => panic!("no lease: {other:?}"),
    };
    planned.iter().map(apply).collect()
}

fn with_members(count: u64, net: &str) -> (TestAllocator, NetworkId) {
    let mut allocator = TestAllocator::founded();
    for node in 2..=count {
        let admission = admit(NodeId(node), &format!("n{node}"));
        allocator.apply(admission).unwrap();
    }
    let network = allocator.network(create("a", &[subnet(net)])).id;
    (allocator, network)
}

#[test]
fn leader_has_an_address_for_every_member_and_as_many_blocks_as_that_leaves() {
    for (members, net, blocks) in [
        (16, "10.0.0.0/24", 16),
        (65, "10.0.0.0/24", 9),
        (100, "10.0.0.0/24", 4),
        (250, "10.0.0.0/24", 0),
        (250, "10.0.0.0/16", 250),
    ] {
        let (mut allocator, network) = with_members(members, net);
        let nodes: Vec<u64> = (1..=members).collect();

        let lengths = lease_together(&mut allocator, network, &nodes);

        let found = lengths.iter().filter(|length| **length == 28).count();
        assert_eq!(found, blocks, "{members} in {net}");
    }
}

#[test]
fn subnet_with_four_addresses_for_each_member_is_leased_in_blocks() {
    let (mut allocator, network) = with_members(64, "10.0.0.0/24");

    let lengths = lease_together(&mut allocator, network, &Vec::from_iter(1..=16));

    assert_eq!(lengths, [28; 16]);
}

#[test]
fn node_with_several_single_addresses_gets_a_block() {
    let (mut allocator, network) = with_members(200, "10.0.0.0/24");

    let lengths = lease_together(&mut allocator, network, &[7; 5]);

    assert_eq!(lengths, [32, 32, 32, 32, 28]);
}

#[test]
fn single_address_is_not_in_its_cool_down() {
    let (mut allocator, network) = with_members(200, "10.0.0.0/24");
    let (prefix, lease) = hold(&mut allocator, network, FOUNDER, "10.0.0.2");
    let node = FOUNDER;
    let returned = Action::ReturnLease {
        network,
        node,
        prefix,
        lease,
    };
    allocator.apply(returned).unwrap();

    lease_together(&mut allocator, network, &[7]);

    let leased: Vec<Prefix> = allocator
        .allocator
        .blocks()
        .map(|block| block.prefix)
        .collect();
    assert_eq!(leased, [super::prefix("10.0.0.3/32")]);
}
