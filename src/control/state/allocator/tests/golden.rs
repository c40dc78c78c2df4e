//! Compatibility tests: golden files with data of earlier versions, which this version must read.
//!
//! The files never change. A new version gets new files: write `codec::encode(&commands)` and `allocator.snapshot()` once.

use std::collections::BTreeSet;

use bincode::{
    Decode, Encode,
    error::{AllowedEnumVariants, DecodeError},
};

use super::*;
use crate::{
    allocator::snapshot::SnapshotPart,
    ipam::{PoolError, SubnetPool},
    model::ServiceSpec,
};

/// The golden files of commands, each with the version of actions that it needs.
const COMMANDS: &[(u8, &[u8])] = &[
    (3, include_bytes!("golden/commands.v2.bin")),
    (3, include_bytes!("golden/commands.v3.bin")),
    (3, include_bytes!("golden/commands.v3-rest.bin")),
    (4, include_bytes!("golden/commands.v4.bin")),
    (4, include_bytes!("golden/commands.v4-rest.bin")),
    (5, include_bytes!("golden/commands.v5.bin")),
    (6, include_bytes!("golden/commands.v6.bin")),
    (7, include_bytes!("golden/commands.v7.bin")),
    (8, include_bytes!("golden/commands.v8.bin")),
];

/// The golden files of snapshots, by the version of the commands that led to them. Each begins with the version of its format.
const SNAPSHOTS: &[&[u8]] = &[
    include_bytes!("golden/snapshot.v3.bin"),
    include_bytes!("golden/snapshot.v4.bin"),
    include_bytes!("golden/snapshot.v5.bin"),
    include_bytes!("golden/snapshot.v6.bin"),
    include_bytes!("golden/snapshot.v7.bin"),
    include_bytes!("golden/snapshot.v8.bin"),
];

const REPLIES: &[&[u8]] = &[
    include_bytes!("golden/replies.v1.bin"),
    include_bytes!("golden/replies.v2.bin"),
    include_bytes!("golden/replies.v3.bin"),
    include_bytes!("golden/replies.v4.bin"),
];

#[test]
fn each_action_has_the_version_of_its_first_golden_file() {
    let mut first = BTreeMap::new();

    for (version, bytes) in COMMANDS {
        for Proposal { action, .. } in codec::decode::<Vec<Proposal>>(bytes).unwrap() {
            let first = *first.entry(variant(&action)).or_insert(*version);
            assert_eq!(action.version(), first, "{action:?}");
        }
    }

    assert_all_variants::<Action>(first.keys().copied().collect());
    let versions: BTreeSet<u8> = first.into_values().collect();
    assert_eq!(versions, (3..=ACTIONS_VERSION).collect());
}

#[test]
fn each_part_of_a_snapshot_has_the_version_of_its_oldest_golden_file() {
    let mut oldest = BTreeMap::new();
    let mut parts = Vec::new();

    for bytes in SNAPSHOTS {
        let (version, mut at) = codec::decode_prefix::<u16>(bytes).unwrap();
        while at < bytes.len() {
            let (part, used) = codec::decode_prefix::<SnapshotPart>(&bytes[at..]).unwrap();
            at += used;
            let oldest = oldest.entry(variant(&part)).or_insert(version);
            *oldest = version.min(*oldest);
            parts.push(part);
        }
    }

    for part in parts {
        let variant = variant(&part);
        assert_eq!(part.version(), oldest[&variant], "variant {variant}");
    }
    assert_all_variants::<SnapshotPart>(oldest.keys().copied().collect());
    let versions: BTreeSet<u16> = oldest.into_values().collect();
    assert_eq!(versions, (SNAPSHOT_OLDEST..=SNAPSHOT_VERSION).collect());
}

#[test]
fn each_reply_is_in_a_golden_file() {
    let (mut results, mut errors, mut of_pools) =
        <(BTreeSet<_>, BTreeSet<_>, BTreeSet<_>)>::default();

    for bytes in REPLIES {
        for reply in codec::decode::<Vec<Result<ActionResult, AllocatorError>>>(bytes).unwrap() {
            match &reply {
                Ok(result) => results.insert(variant(result)),
                Err(error) => errors.insert(variant(error)),
            };
            if let Err(AllocatorError::BadPool(error)) = &reply {
                of_pools.insert(variant(error));
            }
        }
    }

    assert_all_variants::<ActionResult>(results);
    assert_all_variants::<AllocatorError>(errors);
    assert_all_variants::<PoolError>(of_pools);
}

