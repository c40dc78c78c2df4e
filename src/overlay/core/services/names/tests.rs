//! Tests of the index, and of its rule for hosts in services.

use super::*;
use crate::{
    model::{Mac, Name, Prefix, ServiceSpec},
    services::{Balancer, hosts},
    tables::ENDPOINTS,
};

pub(crate) const APP: NetworkId = NetworkId(1);
pub(crate) const NODE: NodeId = NodeId(1);
/// The node with the name `db`.
pub(crate) const DB_NODE: NodeId = NodeId(2);

#[test]
fn alias_is_found_in_either_order_of_arrival_and_without_regard_to_case() {
    let mut index = EndpointNameIndex::default();
    index.set_aliases(EndpointId(1), AliasKind::Short, &["Db"]);
    assert!(found(&index, "db").is_empty());

    index.put_record(Some(NODE), container(1, "pg-1"));
    index.put_record(Some(NODE), container(2, "pg-2"));
    index.set_aliases(EndpointId(2), AliasKind::Long, &["db"]);

    assert_eq!(found(&index, "DB"), [EndpointId(1), EndpointId(2)]);
}

#[test]
fn name_remains_when_an_equal_alias_is_removed() {
    let mut index = EndpointNameIndex::default();
    index.put_record(Some(NODE), container(1, "db"));
    index.set_aliases(EndpointId(1), AliasKind::Short, &["db"]);

    index.remove_aliases(EndpointId(1), AliasKind::Short);

    assert_eq!(found(&index, "db"), [EndpointId(1)]);
}

#[test]
fn index_is_empty_after_the_removal_of_all_entries() {
    let mut index = EndpointNameIndex::default();
    let id = EndpointId(1);
    let draining = ReadinessRecord {
        is_unhealthy: false,
        is_draining: true,
    };
    index.put_record(Some(NODE), container(1, "old"));
    index.set_aliases(id, AliasKind::Short, &["db"]);
    index.set_readiness(id, draining);
    index.put_record(Some(NODE), endpoint(id, "new", 9));

    index.remove_record(id);
    index.remove_aliases(id, AliasKind::Short);
    index.set_readiness(id, ReadinessRecord::default());

    assert!(index.endpoints.is_empty());
    assert!(index.by_name.is_empty());
    assert!(index.by_address.is_empty());
}

#[test]
fn host_has_its_name_only_while_no_container_has_it() {
    let mut index = EndpointNameIndex::default();
    index.put_record(Some(DB_NODE), host());
    assert_eq!(found(&index, "db"), [host().id]);

    index.put_record(Some(NODE), container(1, "db"));
    assert_eq!(found(&index, "db"), [EndpointId(1)]);

    index.remove_record(EndpointId(1));
    assert_eq!(found(&index, "db"), [host().id]);
}

#[test]
fn host_is_no_backend_of_a_service_with_its_name() {
    let mut balancer = Balancer::default();
    balancer.handle_service(name("db"), Some(service()));

    for (node, record) in [(DB_NODE, host()), (NODE, container(1, "db"))] {
        let entry = ENDPOINTS.entry(&record.id, &record);
        balancer.handle_entry(node, &entry.table, &entry.key, Some(&entry.value));
    }

    let db = name("db");
    let backends: Vec<_> = balancer.backends(&db).map(|backend| backend.node).collect();
    assert_eq!(backends, [NODE]);
    assert_eq!(balancer.host(DB_NODE), Some(&host()));
}

/// Returns the endpoints to which a name leads in a cluster without services.
fn found(index: &EndpointNameIndex, name: &str) -> Vec<EndpointId> {
    let mut named = index.with_name(name, ALL_NETWORKS, |_| true);
    remove_hidden_hosts(&mut named, false);
    named.iter().map(|endpoint| endpoint.record.id).collect()
}

pub(crate) fn service() -> ServiceRecord {
    ServiceRecord {
        network: APP,
        name: name("db"),
        addresses: vec![IpAddr::from([10, 0, 0, 100])],
        spec: ServiceSpec::default(),
    }
}

pub(crate) fn host() -> EndpointRecord {
    endpoint(hosts::endpoint(DB_NODE, APP), "db", 200)
}

pub(crate) fn container(number: u8, own_name: &str) -> EndpointRecord {
    endpoint(EndpointId(number.into()), own_name, number)
}

fn endpoint(id: EndpointId, own_name: &str, last_byte: u8) -> EndpointRecord {
    let address = IpAddr::from([10, 0, 0, last_byte]);
    EndpointRecord {
        id,
        network: APP,
        name: name(own_name),
        address: Some(Prefix(address.into())),
        second: None,
        mac: Mac::from_ip(address),
    }
}

pub(crate) fn name(text: &str) -> Name {
    Name::new(text).unwrap()
}
