//! Tests of the allocator's public interface. They include the cases that libnetwork tests for its allocator and its overlay
//! driver, with these differences:
//!
//! - Only names can be duplicates, because ids are assigned here.
//! - IPv6-only networks have VNIs too, where libnetwork requires IPv4.
//! - The controller looks for network and IPAM drivers before the proposal, and the overlay driver reads the port.

mod blocks;
mod ca_rotation;
mod golden;
mod keys;
mod members;
mod network_spec;
mod properties;
mod recover;
mod services;

use std::{collections::BTreeMap, net::IpAddr};

use super::{vni::VniSet, *};
use crate::{
    ipam::{AddressSpace, AddressSpaceName},
    model::{Family, Hlc, Key, Name, Prefix, Subnet, Vni},
    wire::{
        codec,
        keyring::{ClusterKey, KeyId, Keyring},
    },
};

const FOUNDER: NodeId = NodeId(1);

/// An allocator, and a request counter for new request ids.
#[derive(Default)]
struct TestAllocator {
    allocator: Allocator,
    requests: u128,
}

impl TestAllocator {
    fn founded() -> Self {
        let mut allocator = Self::default();
        allocator.apply(genesis()).unwrap();
        allocator
    }

    fn apply(&mut self, action: Action) -> Result<ActionResult, AllocatorError> {
        self.requests += 1;
        self.allocator.apply(&Proposal {
            at: Hlc(1_000 + self.requests as u64),
            request: self.requests,
            action,
        })
    }

    fn network(&mut self, action: Action) -> NetworkRecord {
        match self.apply(action) {
            Ok(ActionResult::Network(record)) => record,
            other => panic!("no network: {other:?}"),
        }
    }

    /// Continues like another voter that has restored the state from a snapshot.
    fn succeed(&mut self) {
        self.allocator.take_new_entries();
        let successor = Allocator::restore(&self.allocator.snapshot()).unwrap();
        assert_eq!(successor, self.allocator);
        self.allocator = successor;
    }

    fn leases(&self, network: NetworkId, node: NodeId) -> ActionResult {
        let number = |key| self.allocator.log.number(crate::tables::BLOCKS.name(), key);
        self.allocator.leases.leases(number, network, node)
    }

    fn lease(&mut self, network: NetworkId, node: NodeId) -> Prefix {
        match self.apply(lease(network, node)) {
            Ok(ActionResult::Leased(record, _)) => record.prefix,
            other => panic!("no block: {other:?}"),
        }
    }
}

fn genesis() -> Action {
    let mut rng: rand::rngs::StdRng = rand::SeedableRng::seed_from_u64(7);
    Action::Genesis {
        cluster: ClusterId(0x0123_4567_89ab_cdef_0123_4567_89ab_cdef),
        ca_cert_der: vec![1, 2, 3],
        ca_key_der: Secret(vec![4, 5, 6]),
        keyring: Keyring::new(KeyId(1), ClusterKey::random(&mut rng)),
        token_secret: TokenSecret([7; 16]),
        founder: FOUNDER,
        name: name("n1"),
    }
}

fn name(text: &str) -> Name {
    Name::new(text).unwrap()
}

fn prefix(text: &str) -> Prefix {
    Prefix(text.parse().unwrap())
}

fn subnet(text: &str) -> RequestedSubnet {
    RequestedSubnet {
        prefix: Some(prefix(text)),
        gateway: None,
    }
}

fn create(text: &str, subnets: &[RequestedSubnet]) -> Action {
    create_with(text, subnets, "")
}

fn create_with(text: &str, subnets: &[RequestedSubnet], vnis: &str) -> Action {
    let mut options = BTreeMap::new();
    if !vnis.is_empty() {
        options.insert(VXLANID_LIST.to_owned(), vnis.to_owned());
    }
    Action::AllocateNetwork(NetworkSpec {
        options,
        ..spec(text, subnets)
    })
}