#[test]
fn stored_error_of_version_4_needs_a_snapshot_of_version_4() {
    let mut allocator = third_version().1;

    let reply = allocator.apply(&Proposal {
        at: Hlc(1 << 40),
        request: 1 << 100,
        action: Action::RetireAuthority { version: 9 },
    });

    assert_eq!(reply, Err(AllocatorError::AuthoritiesChanged));
    assert_eq!(
        codec::decode_prefix::<u16>(&allocator.snapshot())
            .unwrap()
            .0,
        4
    );
}

#[test]
fn remaining_commands_of_versions_3_and_4_are_encoded_unchanged() {
    let (third, fourth) = remaining_commands();

    assert_eq!(
        codec::encode(&third),
        include_bytes!("golden/commands.v3-rest.bin")
    );
    assert_eq!(
        codec::encode(&fourth),
        include_bytes!("golden/commands.v4-rest.bin")
    );
}

#[test]
fn commands_of_version_2_are_decoded_and_encoded_unchanged() {
    let commands = include_bytes!("golden/commands.v2.bin");

    let read: Vec<Proposal> = codec::decode(commands).unwrap();

    assert_eq!(read, second_version().0);
    assert_eq!(codec::encode(&read), commands);
}

#[test]
fn snapshot_and_commands_of_version_3_give_the_same_state() {
    let bytes = include_bytes!("golden/snapshot.v3.bin");
    let commands = include_bytes!("golden/commands.v3.bin");
    let (wanted, allocator) = third_version();

    let read: Vec<Proposal> = codec::decode(commands).unwrap();

    assert_eq!(read, wanted);
    assert_eq!(codec::encode(&read), commands);
    assert_eq!(Allocator::restore(bytes).unwrap(), allocator);
    assert_eq!(allocator.snapshot(), bytes);
}

#[test]
fn snapshot_and_commands_of_version_4_give_the_same_state() {
    let bytes = include_bytes!("golden/snapshot.v4.bin");
    let commands = include_bytes!("golden/commands.v4.bin");
    let (wanted, allocator) = fourth_version();

    let read: Vec<Proposal> = codec::decode(commands).unwrap();

    assert_eq!(read, wanted);
    assert_eq!(codec::encode(&read), commands);
    assert_eq!(Allocator::restore(bytes).unwrap(), allocator);
    assert_eq!(allocator.snapshot(), bytes);
}

/// Version 5 added actions only. A voter with an older program can read a snapshot that contains their effects.
#[test]
fn commands_of_version_5_give_a_snapshot_of_version_3() {
    let bytes = include_bytes!("golden/snapshot.v5.bin");
    let commands = include_bytes!("golden/commands.v5.bin");
    let (wanted, allocator) = fifth_version();

    let read: Vec<Proposal> = codec::decode(commands).unwrap();

    assert_eq!(read, wanted);
    assert_eq!(codec::encode(&read), commands);
    assert_eq!(Allocator::restore(bytes).unwrap(), allocator);
    assert_eq!(allocator.snapshot(), bytes);
    assert_eq!(codec::decode_prefix::<u16>(bytes).unwrap().0, 3);
}

#[test]
fn commands_of_version_6_give_a_snapshot_of_version_3() {
    let bytes = include_bytes!("golden/snapshot.v6.bin");
    let (commands, allocator) = sixth_version();

    assert_eq!(
        codec::encode(&commands),
        include_bytes!("golden/commands.v6.bin")
    );
    assert_eq!(Allocator::restore(bytes).unwrap(), allocator);
    assert_eq!(allocator.snapshot(), bytes);
    assert_eq!(codec::decode_prefix::<u16>(bytes).unwrap().0, 3);
}

#[test]
fn commands_of_version_7_give_a_snapshot_of_version_3() {
    let bytes = include_bytes!("golden/snapshot.v7.bin");
    let (commands, allocator) = seventh_version();

    assert_eq!(
        codec::encode(&commands),
        include_bytes!("golden/commands.v7.bin")
    );
    assert_eq!(allocator.networks()[&NetworkId(1)].options["mtu"], "1400");
    assert_eq!(Allocator::restore(bytes).unwrap(), allocator);
    assert_eq!(allocator.snapshot(), bytes);
    assert_eq!(codec::decode_prefix::<u16>(bytes).unwrap().0, 3);
}

