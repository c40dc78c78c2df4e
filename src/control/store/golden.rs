//! The bytes of each record in the data file, as release 0.2.0 reads and writes them.
//!
//! A rollback needs them unchanged. Store new data in a new table or under a new name in `weft_meta`: earlier releases ignore both.

use std::{fmt::Write, net::IpAddr};

use redb::{ReadableTable, TableDefinition};

use super::{AddressIntent, NetworkIntent, NodeIdentity, Store, StoredEndpoint, StoredSandbox};
use crate::core::{
    model::{
        ClusterId, EndpointId, EndpointRecord, Family, Key, Label, Labels, Mac, Name, NetworkId,
        NodeId, Prefix, TableEntry, TableName, UnixMillis, Value,
    },
    wire::{
        codec,
        keyring::{CommittedKeyring, KeyId, Keyring},
    },
};

const NETWORK: NetworkId = NetworkId(3);

#[test]
fn records_are_stored_as_by_release_0_2_0() {
    let directory = tempfile::tempdir().unwrap();
    let store = Store::open(directory.path()).unwrap();

    write_node(&store);
    write_endpoints(&store);

    let rows = [
        rows::<&str, &[u8]>(&store, "weft_meta"),
        rows::<&[u8], &[u8]>(&store, "weft_entries"),
        rows::<u128, &[u8]>(&store, "weft_endpoints"),
        rows::<u128, &[u8]>(&store, "weft_sandboxes"),
        rows::<&str, u32>(&store, "weft_engine_networks"),
        rows::<&[u8], ()>(&store, "weft_held_addresses"),
        rows::<&[u8], ()>(&store, "weft_fixed_addresses"),
        rows::<&[u8], &[u8]>(&store, "weft_former_addresses"),
        rows::<u128, &[u8]>(&store, "weft_intended_endpoints"),
        rows::<(u8, u32), &[u8]>(&store, "weft_intended_networks"),
        rows::<(u128, u8), &[u8]>(&store, "weft_intended_addresses"),
    ];
    assert_eq!(rows.concat(), include_str!("golden.txt"));
}

fn write_node(store: &Store) {
    let identity = NodeIdentity {
        node: NodeId(7),
        name: Name::new("n7").unwrap(),
        cluster: ClusterId(9),
        credentials: vec![1, 2, 3],
        ring: CommittedKeyring {
            version: 4,
            keys: Keyring::new(KeyId(1), codec::decode(&[0xaa; 32]).unwrap()),
        },
    };
    let labels = Labels::new([Label::new("zone", "a").unwrap()]).unwrap();
    store.start(1_000_000).unwrap();
    store.set_identity(&identity).unwrap();
    store.set_members(b"members").unwrap();
    store.set_labels(&labels).unwrap();
    store.set_left(ClusterId(8)).unwrap();
    store.put_entry(NETWORK, &entry()).unwrap();
    store.put_engine_network("docker", NETWORK).unwrap();
    let driver = Name::new("lan").unwrap();
    for intent in [
        NetworkIntent::SetUp,
        NetworkIntent::Allocate,
        NetworkIntent::Encrypt,
    ] {
        store
            .put_network_intent((intent, NETWORK), &driver)
            .unwrap();
    }
}

fn write_endpoints(store: &Store) {
    let address = IpAddr::from([10, 0, 0, 2]);
    let endpoint = StoredEndpoint {
        record: record(1),
        joined: true,
        entries: vec![entry()],
    };
    let sandbox = StoredSandbox {
        host_boot: "boot".to_owned(),
        path: "/run/netns/web".to_owned(),
    };
    let intent = AddressIntent {
        network: NETWORK,
        endpoint: EndpointId(2),
        family: Family::V4,
        pool: "pool".to_owned(),
        wanted: Some(address),
        mac: Some(endpoint.record.mac),
        given: Some(address),
    };
    store.put_endpoint(&endpoint).unwrap();
    store.put_sandbox(EndpointId(1), &sandbox).unwrap();
    store.put_endpoint_intent(&record(2)).unwrap();
    store.put_address_intent(&intent).unwrap();
    store
        .retire_endpoint(&record(3), UnixMillis(2_000_000))
        .unwrap();
    store.put_engine_address(NETWORK, address, true).unwrap();
}

fn record(id: u128) -> EndpointRecord {
    EndpointRecord {
        id: EndpointId(id),
        network: NETWORK,
        name: Name::new("web").unwrap(),
        address: Some(Prefix("10.0.0.2/24".parse().unwrap())),
        second: Some(Prefix("fd00::2/64".parse().unwrap())),
        mac: Mac([2, 0, 0, 0, 0, 1]),
    }
}

fn entry() -> TableEntry {
    TableEntry {
        table: TableName::new("notes").unwrap(),
        key: Key::new(b"key".as_slice()).unwrap(),
        value: Value::new(b"value".as_slice()).unwrap(),
    }
}

/// Returns a line for each row of a table: its name, and key and value in hexadecimal digits.
fn rows<K: redb::Key + 'static, V: redb::Value + 'static>(store: &Store, name: &str) -> String {
    let read = store.read(|transaction| {
        let mut lines = String::new();
        for row in transaction
            .open_table(TableDefinition::<K, V>::new(name))?
            .iter()?
        {
            let (key, value) = row?;
            let key = hex(K::as_bytes(&key.value()).as_ref());
            let value = hex(V::as_bytes(&value.value()).as_ref());
            lines += &format!("{name} {key}={value}\n");
        }
        Ok(lines)
    });
    read.unwrap()
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut text, byte| {
        write!(text, "{byte:02x}").unwrap();
        text
    })
}
