//! Entries of other nodes in Weft's own tables: their records, the labels in them, and the policy that follows from them.
#![no_main]

use arbitrary::Arbitrary;
use libfuzzer_sys::fuzz_target;
use weft::core::{
    keys::KEYS,
    model::{
        ContainerLabels, DnsName, EndpointId, EndpointRecord, Mac, Name, NetworkId, NodeId, Prefix,
        Value,
    },
    policy::{AllowList, PolicyElements},
    services::{claims::ServiceClaim, discovery},
    tables::{
        COMPOSE_SERVICES, CONTAINER_LABELS, DNS_NAMES, ENDPOINTS, HOST_ADDRESSES, HOSTS, NAMES,
        PATHS, POLICY, PUBLIC_ADDRESSES, READINESS, SERVICES,
    },
    wire::codec,
};

/// The tables whose key is an endpoint.
const OF_ENDPOINTS: [&str; 8] = [
    ENDPOINTS.as_str(),
    POLICY.as_str(),
    NAMES.as_str(),
    DNS_NAMES.as_str(),
    READINESS.as_str(),
    CONTAINER_LABELS.as_str(),
    HOSTS.as_str(),
    COMPOSE_SERVICES.as_str(),
];
/// Number of endpoints, and of their addresses.
const ENDPOINT_COUNT: u8 = 4;

#[derive(Arbitrary, Debug)]
enum Content<'a> {
    Endpoint {
        address: u8,
    },
    Policy {
        allow: &'a str,
        alias: &'a str,
        is_pending: bool,
    },
    /// Each key is one of Weft's, followed by a text, or only that text.
    Labels(Vec<(u8, &'a str, &'a str)>),
    /// `None` removes the entry.
    Bytes {
        table: u8,
        value: Option<&'a [u8]>,
    },
}

fuzz_target!(|entries: Vec<(bool, u8, Content<'_>)>| {
    let mut elements = PolicyElements::new(NodeId(1), AllowList::default());
    let mut kernel = elements.take_change().added;
    for (is_own, endpoint, content) in entries {
        let id = EndpointId((endpoint % ENDPOINT_COUNT).into());
        let (table, value) = content.encode(id);
        let value = value.and_then(|bytes| Value::new(bytes).ok());
        value.iter().for_each(read_as_each_record);

        let owner = NodeId(if is_own { 1 } else { 2 });
        let table = table.parse().expect("a name of a table");
        elements.handle_entry(owner, &table, &ENDPOINTS.key(&id), value.as_ref());
        let change = elements.take_change();
        assert!(change.removed.iter().all(|old| kernel.remove(old)));
        assert!(change.added.iter().all(|new| kernel.insert(*new)));
    }
    assert_eq!(kernel, elements.elements());
});

impl Content<'_> {
    fn encode(self, id: EndpointId) -> (&'static str, Option<Vec<u8>>) {
        match self {
            Self::Endpoint { address } => {
                let address = format!("10.0.0.{}/24", address % ENDPOINT_COUNT);
                let record = EndpointRecord {
                    id,
                    network: NetworkId(1),
                    name: Name::new(&format!("c{}", id.0)).expect("a name"),
                    address: address.parse().ok().map(Prefix),
                    second: None,
                    mac: Mac([2; 6]),
                };
                (ENDPOINTS.as_str(), Some(codec::encode(&record)))
            }
            Self::Policy {
                allow,
                alias,
                is_pending,
            } => {
                let record = (allow, DnsName::new(alias).ok(), is_pending);
                (POLICY.as_str(), Some(codec::encode(&record)))
            }
            Self::Labels(labels) => {
                let labels = labels.into_iter().map(|(known, rest, value)| {
                    let known = KEYS.get(usize::from(known)).map_or("", |key| key.name);
                    (format!("{known}{rest}"), value.to_owned())
                });
                let labels: ContainerLabels = labels.collect();
                (CONTAINER_LABELS.as_str(), Some(codec::encode(&labels)))
            }
            Self::Bytes { table, value } => {
                let table = OF_ENDPOINTS[usize::from(table) % OF_ENDPOINTS.len()];
                (table, value.map(Vec::from))
            }
        }
    }
}

/// Decodes the records that the policy does not read.
fn read_as_each_record(value: &Value) {
    drop(SERVICES.read_record(value));
    drop(HOST_ADDRESSES.read_record(value));
    drop(PATHS.read_record(value));
    drop(PUBLIC_ADDRESSES.read_record(value));
    if let Ok(labels) = CONTAINER_LABELS.read_record(value) {
        drop(ServiceClaim::read(&labels));
        drop(discovery::check(&labels));
    }
}
