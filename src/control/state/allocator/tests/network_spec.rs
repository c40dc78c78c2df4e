//! Tests of network specifications: ranges, reserved addresses, IPv6, routed prefixes.

use std::collections::BTreeSet;

use super::*;
use crate::ipam::{COOL_DOWN, POOLS_MAX, PoolError, SubnetPool};

fn spec(text: &str, subnets: Vec<SubnetSpec>) -> NetworkSpec {
    NetworkSpec {
        subnets,
        ..super::spec(text, &[])
    }
}

fn named(text: &str) -> SubnetSpec {
    SubnetSpec::from(subnet(text))
}

fn allocate(spec: NetworkSpec) -> Action {
    Action::AllocateNetwork(spec)
}

/// Applies an action after the cool-down.
fn later(allocator: &mut TestAllocator, action: Action) -> Result<ActionResult, AllocatorError> {
    allocator.requests += 1;
    let millis = COOL_DOWN.as_millis() as u64 + 10_000;
    allocator.allocator.apply(&Proposal {
        at: Hlc(millis << 16),
        request: allocator.requests,
        action,
    })
}

#[test]
fn invalid_prefix_is_rejected_with_its_reason() {
    let mut allocator = TestAllocator::founded();
    let cases = [
        (
            "10.7.1.0/16",
            AllocatorError::BadPool(PoolError::HostBits {
                asked: prefix("10.7.1.0/16"),
                meant: prefix("10.7.0.0/16"),
            }),
        ),
        (
            "10.0.0.0/0",
            AllocatorError::BadPool(PoolError::ZeroLength(prefix("10.0.0.0/0"))),
        ),
        (
            "::ffff:10.0.0.0/120",
            AllocatorError::BadPool(PoolError::Mapped(prefix("::ffff:10.0.0.0/120"))),
        ),
        (
            "0.0.0.0/4",
            AllocatorError::BadPool(PoolError::BadLength(4)),
        ),
        (
            "10.0.0.1/32",
            AllocatorError::BadSubnet(prefix("10.0.0.1/32")),
        ),
    ];
    for (text, wanted) in cases {
        let refused = allocator.apply(allocate(spec("a", vec![named(text)])));
        assert_eq!(refused, Err(wanted), "{text}");
    }
    assert_eq!(allocator.allocator.networks.space, AddressSpace::default());
    assert_eq!(allocator.allocator.networks.vnis, VniSet::default());
}

#[test]
fn blocks_come_from_the_range_and_requested_addresses_from_the_complete_subnet() {
    let mut allocator = TestAllocator::founded();
    let ranged = SubnetSpec {
        range: Some(prefix("10.7.3.0/24")),
        ..named("10.7.0.0/16")
    };
    let network = allocator.network(allocate(spec("a", vec![ranged]))).id;

    let leased: Vec<Prefix> = (0..16).map(|_| allocator.lease(network, FOUNDER)).collect();
    let full = allocator.apply(lease(network, FOUNDER));
    let outside = allocator.apply(Action::LeaseAddress {
        network,
        node: FOUNDER,
        address: "10.7.9.9".parse().unwrap(),
    });

    assert!(
        leased
            .iter()
            .all(|block| prefix("10.7.3.0/24").0.contains(&block.0))
    );
    assert_eq!(full, Err(AllocatorError::NoFreeAddress(network)));
    assert!(
        matches!(outside, Ok(ActionResult::Leased(..))),
        "{outside:?}"
    );
    let restored = Allocator::restore(&allocator.allocator.snapshot()).unwrap();
    assert_eq!(restored.leases.blocks, allocator.allocator.leases.blocks);
}

