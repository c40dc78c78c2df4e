//! Property tests with random actions.

use proptest::prelude::*;

use super::*;

fn any_action() -> impl Strategy<Value = Action> {
    let some_subnet = prop_oneof![
        Just(RequestedSubnet::default()),
        (0u8..4, 0u8..8, 20u8..28)
            .prop_map(|(a, b, length)| subnet(&format!("10.{a}.{b}.0/{length}"))),
        (20u8..28).prop_map(|length| subnet(&format!("0.0.0.0/{length}"))),
        Just(subnet("::/64")),
    ];
    let node = (1u64..4).prop_map(NodeId);
    let network = (1u32..12).prop_map(NetworkId);
    prop_oneof![
        4 => ("[a-e]", prop::collection::vec(some_subnet, 0..3), prop_oneof!["", "[1-9]", "409[5-9]"])
            .prop_map(|(text, subnets, vnis)| create_with(&text, &subnets, &vnis)),
        2 => network.clone().prop_map(|id| Action::RemoveNetwork { id }),
        4 => (network.clone(), node.clone()).prop_map(|(network, node)| lease(network, node)),
        2 => (network.clone(), node.clone(), 0u8..4, 0u8..30).prop_map(|(network, node, a, b)| {
            let address = std::net::Ipv4Addr::new(10, 0, a, b).into();
            Action::LeaseAddress { network, node, address }
        }),
        2 => (network.clone(), node.clone(), 0u64..1_000).prop_map(|(network, node, idle)| {
            Action::LeaseIdleBlock { network, node, family: Family::V4, idle }
        }),
        1 => node.clone().prop_map(|node| admit(node, &format!("n{}", node.0))),
        1 => (2u64..4).prop_map(|node| Action::RemoveMember { node: NodeId(node) }),
    ]
}

/// Leases a part of one of the existing blocks to another node.
fn any_split(allocator: &TestAllocator, seed: usize) -> Option<Action> {
    let blocks: Vec<BlockRecord> = allocator.allocator.blocks().collect();
    let BlockRecord {
        network,
        prefix,
        node,
    } = blocks.get(seed % blocks.len().max(1))?.clone();
    let ActionResult::Leases { blocks, .. } = allocator.leases(network, node) else {
        return None;
    };
    let (_, lease) = *blocks.iter().find(|(of, _)| *of == prefix)?;
    let length = (prefix.0.prefix_len() + 1 + (seed % 2) as u8).min(prefix.0.max_prefix_len());
    let mut parts = prefix.0.subnets(length).ok()?.map(Prefix);
    let given = parts.next()?;
    let to = NodeId(1 + seed as u64 % 3);
    let kept = parts.take(seed % 3).collect();
    Some(Action::SplitLease {
        network,
        node,
        prefix,
        lease,
        kept,
        given,
        to,
    })
}

proptest! {
    #[test]
    fn allocations_never_overlap(
        actions in prop::collection::vec((any_action(), 0usize..40), 1..60)
    ) {
        let mut allocator = TestAllocator::founded();
        let mut twin = TestAllocator::founded();
        for (action, seed) in actions {
            let split = any_split(&allocator, seed).filter(|_| seed % 4 == 0);
            let action = split.unwrap_or(action);
            let outcome = allocator.apply(action.clone());
            prop_assert_eq!(&outcome, &twin.apply(action));
        }

        let subnets: Vec<Subnet> =
            allocator.allocator.networks().values().flat_map(|network| network.subnets.clone()).collect();
        for (i, a) in subnets.iter().enumerate() {
            prop_assert!(a.prefix.0.contains(&a.gateway));
            for b in &subnets[i + 1..] {
                prop_assert!(!overlaps(a.prefix, b.prefix));
                prop_assert!(a.vni != b.vni);
            }
        }
        let blocks: Vec<BlockRecord> = allocator.allocator.blocks().collect();
        for (i, a) in blocks.iter().enumerate() {
            prop_assert!(allocator.allocator.members().contains_key(&a.node));
            for b in &blocks[i + 1..] {
                prop_assert!(!overlaps(a.prefix, b.prefix));
            }
        }
        prop_assert_eq!(allocator.allocator.snapshot(), twin.allocator.snapshot());
        let log_entries: Vec<u64> = allocator.allocator.take_new_entries().iter().map(|log_entry| log_entry.seq).collect();
        prop_assert!(log_entries.iter().copied().eq(1..=allocator.allocator.last_entry_seq()));
        let again = Allocator::restore(&allocator.allocator.snapshot()).unwrap();
        prop_assert_eq!(again, allocator.allocator);
    }
}