#[test]
fn commands_of_version_8_give_a_snapshot_of_version_3() {
    let bytes = include_bytes!("golden/snapshot.v8.bin");
    let (commands, allocator) = eighth_version();

    assert_eq!(
        codec::encode(&commands),
        include_bytes!("golden/commands.v8.bin")
    );
    assert_eq!(Allocator::restore(bytes).unwrap(), allocator);
    assert_eq!(allocator.snapshot(), bytes);
    assert_eq!(codec::decode_prefix::<u16>(bytes).unwrap().0, 3);
}

/// A voter with an older program can read a snapshot as long as the features of version 4 are not used.
#[test]
fn snapshot_has_version_4_only_if_it_needs_it() {
    let version = |allocator: &Allocator| {
        codec::decode_prefix::<u16>(&allocator.snapshot())
            .unwrap()
            .0
    };

    let (plain, full) = (third_version().1, fourth_version().1);

    assert_eq!((version(&plain), version(&full)), (3, 4));
    let mut recovered = plain;
    recovered.recover(Hlc(1 << 40), 1 << 100, &[]);
    assert_eq!(version(&recovered), 4);
}

#[test]
fn replies_of_version_4_are_decoded_and_encoded_unchanged() {
    let bytes = include_bytes!("golden/replies.v4.bin");

    let replies: Vec<Result<ActionResult, AllocatorError>> = codec::decode(bytes).unwrap();

    assert_eq!(replies, replies_v4());
    assert_eq!(codec::encode(&replies), bytes);
}

#[test]
fn replies_of_version_3_are_decoded_and_encoded_unchanged() {
    let bytes = include_bytes!("golden/replies.v3.bin");

    let replies: Vec<Result<ActionResult, AllocatorError>> = codec::decode(bytes).unwrap();

    assert_eq!(replies, replies_v3());
    assert_eq!(codec::encode(&replies), bytes);
}

#[test]
fn replies_of_version_2_are_decoded_and_encoded_unchanged() {
    let bytes = include_bytes!("golden/replies.v2.bin");

    let replies: Vec<Result<ActionResult, AllocatorError>> = codec::decode(bytes).unwrap();

    assert_eq!(replies, replies_v2());
    assert_eq!(codec::encode(&replies), bytes);
}

#[test]
fn replies_of_version_1_are_decoded_and_encoded_unchanged() {
    let bytes = include_bytes!("golden/replies.v1.bin");

    let replies: Vec<Result<ActionResult, AllocatorError>> = codec::decode(bytes).unwrap();

    assert_eq!(replies, replies_v1());
    assert_eq!(codec::encode(&replies), bytes);
}

/// Every reply of version 1.
fn replies_v1() -> Vec<Result<ActionResult, AllocatorError>> {
    let (network, node, requested) = (NetworkId(1), NodeId(2), prefix("10.0.0.0/24"));
    let subnet = Subnet {
        prefix: requested,
        gateway: "10.0.0.1".parse().unwrap(),
        vni: Vni::new(4096),
    };
    let record = NetworkRecord {
        id: network,
        name: name("a"),
        driver: name("overlay"),
        options: BTreeMap::from([("k".to_owned(), "v".to_owned())]),
        subnets: vec![subnet],
    };
    let mut replies = vec![
        Ok(ActionResult::Done),
        Ok(ActionResult::Network(record)),
        Ok(ActionResult::Block(BlockRecord {
            network,
            prefix: requested,
            node,
        })),
    ];
    replies.extend(refusals_v1().into_iter().map(Err));
    replies
}

