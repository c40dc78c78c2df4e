//! Tests of the decisions for services. The properties over lossy gossip are in the simulator.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr},
    time::Duration,
};

use serde_json::json;

use super::{
    claims::{self, KEPT_FOR, ServiceClaim, ServiceOwner},
    discovery::{self, LabelledEndpoint},
    labels::{self, LabelStep},
    ports::{MappingRange, PortPolicy},
    *,
};
use crate::{
    model::{
        ContainerLabels, EndpointId, EndpointRecord, Mac, Name, NetworkId, NetworkRecord, NodeId,
        Port, PortMapping, Prefix, ReadinessRecord, ServiceRecord, ServiceSpec, TableEntry,
        UnixMillis,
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
fn only_a_change_of_udp_ports_moves_the_flows_of_a_service() {
    let mut balancer = balancer(0..2);
    balancer.take_change();
    let mut record = balancer.services()[&name("web")].clone();
    let all = BTreeSet::from([address(0), address(1), SERVICE]);
    let none = BTreeSet::new();

    // The first port closes all others.
    for (added, outdated) in [("80", &all), ("443", &none), ("53:5353/udp", &all)] {
        record.spec.ports.insert(added.parse().unwrap());
        balancer.handle_service(name("web"), Some(record.clone()));

        assert_eq!(balancer.take_change().outdated, *outdated, "{added}");
    }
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
fn range_of_ports_has_as_many_targets_and_a_limit() {
    let read = |text: &str| text.parse::<MappingRange>().ok();
    let joined = |text| MappingRange::join(read(text).unwrap())[0].to_string();

    assert_eq!(joined("7000-7002:80-82/UDP"), "7000-7002:80-82/udp");
    assert_eq!(joined("65534-65535"), "65534-65535:65534-65535/tcp");
    assert_eq!(joined("80"), "80:80/tcp");
    for text in ["2-1", "0-1", "1-2:80", "1-", "1-65535", "1-2/sctp"] {
        assert_eq!(read(text), None, "{text}");
    }
}

#[test]
fn label_for_addresses_must_name_one() {
    let read = |on| {
        labels::read(&texts(&[
            ("weft.service", "web"),
            ("weft.publish", "80"),
            ("weft.on", on),
        ]))
    };

    assert_eq!(
        read("192.0.2.1, 2001:db8::1")
            .unwrap()
            .unwrap()
            .spec
            .on
            .len(),
        2
    );
    assert!(read("").is_err() && read("eth0").is_err());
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
fn router_of_traefik_reaches_only_its_own_network() {
    let endpoint = |number: u16, network: &str, service: &str, target: &str| LabelledEndpoint {
        network: name(network),
        node: "n1".to_owned(),
        name: name("web"),
        address: address(number),
        is_ready: number != 0,
        labels: texts(&[
            (&format!("traefik.http.routers.r{number}.service"), target),
            (
                &format!("traefik.http.services.{service}.loadbalancer.server.port"),
                "80",
            ),
        ]),
    };
    let endpoints = [
        endpoint(0, "prod", "web", "web"),
        endpoint(1, "prod", "api", "web"),
        endpoint(2, "prod", "api", "API@http"),
        endpoint(3, "test", "Web", "api"),
        endpoint(4, "test", "web", "api@http"),
        endpoint(5, "test", "web", "web:prod"),
        endpoint(6, "test", "web", "api@internal"),
    ];

    let document = json!(discovery::traefik(&endpoints));

    let routers = document["http"]["routers"].as_object().unwrap().values();
    let targets: Vec<_> = routers.map(|router| &router["service"]).collect();
    let expected = [
        "web:prod",
        "api",
        "api:test",
        "api:test",
        "web:prod:test",
        "api@internal",
    ];
    assert_eq!(targets, expected);
    let services = document["http"]["services"].as_object().unwrap();
    assert!(services.keys().eq(["api", "web:test"]), "{services:?}");
}

#[test]
fn targets_of_prometheus_have_no_labels_of_traefik() {
    let endpoint = LabelledEndpoint {
        network: name("app"),
        node: "n1".to_owned(),
        name: name("web"),
        address: address(1),
        is_ready: true,
        labels: texts(&[
            ("prometheus.port", "80"),
            ("traefik.http.middlewares.a.basicauth.users", "secret"),
            ("Traefik.HTTP.middlewares.b.basicauth.users", "secret"),
        ]),
    };

    let document = json!(discovery::prometheus(&[endpoint])).to_string();

    assert!(
        document.contains("10.0.0.1:80") && !document.contains("secret"),
        "{document}"
    );
}

#[test]
fn backends_of_labels_are_of_one_project_unless_they_name_the_service() {
    let network = NetworkRecord {
        id: NetworkId(1),
        name: name("app"),
        driver: name("overlay"),
        options: texts(&[(labels::LABELS_OPTION, "weft.")]),
        subnets: Vec::new(),
    };
    let claim = |since: u64, project: Option<&str>, own: &[(&str, &str)]| {
        let mut all = texts(own);
        if let Some(project) = project {
            all.insert("com.docker.compose.project".into(), project.into());
            all.insert("com.docker.compose.service".into(), "web".into());
        }
        let chosen = labels::replicated(&network, &name("web"), &all);
        let stored =
            labels::changed(ContainerLabels::new(), chosen.clone(), UnixMillis(since)).unwrap();
        assert_eq!(
            labels::changed(stored.clone(), chosen, UnixMillis(99)),
            None
        );
        ServiceClaim::read(&stored).unwrap()
    };
    let same = ("weft.publish", "80");
    let other = ("weft.publish", "81");
    let named = ("weft.service", "WEB");
    let forged = ("weft.compose.project", "shop");
    let first = claim(5, Some("shop"), &[same]);

    for (second, is_backend) in [
        (claim(6, Some("shop"), &[same]), true),
        (claim(6, Some("shop"), &[other]), true),
        (claim(6, Some("admin"), &[same]), false),
        (claim(4, Some("admin"), &[other]), false),
        (claim(4, Some("admin"), &[named, other]), false),
        (claim(6, Some("admin"), &[named, same]), true),
        (claim(4, Some("admin"), &[named]), true),
        (claim(4, None, &[same]), true),
        (claim(4, None, &[other, forged]), false),
        (claim(4, Some("shop"), &[("weft.service", "db")]), false),
    ] {
        let both = [(1, &first), (2, &second)].into_iter();
        let expected = if is_backend { vec![1, 2] } else { vec![1] };
        assert_eq!(
            claims::backends("web", first.spec(), both),
            expected,
            "{second:?}"
        );
    }
}

#[test]
fn project_keeps_its_service_until_it_has_been_absent_for_the_limit() {
    let claim = |project: &str, since: &str| {
        let labels = texts(&[
            (labels::SERVICE, "web"),
            (labels::PUBLISH, "80"),
            (crate::keys::DEFAULT_NAME, ""),
            (crate::keys::PROJECT, project),
            (crate::keys::SINCE, since),
        ]);
        ServiceClaim::read(&labels).unwrap()
    };
    let (prod, mut staging, restarted) = (
        claim("prod", "1"),
        claim("staging", "2"),
        claim("prod", "3"),
    );
    let spec = prod.spec();
    let mut owner = ServiceOwner::default();
    owner.handle_claims(Some(spec), [&prod, &staging].into_iter(), Duration::ZERO);
    staging.set_owner(owner.label(&staging).map(str::to_owned));
    let mut owner = ServiceOwner::restore([&staging].into_iter());

    for (claims, now, backends, label) in [
        (vec![&staging], Duration::ZERO, vec![], Some("prod")),
        (vec![&staging, &restarted], KEPT_FOR, vec![1], Some("prod")),
        (vec![&staging], KEPT_FOR * 2, vec![], Some("prod")),
        (vec![&staging], KEPT_FOR * 3, vec![], None),
    ] {
        owner.handle_claims(Some(spec), claims.iter().copied(), now);
        assert_eq!(owner.label(&staging), label);
        assert_eq!(
            claims::backends("web", spec, claims.into_iter().enumerate()),
            backends
        );
    }
    assert!(staging.is_overruled(Some(spec)));
}

#[test]
fn labels_do_not_apply_in_another_network_or_to_a_one_off_container() {
    let network = NetworkRecord {
        id: NetworkId(1),
        name: name("app"),
        driver: name("overlay"),
        options: texts(&[]),
        subnets: Vec::new(),
    };

    for (label, applies) in [
        (("Weft.Network", "app "), true),
        (("Weft.Network", "front"), false),
        (("com.docker.compose.oneoff", "False"), true),
        (("com.docker.compose.oneoff", "True"), false),
    ] {
        let all = texts(&[("weft.service", "web"), label]);
        let chosen = labels::replicated(&network, &name("web"), &all);
        assert_eq!(!chosen.is_empty(), applies, "{label:?}");
    }
}

#[test]
fn endpoint_without_labels_is_routed_and_reported_but_has_no_slot() {
    let mut balancer = balancer(0..1);
    let mut record = balancer.services()[&name("web")].clone();
    record.spec.from_labels = true;

    balancer.handle_service(name("web"), Some(record));
    balancer.take_change();

    assert!(shares(&balancer).is_empty());
    assert!(
        balancer
            .entries()
            .contains(&BalancerEntry::Backend(address(0)))
    );
    assert_eq!(balancer.hidden(&name("web")).count(), 1);
}

#[test]
fn containers_with_different_routers_share_no_service_of_traefik() {
    let auth = ("traefik.http.routers.app.middlewares", "auth@file");
    let endpoints = [
        traefik_server(1, "app", &[]),
        traefik_server(2, "app", &[auth]),
        traefik_server(3, "app", &[]),
    ];

    let document = json!(discovery::traefik(&endpoints));

    assert_eq!(
        document,
        json!({"http": {
            "routers": {
                "app~1": {"middlewares": ["auth@file"], "rule": "Path(`/`)", "service": "app~1"},
                "app~2": {"rule": "Path(`/`)", "service": "app~2"},
            },
            "services": {
                "app~1": {"loadBalancer": {"servers": [{"url": "http://10.0.0.2:80"}]}},
                "app~2": {"loadBalancer": {"servers": [{"url": "http://10.0.0.1:80"}, {"url": "http://10.0.0.3:80"}]}},
            },
        }})
    );
}

#[test]
fn router_of_traefik_needs_a_label_to_choose_between_services() {
    let second = ("traefik.http.services.admin.loadbalancer.server.port", "90");
    let endpoint = traefik_server(1, "app", &[second]);

    assert!(discovery::check(&endpoint.labels).is_err());
    assert_eq!(json!(discovery::traefik(&[endpoint])), json!({}));
}

#[test]
fn label_of_traefik_for_tcp_is_reported_and_leaves_the_http_routers() {
    let endpoint = traefik_server(
        1,
        "app",
        &[("traefik.tcp.routers.ssh.rule", "HostSNI(`*`)")],
    );

    assert!(discovery::check(&endpoint.labels).is_err());
    assert_eq!(
        discovery::traefik(&[endpoint]),
        discovery::traefik(&[traefik_server(1, "app", &[])])
    );
}

#[test]
fn container_in_two_networks_is_a_server_of_traefik_in_one() {
    for (labels, url) in [
        (
            &[("traefik.docker.network", "edge")][..],
            "http://10.0.0.1:80",
        ),
        (&[], "http://10.0.0.2:80"),
    ] {
        let endpoints = [
            traefik_server(1, "edge", labels),
            traefik_server(2, "data", labels),
        ];

        assert_eq!(
            json!(discovery::traefik(&endpoints)),
            json!({"http": {
                "routers": {"app": {"rule": "Path(`/`)", "service": "app"}},
                "services": {"app": {"loadBalancer": {"servers": [{"url": url}]}}},
            }})
        );
    }
}

#[test]
fn own_socket_excludes_its_port_only_at_its_address() {
    let port: Port = "53/udp".parse().unwrap();
    let mut policy = PortPolicy::default();
    policy.reserve(port.protocol, (address(1), 53).into(), "dns");
    let own_use = |port, on: &[IpAddr]| policy.own_use(port, &on.iter().copied().collect(), &[]);

    assert_eq!(own_use(port, &[]), Some("dns"));
    assert_eq!(own_use(port, &[address(1), address(2)]), Some("dns"));
    assert_eq!(own_use(port, &[address(2)]), None);
    assert_eq!(own_use("53/tcp".parse().unwrap(), &[]), None);
}

#[test]
fn endpoint_of_a_host_is_recognised_only_with_its_node() {
    let ids = [1, 2].map(|network| hosts::endpoint(NodeId(7), NetworkId(network)));

    assert_eq!(BTreeSet::from(ids).len(), 2);
    assert!(ids.iter().all(|id| hosts::is_host(NodeId(7), *id)));
    assert!(!hosts::is_host(NodeId(8), ids[0]));
}

fn traefik_server(number: u16, network: &str, more: &[(&str, &str)]) -> LabelledEndpoint {
    let labels = [
        ("traefik.http.routers.app.rule", "Path(`/`)"),
        ("traefik.http.services.app.loadbalancer.server.port", "80"),
    ];
    LabelledEndpoint {
        network: name(network),
        node: "n1".to_owned(),
        name: name("web"),
        address: address(number),
        is_ready: true,
        labels: texts(&[&labels, more].concat()),
    }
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