fn spec(text: &str, subnets: &[RequestedSubnet]) -> NetworkSpec {
    NetworkSpec {
        name: name(text),
        driver: name("overlay"),
        options: BTreeMap::new(),
        subnets: subnets.iter().copied().map(SubnetSpec::from).collect(),
        vxlan: true,
        v6: false,
        avoid: Vec::new(),
    }
}

fn lease(network: NetworkId, node: NodeId) -> Action {
    Action::LeaseBlock {
        network,
        node,
        family: Family::V4,
    }
}

fn admit(node: NodeId, text: &str) -> Action {
    Action::AdmitNode {
        node,
        name: name(text),
        key: [7; 32],
    }
}

fn vnis(record: &NetworkRecord) -> Vec<u32> {
    let vnis = record.subnets.iter().filter_map(|subnet| subnet.vni);
    vnis.map(Vni::get).collect()
}

fn prefixes(record: &NetworkRecord) -> Vec<String> {
    record
        .subnets
        .iter()
        .map(|subnet| subnet.prefix.to_string())
        .collect()
}

#[test]
fn cluster_is_initialised_once_and_before_all_other_actions() {
    let mut allocator = TestAllocator::default();

    assert_eq!(
        allocator.apply(create("app", &[])),
        Err(AllocatorError::NotInitialised)
    );
    assert_eq!(allocator.apply(genesis()), Ok(ActionResult::Done));
    assert_eq!(
        allocator.apply(genesis()),
        Err(AllocatorError::AlreadyInitialised)
    );
    assert_eq!(allocator.allocator.members()[&FOUNDER].name, name("n1"));
    assert_eq!(
        allocator.allocator.token_secret(),
        Some(&TokenSecret([7; 16]))
    );
}

#[test]
fn default_network_gets_a_24_subnet_and_its_first_address_as_gateway() {
    let mut allocator = TestAllocator::founded();

    let first = allocator.network(create("a", &[]));
    let second = allocator.network(create("b", &[]));

    let wanted = |net: &str, gateway: &str, vni| Subnet {
        prefix: prefix(net),
        gateway: gateway.parse().unwrap(),
        vni: Vni::new(vni),
    };
    assert_eq!(first.subnets, [wanted("10.0.0.0/24", "10.0.0.1", 4096)]);
    assert_eq!(second.subnets, [wanted("10.0.1.0/24", "10.0.1.1", 4097)]);
    assert_eq!((first.id, second.id), (NetworkId(1), NetworkId(2)));
}

#[test]
fn network_without_vxlan_gets_only_requested_subnets_and_no_vni() {
    let mut allocator = TestAllocator::founded();
    let plain = |text: &str, subnets: &[RequestedSubnet]| {
        Action::AllocateNetwork(NetworkSpec {
            driver: name("null"),
            vxlan: false,
            ..spec(text, subnets)
        })
    };

    let none = allocator.network(plain("a", &[]));
    let one = allocator.network(plain("b", &[RequestedSubnet::default()]));

    assert!(none.subnets.is_empty());
    assert_eq!(prefixes(&one), ["10.0.0.0/24"]);
    assert!(vnis(&one).is_empty());
}

#[test]
fn gateway_must_be_in_its_subnet() {
    let mut allocator = TestAllocator::founded();
    let with = |net: &str, gateway: &str| RequestedSubnet {
        prefix: Some(prefix(net)),
        gateway: Some(gateway.parse().unwrap()),
    };

    let kept = allocator.network(create("a", &[with("172.20.0.0/16", "172.20.9.9")]));

    assert_eq!(kept.subnets[0].gateway.to_string(), "172.20.9.9");
    for gateway in ["10.9.0.1", "172.21.0.0", "172.21.255.255", "fd00::1"] {
        let refused = allocator.apply(create("b", &[with("172.21.0.0/16", gateway)]));
        assert!(
            matches!(refused, Err(AllocatorError::BadGateway { .. })),
            "{gateway}"
        );
    }
    assert!(
        allocator
            .apply(create("b", &[subnet("172.21.0.0/16")]))
            .is_ok()
    );
}

