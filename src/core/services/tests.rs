//! Tests of the decisions for services. The properties over lossy gossip are in the simulator.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr},
};

use serde_json::json;

use super::{
    discovery::{self, LabelledEndpoint},
    labels::{self, LabelStep},
    *,
};
use crate::{
    model::{
        ContainerLabels, EndpointId, EndpointRecord, Mac, Name, NetworkId, NetworkRecord, NodeId,
        Port, PortMapping, Prefix, ReadinessRecord, ServiceRecord, ServiceSpec, TableEntry,
    },
    tables::{ENDPOINTS, READINESS},
};

const SERVICE: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 255, 1));

#[test]
fn each_of_a_thousand_backends_has_slots() {
    let mut balancer = balancer(0..1_000);

    balancer.take_change();

    assert_eq!(shares(&balancer).len(), 1_000);
}

#[test]
fn drained_backend_loses_its_slots_and_flows_but_keeps_its_connections() {
    let mut balancer = balancer(0..3);
    balancer.take_change();
    let share = shares(&balancer)[&address(1)];
    let draining = ReadinessRecord {
        is_draining: true,
        ..ReadinessRecord::default()
    };

    put(&mut balancer, &READINESS.entry(&EndpointId(1), &draining));
    let change = balancer.take_change();

    assert_eq!((change.removed.len(), change.added.len()), (share, share));
    assert_eq!(change.outdated, [address(1)].into());
    assert!(!shares(&balancer).contains_key(&address(1)));
    let backend = BalancerEntry::Backend(address(1));
    assert!(balancer.entries().contains(&backend));
}

#[test]
fn ports_are_parsed_in_the_usual_forms_and_checked() {
    let mapping = |text: &str| text.parse::<PortMapping>().map(|it| it.to_string()).ok();

    assert_eq!(mapping("80").as_deref(), Some("80:80/tcp"));
    assert_eq!(mapping("53:5353/UDP").as_deref(), Some("53:5353/udp"));
    for text in [
        "", "0", "65536", "80:0", "80:80:80", "80/sctp", "1-9", "udp/53",
    ] {
        assert_eq!(mapping(text), None, "{text}");
    }
    assert_eq!("udp/53".parse::<Port>(), "53/udp".parse());
    for (key, value) in [("weft.publish", "80:1,80:2"), ("weft.sticky", "yes")] {
        let labels = texts(&[("weft.service", "web"), (key, value)]);
        assert!(labels::service(&labels).is_err(), "{value}");
    }
}

#[test]
fn only_labels_with_chosen_prefixes_are_replicated() {
    let network = NetworkRecord {
        id: NetworkId(1),
        name: name("app"),
        driver: name("overlay"),
        options: texts(&[(labels::LABELS_OPTION, "prometheus.")]),
        subnets: Vec::new(),
    };
    let mut all = texts(&[
        ("Weft.Publish", " 80\r\n"),
        ("prometheus.port", "9100"),
        ("com.docker.compose.service", "web"),
        ("password", "secret"),
    ]);

    let chosen = labels::replicated(&network, &name("web-1"), &all);
    all.insert("prometheus.job".into(), "x".repeat(5_000));
    let oversized = labels::replicated(&network, &name("web-1"), &all);

    let expected = [
        ("weft.publish", "80"),
        ("weft.service", "web"),
        ("prometheus.port", "9100"),
    ];
    assert_eq!(chosen, texts(&expected));
    assert!(labels::service(&oversized).is_err());
}