fn refusals_v1() -> Vec<AllocatorError> {
    let (network, node, requested) = (NetworkId(1), NodeId(2), prefix("10.0.0.0/24"));
    let address: IpAddr = "10.0.0.7".parse().unwrap();
    vec![
        AllocatorError::NotInitialised,
        AllocatorError::AlreadyInitialised,
        AllocatorError::NetworkExists {
            name: name("a"),
            id: network,
        },
        AllocatorError::NoSuchNetwork(network),
        AllocatorError::Overlap {
            requested,
            existing: prefix("10.0.0.0/8"),
        },
        AllocatorError::BadSubnet(requested),
        AllocatorError::BadGateway {
            gateway: address,
            subnet: requested,
        },
        AllocatorError::TooLarge {
            len: 70_000,
            limit: 65_536,
        },
        AllocatorError::TooManySubnets {
            asked: 33,
            limit: 32,
        },
        AllocatorError::NoFreeSubnet { length: 24 },
        AllocatorError::NoFreeVni,
        AllocatorError::VniInUse(Vni::MAX),
        AllocatorError::BadVni {
            entry: "abc".to_owned(),
        },
        AllocatorError::NoSubnet(network),
        AllocatorError::NoFreeAddress(network),
        AllocatorError::BadAddress { address, network },
        AllocatorError::AddressLeased {
            address,
            holder: node,
        },
        AllocatorError::NoSuchBlock {
            network,
            node,
            prefix: requested,
        },
        AllocatorError::NotMember(node),
        AllocatorError::NameTaken {
            name: name("a"),
            node,
        },
        AllocatorError::IdTaken {
            node,
            name: name("a"),
        },
        AllocatorError::Removed(node),
    ]
}

/// A specification with all fields, and one with few.
fn specs() -> (NetworkSpec, NetworkSpec) {
    let spec = NetworkSpec {
        name: name("a"),
        driver: name("overlay"),
        options: BTreeMap::from([(VXLANID_LIST.to_owned(), "7".to_owned())]),
        subnets: vec![SubnetSpec {
            subnet: RequestedSubnet {
                prefix: Some(prefix("172.20.0.0/16")),
                gateway: Some("172.20.0.254".parse().unwrap()),
            },
            range: Some(prefix("172.20.8.0/21")),
            reserved: vec!["172.20.8.9".parse().unwrap()],
        }],
        vxlan: true,
        v6: true,
        avoid: vec![prefix("10.0.0.0/24")],
    };
    let other = NetworkSpec {
        name: name("b"),
        options: BTreeMap::new(),
        subnets: Vec::new(),
        ..spec.clone()
    };
    (spec, other)
}

/// Every action of the first two versions that release 0.1.0 writes, and the resulting state.
fn second_version() -> (Vec<Proposal>, Allocator) {
    let (network, node) = (NetworkId(1), NodeId(2));
    let (spec, other) = specs();
    let address = "172.20.1.1".parse().unwrap();
    let mut rng: rand::rngs::StdRng = rand::SeedableRng::seed_from_u64(8);
    let actions = [
        genesis(),
        Action::AdmitNode {
            node,
            name: name("n2"),
            key: [2; 32],
        },
        Action::AllocateNetwork(spec),
        Action::AllocateNetwork(other),
        lease(network, node),
        lease(network, FOUNDER),
        Action::LeaseAddress {
            network,
            node: FOUNDER,
            address,
        },
        Action::RenewLeases {
            network,
            node: FOUNDER,
        },
        Action::ReturnLease {
            network,
            node: FOUNDER,
            prefix: prefix("172.20.1.1/32"),
            lease: 9,
        },
        Action::AddKey {
            key: ClusterKey::random(&mut rng),
        },
        Action::PromoteKey { id: KeyId(2) },
        Action::RetireKeys,
        Action::RemoveNetwork { id: NetworkId(2) },
        Action::RemoveMember { node },
    ];
    applied(actions)
}

/// Every action that version 3 added, and the resulting state.
fn third_version() -> (Vec<Proposal>, Allocator) {
    let (network, node) = (NetworkId(2), NodeId(2));
    let (spec, other) = specs();
    let mut pools = DefaultPools::default();
    for (space, base, length) in [
        (AddressSpaceName::Local, prefix("10.20.0.0/16"), 24),
        (AddressSpaceName::Global, prefix("10.30.0.0/16"), 26),
        (AddressSpaceName::Global, prefix("fd00:1::/48"), 64),
    ] {
        pools.add(space, SubnetPool { base, length });
    }
    let was = spec.options.clone();
    applied([
        genesis(),
        Action::AdmitNode {
            node,
            name: name("n2"),
            key: [2; 32],
        },
        Action::RecordKey {
            node: FOUNDER,
            key: [1; 32],
        },
        Action::SetPools(pools),
        Action::AllocateNetwork(spec),
        Action::AllocateNetwork(other),
        Action::ReplaceOptions {
            id: NetworkId(1),
            was,
            options: BTreeMap::from([("k".to_owned(), "v".to_owned())]),
        },
        Action::LeaseBlock {
            network,
            node,
            family: Family::V6,
        },
    ])
}