#[test]
fn subnets_keep_their_order_and_each_has_a_gateway_and_a_vni() {
    let mut allocator = TestAllocator::founded();

    let record = allocator.network(create(
        "a",
        &[subnet("192.168.2.0/24"), subnet("192.168.1.0/24")],
    ));

    let gateways: Vec<String> = record
        .subnets
        .iter()
        .map(|s| s.gateway.to_string())
        .collect();
    assert_eq!(prefixes(&record), ["192.168.2.0/24", "192.168.1.0/24"]);
    assert_eq!(gateways, ["192.168.2.1", "192.168.1.1"]);
    assert_eq!(vnis(&record), [4096, 4097]);
}

#[test]
fn subnet_and_vni_of_a_removed_network_can_be_requested_again() {
    let mut allocator = TestAllocator::founded();
    let first = allocator.network(create_with("a", &[subnet("172.20.0.0/16")], "7"));

    assert_eq!(
        allocator.apply(Action::RemoveNetwork { id: first.id }),
        Ok(ActionResult::Done)
    );
    let again = allocator.network(create_with("a", &[subnet("172.20.0.0/16")], "7"));

    assert_eq!(again.subnets, first.subnets);
    assert_ne!(again.id, first.id);
    assert_eq!(
        allocator.apply(Action::RemoveNetwork { id: first.id }),
        Err(AllocatorError::NoSuchNetwork(first.id))
    );
}

#[test]
fn requested_vnis_are_used_in_order_and_a_conflict_allocates_nothing() {
    let mut allocator = TestAllocator::founded();
    let two = [subnet("192.168.1.0/24"), subnet("192.168.2.0/24")];
    let record = allocator.network(create_with("a", &two, "4096,4097,4098"));
    let before = allocator.allocator.clone();

    let refused = allocator.apply(create_with("b", &[subnet("192.168.3.0/24")], "4096"));

    assert_eq!(vnis(&record), [4096, 4097]);
    assert_eq!(
        refused,
        Err(AllocatorError::VniInUse(Vni::new(4096).unwrap()))
    );
    assert_eq!(allocator.allocator.networks(), before.networks());
    assert_eq!(allocator.allocator.networks.space, before.networks.space);
    assert_eq!(allocator.allocator.networks.vnis, before.networks.vnis);
    assert_eq!(
        allocator
            .network(create_with("b", &[subnet("192.168.3.0/24")], "4098"))
            .id,
        NetworkId(2)
    );
}

#[test]
fn invalid_vni_list_is_rejected_and_missing_vnis_are_chosen() {
    let mut allocator = TestAllocator::founded();
    let two = [subnet("192.168.1.0/24"), subnet("192.168.2.0/24")];

    let refused = allocator.apply(create_with("a", &two, "1,abc"));
    let record = allocator.network(create_with("a", &two, "9"));

    let entry = "abc".to_owned();
    assert_eq!(refused, Err(AllocatorError::BadVni { entry }));
    assert_eq!(vnis(&record), [9, 4096]);
}

#[test]
fn duplicate_name_and_removal_of_an_unknown_network_are_rejected() {
    let mut allocator = TestAllocator::founded();
    let id = allocator.network(create("a", &[])).id;

    let again = allocator.apply(create("a", &[]));
    let unknown = allocator.apply(Action::RemoveNetwork { id: NetworkId(99) });

    assert_eq!(
        again,
        Err(AllocatorError::NetworkExists {
            name: name("a"),
            id
        })
    );
    assert_eq!(unknown, Err(AllocatorError::NoSuchNetwork(NetworkId(99))));
}

#[test]
fn restored_state_behaves_like_the_original() {
    let mut allocator = busy();
    let mut again = TestAllocator {
        allocator: Allocator::restore(&allocator.allocator.snapshot()).unwrap(),
        requests: allocator.requests,
    };
    allocator.allocator.take_new_entries();

    assert_eq!(again.allocator, allocator.allocator);
    assert_eq!(
        again.network(create("next", &[])),
        allocator.network(create("next", &[]))
    );
    assert_eq!(
        again.allocator.take_new_entries(),
        allocator.allocator.take_new_entries()
    );
    assert_eq!(again.allocator.snapshot(), allocator.allocator.snapshot());
}