#[test]
fn service_keeps_its_ports_until_no_container_has_them() {
    let spec = |publish: &str| {
        let labels = texts(&[("weft.service", "web"), ("weft.publish", publish)]);
        labels::service(&labels).unwrap().unwrap().1
    };
    let (old, new, plain) = (spec("80"), spec("81"), spec(""));
    let containers = |own: &ServiceSpec, other: &ServiceSpec| {
        BTreeMap::from([(1, (true, own.clone())), (2, (false, other.clone()))])
    };

    for (existing, own, other, expected) in [
        (None, &new, &old, LabelStep::Put(&new)),
        (Some(&old), &new, &old, LabelStep::Conflict),
        (Some(&old), &new, &new, LabelStep::Put(&new)),
        (Some(&old), &plain, &old, LabelStep::Keep),
        (Some(&old), &plain, &plain, LabelStep::Put(&plain)),
        (Some(&plain), &new, &plain, LabelStep::Put(&new)),
    ] {
        assert_eq!(labels::decide(existing, &containers(own, other)), expected);
    }
    let none = BTreeMap::<u8, _>::new();
    assert_eq!(labels::decide(Some(&old), &none), LabelStep::Remove);
}

#[test]
fn container_with_an_unknown_label_does_not_affect_the_document_of_traefik() {
    let endpoint = |number: u16, key: &str| LabelledEndpoint {
        network: name("app"),
        node: "n1".to_owned(),
        name: name("web"),
        address: address(number),
        is_ready: true,
        labels: texts(&[
            (key, "\"{{ env `HOME` }}\n"),
            ("traefik.http.services.web.loadbalancer.server.port", "80"),
        ]),
    };
    let good = endpoint(1, "traefik.http.routers.web.rule");
    let bad = endpoint(2, "traefik.http.routers.web.colour");

    assert!(discovery::check(&bad.labels).is_err());
    assert_eq!(
        json!(discovery::traefik(&[good, bad])),
        json!({"http": {
            "routers": {"web": {"rule": "\"{{ env `HOME` }}\n", "service": "web"}},
            "services": {"web": {"loadBalancer": {"servers": [{"url": "http://10.0.0.1:80"}]}}},
        }})
    );
}

#[test]
fn endpoint_of_a_host_is_recognised_only_with_its_node() {
    let ids = [1, 2].map(|network| hosts::endpoint(NodeId(7), NetworkId(network)));

    assert_eq!(BTreeSet::from(ids).len(), 2);
    assert!(ids.iter().all(|id| hosts::is_host(NodeId(7), *id)));
    assert!(!hosts::is_host(NodeId(8), ids[0]));
}

fn balancer(backends: std::ops::Range<u16>) -> Balancer {
    let mut balancer = Balancer::default();
    let record = ServiceRecord {
        network: NetworkId(1),
        name: name("web"),
        addresses: vec![SERVICE],
        spec: ServiceSpec::default(),
    };
    balancer.handle_service(name("web"), Some(record));
    for number in backends {
        let record = EndpointRecord {
            id: EndpointId(number.into()),
            network: NetworkId(1),
            name: name("Web"),
            address: Some(Prefix(address(number).into())),
            second: None,
            mac: Mac::from_ip(address(number)),
        };
        put(&mut balancer, &ENDPOINTS.entry(&record.id, &record));
    }
    balancer
}

fn put(balancer: &mut Balancer, entry: &TableEntry) {
    balancer.handle_entry(NodeId(1), &entry.table, &entry.key, Some(&entry.value));
}

/// Returns the number of slots of each backend.
fn shares(balancer: &Balancer) -> BTreeMap<IpAddr, usize> {
    let mut shares = BTreeMap::new();
    for entry in balancer.entries() {
        if let BalancerEntry::Slot { backend, .. } = entry {
            *shares.entry(backend).or_default() += 1;
        }
    }
    shares
}

fn address(number: u16) -> IpAddr {
    let [high, low] = number.to_be_bytes();
    Ipv4Addr::new(10, 0, high, low).into()
}

fn name(text: &str) -> Name {
    Name::new(text).unwrap()
}

fn texts(pairs: &[(&str, &str)]) -> ContainerLabels {
    let pairs = pairs.iter();
    pairs
        .map(|(key, value)| (key.to_string(), value.to_string()))
        .collect()
}