#[test]
fn reserved_address_is_never_leased() {
    let mut allocator = TestAllocator::founded();
    let router: IpAddr = "192.168.1.6".parse().unwrap();
    let aside = SubnetSpec {
        reserved: vec![router],
        ..named("192.168.1.0/28")
    };
    let network = allocator.network(allocate(spec("a", vec![aside]))).id;

    let mut leased = Vec::new();
    while let Ok(ActionResult::Leased(block, _)) = allocator.apply(lease(network, FOUNDER)) {
        leased.push(block.prefix);
        assert!(leased.len() < 20);
    }

    assert!(leased.iter().all(|block| !block.0.contains(&router)));
    let by_name = allocator.apply(Action::LeaseAddress {
        network,
        node: FOUNDER,
        address: router,
    });
    assert_eq!(by_name, Err(AllocatorError::AddressReserved(router)));
}

#[test]
fn range_or_reserved_address_outside_the_subnet_is_rejected() {
    let mut allocator = TestAllocator::founded();
    let gateway: IpAddr = "10.7.0.1".parse().unwrap();
    let pool = prefix("10.7.0.0/16");
    let with = |range: Option<&str>, reserved: &[&str]| SubnetSpec {
        range: range.map(prefix),
        reserved: reserved.iter().map(|text| text.parse().unwrap()).collect(),
        ..named("10.7.0.0/16")
    };
    let outside = "10.8.0.1".parse().unwrap();
    let cases = [
        (
            with(Some("10.8.0.0/24"), &[]),
            PoolError::RangeOutside {
                range: prefix("10.8.0.0/24"),
                pool,
            },
        ),
        (
            with(None, &["10.8.0.1"]),
            PoolError::AddressOutside {
                address: outside,
                pool,
            },
        ),
        (with(None, &["10.7.0.1"]), PoolError::AddressInUse(gateway)),
        (
            with(None, &["10.7.0.9", "10.7.0.9"]),
            PoolError::AddressInUse("10.7.0.9".parse().unwrap()),
        ),
        (
            SubnetSpec {
                range: Some(prefix("10.7.0.0/24")),
                ..SubnetSpec::default()
            },
            PoolError::RangeAlone(prefix("10.7.0.0/24")),
        ),
    ];
    for (subnet, wanted) in cases {
        let refused = allocator.apply(allocate(spec("a", vec![subnet])));
        assert_eq!(refused, Err(AllocatorError::BadPool(wanted)));
    }
    assert_eq!(allocator.allocator.networks.space, AddressSpace::default());
    assert_eq!(allocator.allocator.blocks().count(), 0);
    assert!(
        allocator
            .apply(allocate(spec("a", vec![with(None, &[])])))
            .is_ok()
    );
}

#[test]
fn ipv6_can_be_requested_and_every_subnet_has_a_vni() {
    let mut allocator = TestAllocator::founded();
    let dual = NetworkSpec {
        v6: true,
        ..spec("a", Vec::new())
    };
    let given = NetworkSpec {
        v6: true,
        ..spec("b", vec![named("fd00:7::/64")])
    };

    let dual = allocator.network(allocate(dual));
    let given = allocator.network(allocate(given));

    assert_eq!(prefixes(&dual), ["10.0.0.0/24", "fd01:2345:6789::/64"]);
    assert_eq!(vnis(&dual), [4096, 4097]);
    assert_eq!(dual.subnets[1].gateway.to_string(), "fd01:2345:6789::1");
    assert_eq!(prefixes(&given), ["fd00:7::/64"]);
    let (option, list) = vxlanid_option(&dual.subnets).unwrap();
    assert_eq!(
        (option.as_str(), list.as_str()),
        (VXLANID_LIST, "4096,4097")
    );
}

