//! Tests of the endpoints to which a name leads a trace.

use std::collections::BTreeMap;

use super::{Directory, KnownContainer};
use crate::{
    model::{EndpointId, NetworkRecord, ReadinessRecord},
    services::names::tests::{APP, DB_NODE, NODE, container, host, name, service},
};

#[test]
fn trace_follows_the_container_and_not_the_host_with_its_name() {
    let mut directory = directory();

    for destination in ["db", "db.app", "10.0.0.1"] {
        assert_eq!(targets(&directory, destination), [EndpointId(1)]);
    }
    for destination in ["db@db", "10.0.0.200"] {
        assert_eq!(targets(&directory, destination), [host().id]);
    }
    directory.services.push(service());
    assert_eq!(targets(&directory, "db"), [EndpointId(1)]);
}

#[test]
fn trace_accepts_each_form_of_a_name_that_dns_answers() {
    let mut directory = directory();
    directory.services.push(service());

    for (destination, is_service) in [
        ("db.app.weft.internal", true),
        ("DB.Weft.Internal", true),
        ("db.", true),
        ("tasks.db", false),
        ("Tasks.db.app.weft.internal", false),
    ] {
        let plans = directory
            .plan("client.app.weft.internal.", destination, None)
            .unwrap();

        let [plan] = &plans.unwrap()[..] else {
            panic!("{destination} has several targets");
        };
        let probe = plan.outgoing.probe.as_ref().unwrap();
        assert_eq!(plan.target.record.id, EndpointId(1));
        assert_eq!(
            probe.name.as_deref(),
            Some(destination.trim_end_matches('.'))
        );
        assert_eq!(probe.service.is_some(), is_service);
    }
}

fn targets(directory: &Directory, destination: &str) -> Vec<EndpointId> {
    let plans = directory.plan("client", destination, None).unwrap();
    let plans = plans.unwrap();
    plans.iter().map(|plan| plan.target.record.id).collect()
}

fn directory() -> Directory {
    let known = |record, node, node_name| KnownContainer {
        record,
        node,
        node_name: name(node_name),
        aliases: Vec::new(),
        readiness: ReadinessRecord::default(),
    };
    Directory {
        node: NODE,
        networks: vec![NetworkRecord {
            id: APP,
            name: name("app"),
            driver: name("overlay"),
            options: BTreeMap::new(),
            subnets: Vec::new(),
        }],
        containers: vec![
            known(host(), DB_NODE, "db"),
            known(container(1, "db"), NODE, "a"),
            known(container(2, "client"), NODE, "a"),
        ],
        services: Vec::new(),
        down: Vec::new(),
    }
}