/// Every action that version 4 added, and the resulting state after a recovery.
fn fourth_version() -> (Vec<Proposal>, Allocator) {
    let (spec, other) = specs();
    let announce = |n: u8| Action::AnnounceAuthority {
        cert_der: vec![n],
        key_der: Secret(vec![n, n]),
        cross_der: vec![n, n, n],
        skips_unreachable: false,
    };
    let node = NodeId(2);
    let (commands, mut allocator) = applied([
        genesis(),
        Action::AdmitNode {
            node,
            name: name("n2"),
            key: [2; 32],
        },
        announce(8),
        Action::ForceCaRotation,
        Action::PromoteAuthority {
            version: 2,
            secret: TokenSecret([9; 16]),
        },
        Action::RetireAuthority { version: 3 },
        announce(9),
        Action::AllocateNetwork(spec.clone()),
        Action::AllocateLocalScope(NetworkSpec {
            name: name("apart"),
            options: BTreeMap::new(),
            ..spec
        }),
        Action::AllocateLocalScope(other),
        Action::ReportLeases {
            node,
            recovered: Hlc(5),
            owned: vec![(NetworkId(1), prefix("172.20.8.0/28"))],
        },
    ]);
    allocator.recover(Hlc(99 << 16), 1 << 100, &[]);
    allocator.take_new_entries();
    (commands, allocator)
}

/// Every action that version 5 added, and the resulting state.
fn fifth_version() -> (Vec<Proposal>, Allocator) {
    let (network, node) = (NetworkId(1), NodeId(2));
    applied([
        genesis(),
        Action::AdmitNode {
            node,
            name: name("n2"),
            key: [2; 32],
        },
        Action::AllocateNetwork(specs().1),
        Action::LeaseIdleBlock {
            network,
            node: FOUNDER,
            family: Family::V4,
            idle: 300_000,
        },
        Action::SplitLease {
            network,
            node: FOUNDER,
            prefix: prefix("10.0.1.0/28"),
            lease: 4,
            kept: vec![prefix("10.0.1.0/30")],
            given: prefix("10.0.1.8/29"),
            to: node,
        },
    ])
}

/// The action that version 6 added, and the resulting state. It also has removed members, removed networks and rotated keys.
fn sixth_version() -> (Vec<Proposal>, Allocator) {
    let earlier = second_version().0.into_iter().map(|command| command.action);
    applied(earlier.chain([Action::EncryptByDefault]))
}

/// The action that version 7 added, and the resulting state.
fn seventh_version() -> (Vec<Proposal>, Allocator) {
    applied([
        genesis(),
        Action::AllocateNetwork(specs().1),
        Action::UpdateNetwork {
            id: NetworkId(1),
            was: BTreeMap::new(),
            options: BTreeMap::from([("mtu".to_owned(), "1400".to_owned())]),
        },
    ])
}

/// The action that version 8 added, and the resulting state.
fn eighth_version() -> (Vec<Proposal>, Allocator) {
    let spec = ServiceSpec {
        ports: ["80:8000".parse().unwrap()].into(),
        publish: ["8080:8000".parse().unwrap()].into(),
        on: ["192.0.2.1".parse().unwrap()].into(),
        sticky: true,
        from_labels: false,
    };
    applied([
        genesis(),
        Action::AllocateNetwork(specs().1),
        Action::ChangeService(ServiceChange {
            network: NetworkId(1),
            name: name("web"),
            was: None,
            spec: Some(spec),
            addresses: Vec::new(),
        }),
    ])
}

/// The actions of versions 3 and 4 that the other files lack.
fn remaining_commands() -> (Vec<Proposal>, Vec<Proposal>) {
    let node = NodeId(2);
    let third = [
        Action::ReturnBlock {
            network: NetworkId(1),
            node,
            prefix: prefix("10.0.1.0/28"),
        },
        Action::RotateToken {
            secret: TokenSecret([7; 16]),
        },
        Action::Unused1,
        Action::Unused3,
        Action::Unused4,
        Action::Unused6,
        Action::Unused11,
        Action::Unused21,
    ];
    let admission = NodeAdmission {
        node,
        name: name("n2"),
        key: [2; 32],
    };
    (
        proposals(third),
        proposals([Action::AdmitNodes(vec![admission])]),
    )
}