#[test]
fn only_automatic_subnets_avoid_routed_prefixes() {
    let mut allocator = TestAllocator::founded();
    let routed = ["10.0.0.0/23", "10.0.2.128/25", "10.0.0.0/24"].map(prefix);
    let avoiding = |text, subnets| NetworkSpec {
        avoid: routed.to_vec(),
        ..spec(text, subnets)
    };

    let unnamed = allocator.network(allocate(avoiding("a", Vec::new())));
    let named = allocator.network(allocate(avoiding("b", vec![named("10.0.1.0/24")])));
    let everything = NetworkSpec {
        avoid: vec![prefix("10.0.0.0/8")],
        ..spec("c", Vec::new())
    };

    assert_eq!(prefixes(&unnamed), ["10.0.3.0/24"]);
    assert_eq!(prefixes(&named), ["10.0.1.0/24"]);
    let refused = allocator.apply(allocate(everything));
    assert_eq!(refused, Err(AllocatorError::NoFreeSubnet { length: 24 }));
    let many = NetworkSpec {
        avoid: vec![prefix("10.0.0.0/8"); AVOIDED_PREFIXES_MAX + 1],
        ..spec("c", Vec::new())
    };
    assert!(matches!(
        allocator.apply(allocate(many)),
        Err(AllocatorError::TooLarge { .. })
    ));
}

#[test]
fn subnet_of_a_removed_network_is_in_cool_down_unless_requested() {
    let mut allocator = TestAllocator::founded();
    let first = allocator.network(allocate(spec("a", Vec::new())));
    allocator
        .apply(Action::RemoveNetwork { id: first.id })
        .unwrap();

    let next = allocator.network(allocate(spec("b", Vec::new())));
    let named = allocator.network(allocate(spec("c", vec![named("10.0.0.0/24")])));
    allocator
        .apply(Action::RemoveNetwork { id: named.id })
        .unwrap();
    let cooled_down = later(&mut allocator, allocate(spec("d", Vec::new())));

    assert_eq!(prefixes(&next), ["10.0.1.0/24"]);
    assert_eq!(prefixes(&named), ["10.0.0.0/24"]);
    let Ok(ActionResult::Network(cooled_down)) = cooled_down else {
        panic!("{cooled_down:?}")
    };
    assert_eq!(prefixes(&cooled_down), ["10.0.0.0/24"]);
}

#[test]
fn subnet_in_cool_down_is_used_when_no_other_is_free() {
    let mut allocator = TestAllocator::founded();
    let half = allocator.network(allocate(spec("a", vec![named("10.0.0.0/9")])));
    allocator.network(allocate(spec("b", vec![named("10.128.0.0/9")])));
    allocator
        .apply(Action::RemoveNetwork { id: half.id })
        .unwrap();

    let found = allocator.network(allocate(spec("c", Vec::new())));

    assert_eq!(prefixes(&found), ["10.0.0.0/24"]);
}

fn pools(pools: &[(AddressSpaceName, &str, u8)]) -> Action {
    let mut configured = DefaultPools::default();
    for (space, base, length) in pools {
        let (base, length) = (prefix(base), *length);
        configured.add(*space, SubnetPool { base, length });
    }
    Action::SetPools(configured)
}

/// Local networks use the pools of libnetwork's local space, one after another. They do not conflict with global networks.
#[test]
fn local_and_global_networks_use_different_default_pools() {
    let mut allocator = TestAllocator::founded();
    let local = |text: &str| Action::AllocateLocalScope(spec(text, Vec::new()));

    let all: Vec<String> = (0..31)
        .flat_map(|n| prefixes(&allocator.network(local(&format!("local{n}")))))
        .collect();
    let more = allocator.apply(local("more"));
    let global = allocator.network(allocate(spec("global", Vec::new())));

    let sorted = all.clone();
    assert!(sorted.is_sorted_by_key(|text| prefix(text)));
    assert_eq!(
        (all[0].as_str(), all[15].as_str()),
        ("172.17.0.0/16", "192.168.0.0/20")
    );
    assert_eq!(all[30], "192.168.240.0/20");
    assert_eq!(more, Err(AllocatorError::NoFreeSubnet { length: 20 }));
    assert_eq!(prefixes(&global), ["10.0.0.0/24"]);
}