#[test]
fn networks_can_be_recreated_in_any_order_with_the_same_allocation() {
    let mut first = TestAllocator::founded();
    let made = [
        first.network(create("a", &[])),
        first.network(create("b", &[RequestedSubnet::default(); 2])),
    ];
    let mut again = TestAllocator::founded();

    for record in made.iter().rev() {
        let subnets: Vec<RequestedSubnet> = record
            .subnets
            .iter()
            .map(|given| RequestedSubnet {
                prefix: Some(given.prefix),
                gateway: Some(given.gateway),
            })
            .collect();
        let list: Vec<String> = vnis(record).iter().map(u32::to_string).collect();
        let same = again.network(create_with(record.name.as_str(), &subnets, &list.join(",")));

        assert_eq!(same.subnets, record.subnets);
    }

    // The next network avoids both, in either state.
    let next = [
        first.network(create("c", &[])),
        again.network(create("c", &[])),
    ];
    assert_eq!(next[0].subnets[0].prefix, next[1].subnets[0].prefix);
    assert!(next.iter().all(|record| vnis(record)[0] > 4_098));
}

#[test]
fn subnets_do_not_overlap() {
    let mut allocator = TestAllocator::founded();
    allocator.network(create("a", &[subnet("10.0.0.0/23")]));

    let within = allocator.apply(create(
        "b",
        &[subnet("192.168.0.0/24"), subnet("192.168.0.128/25")],
    ));
    let across = allocator.apply(create("b", &[subnet("10.0.1.0/24")]));
    let unnamed = allocator.network(create(
        "b",
        &[RequestedSubnet::default(), subnet("10.0.2.0/24")],
    ));

    assert!(matches!(within, Err(AllocatorError::Overlap { .. })));
    assert!(matches!(across, Err(AllocatorError::Overlap { .. })));
    assert_eq!(prefixes(&unnamed), ["10.0.3.0/24", "10.0.2.0/24"]);
}

#[test]
fn subnet_size_can_be_requested_in_both_families() {
    let mut allocator = TestAllocator::founded();

    let record = allocator.network(create(
        "a",
        &[subnet("0.0.0.0/16"), subnet("0.0.0.0/16"), subnet("::/64")],
    ));

    assert_eq!(
        prefixes(&record),
        ["10.0.0.0/16", "10.1.0.0/16", "fd01:2345:6789::/64"]
    );
    for impossible in ["0.0.0.0/0", "::/0", "0.0.0.0/32", "192.168.1.1/32"] {
        assert!(
            allocator.apply(create("b", &[subnet(impossible)])).is_err(),
            "{impossible}"
        );
    }
}

#[test]
fn too_large_network_description_is_rejected() {
    let mut allocator = TestAllocator::founded();
    let options = BTreeMap::from([("k".to_owned(), "x".repeat(70_000))]);
    let large = Action::AllocateNetwork(NetworkSpec {
        options,
        ..spec("a", &[])
    });

    assert!(matches!(
        allocator.apply(large),
        Err(AllocatorError::TooLarge { .. })
    ));
    let many = vec![RequestedSubnet::default(); SUBNETS_MAX + 1];
    assert!(matches!(
        allocator.apply(create("a", &many)),
        Err(AllocatorError::TooManySubnets { .. })
    ));
    assert_eq!(vnis(&allocator.network(create("a", &[]))), [4096]);
}