/// Returns the position of a variant in its enum.
fn variant(value: &impl Encode) -> u32 {
    codec::decode_prefix(&codec::encode(value)).unwrap().0
}

/// Checks that these are the positions of all variants of an enum. The decoder knows their number.
#[track_caller]
fn assert_all_variants<T: Decode<()>>(found: BTreeSet<u32>) {
    let decoded =
        bincode::decode_from_slice::<T, _>(&codec::encode(&u32::MAX), bincode::config::standard());
    let Err(DecodeError::UnexpectedVariant {
        allowed: &AllowedEnumVariants::Range { min, max },
        type_name,
        ..
    }) = decoded
    else {
        panic!("not an enum");
    };
    let missing: Vec<u32> = (min..=max).filter(|at| !found.contains(at)).collect();
    assert!(
        missing.is_empty(),
        "no golden file has the variants {missing:?} of {type_name}"
    );
}

fn proposals(actions: impl IntoIterator<Item = Action>) -> Vec<Proposal> {
    let command = |(n, action): (u64, Action)| Proposal {
        at: Hlc(n << 16),
        request: n.into(),
        action,
    };
    (1..).zip(actions).map(command).collect()
}

fn applied(actions: impl IntoIterator<Item = Action>) -> (Vec<Proposal>, Allocator) {
    let commands = proposals(actions);
    let mut allocator = Allocator::default();
    for command in &commands {
        let applied = allocator.apply(command);
        assert!(applied.is_ok(), "{command:?}: {applied:?}");
    }
    allocator.take_new_entries();
    (commands, allocator)
}

/// Every reply that version 4 added.
fn replies_v4() -> Vec<Result<ActionResult, AllocatorError>> {
    vec![
        Err(AllocatorError::AuthoritiesChanged),
        Err(AllocatorError::LeasesNotReported(NodeId(2))),
    ]
}

/// Every reply that version 3 added.
fn replies_v3() -> Vec<Result<ActionResult, AllocatorError>> {
    let refused = [
        PoolError::BadPieces {
            base: prefix("10.0.0.0/16"),
            length: 15,
            longest: 31,
        },
        PoolError::TooManyPools {
            asked: 65,
            limit: 64,
        },
    ];
    let mut replies = vec![
        Err(AllocatorError::NetworkChanged(NetworkId(1))),
        Err(AllocatorError::NotItsKey(NodeId(2))),
    ];
    replies.extend(refused.map(|refusal| Err(AllocatorError::BadPool(refusal))));
    replies
}

/// Every reply that version 2 added.
fn replies_v2() -> Vec<Result<ActionResult, AllocatorError>> {
    use PoolError as Refusal;

    let (network, node, pool) = (NetworkId(1), NodeId(2), prefix("10.0.0.0/24"));
    let address: IpAddr = "10.0.0.7".parse().unwrap();
    let record = BlockRecord {
        network,
        prefix: pool,
        node,
    };
    let refusals = [
        Refusal::NoSuchSpace("x".to_owned()),
        Refusal::BadId("x".to_owned()),
        Refusal::NoSuchPool("x".to_owned()),
        Refusal::ZeroLength(pool),
        Refusal::HostBits {
            asked: pool,
            meant: pool,
        },
        Refusal::Mapped(pool),
        Refusal::Overlap {
            requested: pool,
            existing: pool,
        },
        Refusal::RangeAlone(pool),
        Refusal::RangeOutside { range: pool, pool },
        Refusal::BadLength(4),
        Refusal::NoMorePools(24),
        Refusal::AddressOutside { address, pool },
        Refusal::AddressInUse(address),
        Refusal::NoMoreAddresses(pool),
    ];
    let mut replies = vec![
        Ok(ActionResult::Leased(record, 9)),
        Ok(ActionResult::Leases {
            network,
            node,
            blocks: vec![(pool, 9)],
        }),
        Err(AllocatorError::AddressReserved(address)),
        Err(AllocatorError::AddressInCoolDown {
            address,
            seconds: 7,
        }),
        Err(AllocatorError::StaleLease {
            prefix: pool,
            lease: 8,
        }),
        Ok(ActionResult::Key(KeyId(2))),
        Err(AllocatorError::NoSuchKey(9)),
    ];
    replies.extend(refusals.map(|refusal| Err(AllocatorError::BadPool(refusal))));
    replies
}