#[test]
fn automatic_subnets_come_from_the_configured_pools_in_order() {
    let mut allocator = TestAllocator::founded();
    let before = allocator.network(allocate(spec("before", Vec::new())));
    allocator
        .apply(pools(&[
            (AddressSpaceName::Global, "10.0.0.0/23", 24),
            (AddressSpaceName::Global, "10.9.0.0/30", 31),
            (AddressSpaceName::Global, "fd00:1::/48", 56),
            (AddressSpaceName::Local, "10.200.0.0/16", 24),
        ]))
        .unwrap();
    allocator.succeed();
    let dual = NetworkSpec {
        v6: true,
        ..spec("dual", Vec::new())
    };

    let dual = allocator.network(allocate(dual));
    let next = allocator.network(allocate(spec("next", Vec::new())));
    let last = allocator.network(allocate(spec("last", Vec::new())));
    let full = allocator.apply(allocate(spec("full", Vec::new())));
    let local = allocator.network(Action::AllocateLocalScope(spec("local", Vec::new())));
    let long = allocator.apply(allocate(spec("long", vec![named("::/47")])));

    assert_eq!(prefixes(&before), ["10.0.0.0/24"]);
    assert_eq!(prefixes(&dual), ["10.0.1.0/24", "fd00:1::/56"]);
    assert_eq!(prefixes(&next), ["10.9.0.0/31"]);
    assert_eq!(prefixes(&last), ["10.9.0.2/31"]);
    assert_eq!(full, Err(AllocatorError::NoFreeSubnet { length: 31 }));
    assert_eq!(prefixes(&local), ["10.200.0.0/24"]);
    assert_eq!(long, Err(AllocatorError::BadPool(PoolError::BadLength(47))));
    allocator.apply(pools(&[])).unwrap();
    assert_eq!(
        prefixes(&allocator.network(allocate(spec("again", Vec::new())))),
        ["10.0.2.0/24"]
    );
}

#[test]
fn invalid_pools_change_nothing_and_valid_ones_are_published() {
    let mut allocator = TestAllocator::founded();
    allocator
        .apply(pools(&[(AddressSpaceName::Global, "10.10.0.0/16", 24)]))
        .unwrap();
    let published = allocator.allocator.take_new_entries();
    let before = allocator.allocator.pools().clone();

    let refused = allocator.apply(pools(&[(AddressSpaceName::Local, "10.10.0.0/16", 15)]));

    let wanted = PoolError::BadPieces {
        base: prefix("10.10.0.0/16"),
        length: 15,
        longest: 31,
    };
    assert_eq!(refused, Err(AllocatorError::BadPool(wanted)));
    assert_eq!(allocator.allocator.pools(), &before);
    assert!(allocator.allocator.take_new_entries().is_empty());
    let log_entry = published.last().unwrap();
    assert_eq!(log_entry.table.as_str(), POOLS_TABLE);
    let value = log_entry.value.as_ref().unwrap();
    assert_eq!(
        codec::decode::<DefaultPools>(value.as_bytes()).unwrap(),
        before
    );
    let restored = Allocator::restore(&allocator.allocator.snapshot()).unwrap();
    assert_eq!(restored.pools(), &before);
}

#[test]
fn maximum_number_of_pools_fits_into_an_entry() {
    let mut allocator = TestAllocator::founded();
    let mut most = DefaultPools::default();
    for n in 0..POOLS_MAX as u8 {
        for space in AddressSpaceName::ALL {
            let base = prefix(&format!("fd00:{n:x}::/32"));
            most.add(space, SubnetPool { base, length: 64 });
        }
    }

    assert_eq!(
        allocator.apply(Action::SetPools(most)),
        Ok(ActionResult::Done)
    );
}

#[test]
fn every_subnet_of_a_pool_is_allocated_once() {
    let mut allocator = TestAllocator::founded();
    allocator
        .apply(pools(&[(AddressSpaceName::Global, "10.0.0.0/14", 24)]))
        .unwrap();

    let all: BTreeSet<String> = (0..1_024)
        .flat_map(|n| prefixes(&allocator.network(allocate(spec(&format!("net{n}"), Vec::new())))))
        .collect();

    assert_eq!(all.len(), 1_024);
    let more = allocator.apply(allocate(spec("more", Vec::new())));
    assert_eq!(more, Err(AllocatorError::NoFreeSubnet { length: 24 }));
}