#[test]
fn repeated_request_is_applied_once_and_gets_the_same_reply() {
    let mut allocator = TestAllocator::founded();
    let command = |request, action| Proposal {
        at: Hlc(5),
        request,
        action,
    };
    let first = allocator.allocator.apply(&command(500, create("a", &[])));
    let refused = allocator.allocator.apply(&command(501, create("a", &[])));
    allocator.allocator.take_new_entries();

    assert_eq!(
        allocator.allocator.apply(&command(500, create("a", &[]))),
        first
    );
    assert_eq!(
        allocator.allocator.apply(&command(501, create("a", &[]))),
        refused
    );
    assert_eq!(allocator.allocator.networks().len(), 1);
    assert!(allocator.allocator.take_new_entries().is_empty());
}

#[test]
fn number_of_stored_replies_is_limited() {
    let mut allocator = TestAllocator::founded();

    for _ in 0..=REPLIES_MAX {
        allocator
            .apply(Action::RotateToken {
                secret: TokenSecret([1; 16]),
            })
            .unwrap();
    }

    assert_eq!(allocator.allocator.replies.iter().count(), REPLIES_MAX);
}

#[test]
fn cluster_log_has_creation_and_removal_of_networks_and_blocks() {
    let mut allocator = TestAllocator::founded();
    let record = allocator.network(create("a", &[]));
    let block = allocator.lease(record.id, FOUNDER);
    allocator
        .apply(Action::RemoveNetwork { id: record.id })
        .unwrap();

    let log_entries = allocator.allocator.take_new_entries();

    let seen: Vec<(u64, &str, bool)> = log_entries
        .iter()
        .map(|log_entry| {
            (
                log_entry.seq,
                log_entry.table.as_str(),
                log_entry.value.is_some(),
            )
        })
        .collect();
    let wanted = [
        (1, "members", true),
        (2, "networks", true),
        (3, "blocks", true),
        (4, "blocks", false),
        (5, "networks", false),
    ];
    assert_eq!(seen, wanted);
    assert_eq!(log_entries[1].key, Key::new(vec![0, 0, 0, 1]).unwrap());
    let value = log_entries[2].value.clone().unwrap();
    let published: BlockRecord = codec::decode(value.as_bytes()).unwrap();
    assert_eq!(published.prefix, block);
    let (kept, floor) = allocator.allocator.cluster_log();
    assert_eq!(
        (kept.len(), floor, allocator.allocator.last_entry_seq()),
        (3, 0, 5)
    );
}

#[test]
fn damaged_snapshot_is_rejected() {
    let bytes = busy().allocator.snapshot();
    let mut other_version = bytes.clone();
    other_version[0] = 9;

    assert!(matches!(
        Allocator::restore(&[]),
        Err(SnapshotError::Codec(_))
    ));
    assert!(matches!(
        Allocator::restore(&other_version),
        Err(SnapshotError::Version(9))
    ));
    for end in 1..bytes.len() {
        assert!(Allocator::restore(&bytes[..end]).is_err(), "{end}");
    }
    let twice = [bytes.as_slice(), &bytes[1..]].concat();
    assert!(matches!(
        Allocator::restore(&twice),
        Err(SnapshotError::Cut)
    ));
}

/// A state that contains one of everything.
fn busy() -> TestAllocator {
    let mut allocator = TestAllocator::founded();
    allocator.apply(admit(NodeId(2), "n2")).unwrap();
    allocator.apply(admit(NodeId(3), "n3")).unwrap();
    let first = allocator.network(create("a", &[])).id;
    let second = allocator
        .network(create_with("b", &[subnet("172.20.0.0/16")], "77"))
        .id;
    allocator.network(create("c", &[subnet("fd00:1::/64")]));
    allocator.lease(first, FOUNDER);
    allocator.lease(second, NodeId(2));
    allocator
        .apply(Action::RemoveNetwork { id: first })
        .unwrap();
    allocator
        .apply(Action::RemoveMember { node: NodeId(3) })
        .unwrap();
    let _refused = allocator.apply(create("b", &[]));
    allocator.allocator.take_new_entries();
    allocator
}

fn overlaps(a: Prefix, b: Prefix) -> bool {
    a.0.contains(&b.0.network()) || b.0.contains(&a.0.network())
}
