//! The encoding of each table is that of release 0.2.0.

use std::fmt::Debug;

use super::*;
use crate::{
    model::*,
    overlay::{UnderlayRecord, WireguardRecord},
};

const NODE: NodeId = NodeId(0x0102);
const NETWORK: NetworkId = NetworkId(3);
const ENDPOINT: EndpointId = EndpointId(4);

/// If this test fails, older nodes cannot read the table. Add a table instead of a field.
#[test]
fn released_tables_keep_their_bytes() {
    let name = || Name::new("a").unwrap();
    let prefix = Prefix("10.0.0.0/24".parse().unwrap());
    let (vtep, mac) = (
        Vtep("10.9.9.9".parse().unwrap()),
        "02:00:00:00:00:05".parse().unwrap(),
    );
    let network = NetworkRecord {
        id: NETWORK,
        name: name(),
        driver: name(),
        options: [("k".into(), "v".into())].into(),
        subnets: Vec::new(),
    };
    let block = BlockRecord {
        network: NETWORK,
        prefix,
        node: NODE,
    };
    let labels = Labels::default()
        .after(&["k=v".parse::<LabelChange>().unwrap()])
        .unwrap();
    let wireguard = WireguardRecord {
        endpoint: "10.9.9.9:1".parse().unwrap(),
        interface: [1; 32],
        rotating: [2; 32],
    };
    let endpoint = EndpointRecord {
        id: ENDPOINT,
        network: NETWORK,
        name: name(),
        address: Some(prefix),
        second: None,
        mac,
    };

    let lines = [
        line(NETWORKS, &NETWORK, &network),
        line(BLOCKS, &(NETWORK, prefix), &block),
        line(
            MEMBERS,
            &NODE,
            &MemberRecord {
                name: name(),
                admitted: Hlc(7),
            },
        ),
        line(REMOVED, &NODE, &()),
        line(KEYS, &KeyMaterial::Ring, &7_u64.to_be_bytes()),
        line(KEYS, &KeyMaterial::Authorities, &7_u64.to_be_bytes()),
        line(CLAIMS, &NODE, &Hlc(7)),
        line(POOLS, &(), &DefaultPools::default()),
        line(ENCRYPTION, &(), &()),
        line(
            NODES,
            &NODE,
            &NodeRecord {
                name: name(),
                version: "1".into(),
            },
        ),
        line(LABELS, &NODE, &LabelsRecord { labels }),
        line(
            CAPABILITIES,
            &NODE,
            &CapabilitiesRecord {
                capabilities: vec![name()],
            },
        ),
        line(
            LEADER,
            &NODE,
            &LeaderRecord {
                term: 7,
                voters: vec![NODE],
            },
        ),
        line(ROUTES, &NODE, &vec![prefix]),
        line(
            UNDERLAYS,
            &NODE,
            &UnderlayRecord {
                vtep,
                mtu: 1500,
                key: [3; 32],
            },
        ),
        line(WIREGUARD, &NODE, &wireguard),
        line(ENDPOINTS, &ENDPOINT, &endpoint),
        line(
            NAMES,
            &ENDPOINT,
            &NamesRecord {
                names: vec![name()],
            },
        ),
        line(
            DNS_NAMES,
            &ENDPOINT,
            &DnsNamesRecord {
                names: vec![DnsName::new("a.b").unwrap()],
            },
        ),
        line(
            OVERLAY_PEERS,
            &ENDPOINT,
            &PeerRecord {
                address: prefix,
                mac,
                vtep,
                others: vec![prefix],
            },
        ),
    ];

    assert_eq!(lines.concat(), include_str!("golden.txt"));
}

#[test]
fn host_addresses_keep_their_bytes() {
    let addresses = vec![Prefix("10.9.9.9/32".parse().unwrap())];

    let entry = HOST_ADDRESSES.entry(&NODE, &addresses);

    assert_eq!(entry.value.as_bytes(), [1, 0, 10, 9, 9, 9, 32]);
}

#[test]
fn public_addresses_keep_their_bytes() {
    let entry = PUBLIC_ADDRESSES.entry(&NODE, &vec![([192, 0, 2, 1], 80).into()]);

    assert_eq!(entry.value.as_bytes(), [1, 0, 192, 0, 2, 1, 80]);
}

#[test]
fn policy_records_keep_their_bytes() {
    let mut record = PolicyRecord::default();
    record.allow = "a".to_owned();
    record.alias = DnsName::new("b").ok();
    record.is_pending = true;

    let entry = POLICY.entry(&ENDPOINT, &record);

    assert_eq!(entry.value.as_bytes(), [1, b'a', 1, 1, b'b', 1]);
    let service = ComposeService {
        name: "a".to_owned(),
        is_job: true,
    };
    assert_eq!(
        COMPOSE_SERVICES.entry(&ENDPOINT, &service).value.as_bytes(),
        [1, b'a', 1]
    );
}

#[test]
fn entry_of_another_owner_is_no_row() {
    let key = MEMBERS.key(&NODE);

    assert!(MEMBERS.read_key(NodeId::CLUSTER, &key).is_ok());
    assert!(matches!(MEMBERS.read_key(NODE, &key), Err(RowError::Owner)));
    assert!(LABELS.read_key(NODE, &key).is_ok());
    assert!(matches!(
        LABELS.read_key(NodeId(9), &key),
        Err(RowError::Owner)
    ));
}

#[test]
fn invalid_key_or_value_is_no_row() {
    let (key, value) = (Key::new([1; 3]).unwrap(), Value::new([0xff; 9]).unwrap());

    assert!(matches!(ENDPOINTS.read_key(NODE, &key), Err(RowError::Key)));
    assert!(matches!(
        BLOCKS.read_key(NodeId::CLUSTER, &key),
        Err(RowError::Key)
    ));
    assert!(matches!(
        ENDPOINTS.read_record(&value),
        Err(RowError::Record(_))
    ));
}

#[test]
fn new_table_is_reserved_and_names_of_users_are_not() {
    const NEW: Table<EndpointId, bool> = Table::new("weft-7c1e94b2.services", TableScope::Networks);

    assert!(is_reserved(&NEW.name()));
    for name in ["services", "labels", "weft.services"] {
        assert!(!is_reserved(&TableName::new(name).unwrap()), "{name}");
    }
}

/// Returns name, key and value of a row, and checks that they are decoded to the same row.
fn line<K, V>(table: Table<K, V>, key: &K, record: &V) -> String
where
    K: TableKey + PartialEq + Debug,
    V: TableRecord + PartialEq + Debug,
{
    let entry = table.entry(key, record);
    assert_eq!(K::from_bytes(entry.key.as_bytes()).as_ref(), Some(key));
    assert_eq!(&table.read_record(&entry.value).unwrap(), record);
    format!("{} {:?} {:?}\n", entry.table, entry.key, entry.value)
}