#[test]
fn options_are_passed_unchanged() {
    let mut allocator = TestAllocator::founded();
    let options = BTreeMap::from([
        (VXLANID_LIST_DOCKER.to_owned(), "77".to_owned()),
        (
            "com.docker.network.driver.mtu".to_owned(),
            "1400".to_owned(),
        ),
        ("encrypted".to_owned(), String::new()),
    ]);
    let spec = NetworkSpec {
        options: options.clone(),
        ..spec("a", Vec::new())
    };

    let record = allocator.network(allocate(spec));

    assert_eq!(record.options, options);
    assert_eq!(vnis(&record), [77]);
}

/// Of two concurrent changes only the first succeeds. A repeated proposal gets its first reply.
#[test]
fn options_are_replaced_only_if_they_are_unchanged() {
    let mut allocator = TestAllocator::founded();
    let network = allocator.network(allocate(spec("a", Vec::new())));
    let replace = |was: &[&str], now: &[&str]| Action::ReplaceOptions {
        id: network.id,
        was: options(was),
        options: options(now),
    };
    allocator.allocator.take_new_entries();

    let first = allocator.apply(replace(&[], &["lane"])).unwrap();
    let second = allocator.apply(replace(&[], &["other"]));

    let expected = NetworkRecord {
        options: options(&["lane"]),
        ..network.clone()
    };
    assert_eq!(first, ActionResult::Network(expected.clone()));
    assert_eq!(second, Err(AllocatorError::NetworkChanged(network.id)));
    assert_eq!(allocator.allocator.networks()[&network.id], expected);
    let log_entries = allocator.allocator.take_new_entries();
    let [log_entry] = &log_entries[..] else {
        panic!("one change must be published: {log_entries:?}")
    };
    let published: NetworkRecord =
        codec::decode(log_entry.value.as_ref().unwrap().as_bytes()).unwrap();
    assert_eq!(published, expected);
    let restored = Allocator::restore(&allocator.allocator.snapshot()).unwrap();
    assert_eq!(restored.networks()[&network.id], expected);

    let long = Action::ReplaceOptions {
        id: network.id,
        was: options(&["lane"]),
        options: BTreeMap::from([("long".to_owned(), "x".repeat(70_000))]),
    };
    assert!(matches!(
        allocator.apply(long),
        Err(AllocatorError::TooLarge { .. })
    ));
    assert_eq!(allocator.allocator.networks()[&network.id], expected);
    allocator
        .apply(Action::RemoveNetwork { id: network.id })
        .unwrap();
    let gone = allocator.apply(replace(&["lane"], &[]));
    assert_eq!(gone, Err(AllocatorError::NoSuchNetwork(network.id)));
}

fn options(names: &[&str]) -> BTreeMap<String, String> {
    let names = names.iter();
    names
        .map(|name| ((*name).to_owned(), "1".to_owned()))
        .collect()
}

#[test]
fn local_scope_networks_have_a_separate_address_space() {
    let mut allocator = TestAllocator::founded();
    let apart = |text: &str| Action::AllocateLocalScope(spec(text, vec![named("10.0.0.0/8")]));
    allocator.network(allocate(spec("global", vec![named("10.0.0.0/8")])));

    let local = allocator.network(apart("local")).id;
    allocator.succeed();

    let refused = |allocator: &mut TestAllocator, action| {
        let refused = allocator.apply(action);
        assert!(
            matches!(refused, Err(AllocatorError::Overlap { .. })),
            "{refused:?}"
        );
    };
    refused(&mut allocator, apart("second"));
    refused(
        &mut allocator,
        allocate(spec("third", vec![named("10.9.0.0/16")])),
    );
    allocator
        .apply(Action::RemoveNetwork { id: local })
        .unwrap();
    allocator.network(apart("second"));
    refused(
        &mut allocator,
        allocate(spec("third", vec![named("10.9.0.0/16")])),
    );
}
