//! The label, the elements against a model of the kernel, and the log of denials.

use std::{collections::BTreeSet, net::IpAddr};

use rand::{RngExt, SeedableRng, rngs::StdRng};

use super::*;
use crate::{
    model::{
        ComposeService, ContainerLabels, DnsName, EndpointId, EndpointRecord, Mac, Name,
        NamesRecord, NetworkId, NetworkRecord, NodeId, PolicyRecord, Port, Prefix, TableEntry,
        UnixMillis,
    },
    tables::{COMPOSE_SERVICES, ENDPOINTS, NAMES, POLICY},
};

const OWN: NodeId = NodeId(1);

#[test]
fn label_is_read_in_any_letter_case_and_with_any_separator() {
    let clean: AllowList = "backup, web:53/udp, web:5432, any:80-81".parse().unwrap();

    let other = "WEB:5432/TCP\r\n backup,,Web:53/UDP\tANY:80-81,".parse();

    assert_eq!(other, Ok(clean.clone()));
    assert_eq!(clean.to_string().parse(), Ok(clean));
}

#[test]
fn invalid_label_names_its_cause() {
    for (text, cause) in [
        ("web:", "is not a port"),
        ("web: 80", "is not a port"),
        ("web:0", "is not a port"),
        ("web:81-80", "is not a port"),
        ("web:80/sctp", "is not a port"),
        ("web:80:81", "is not a port"),
        ("web:80,443", "has no source"),
        ("*", "is not a source"),
        ("\u{feff}web", "is not a source"),
        ("10.0.0.7", "is not a source"),
        ("10.0.0.0/24", "is not a source"),
        ("fd00::7", "is not a source"),
        ("web:1-2000", "more than"),
        (&"a,".repeat(3_000), "more than"),
    ] {
        let error = text.parse::<AllowList>().unwrap_err().to_string();
        assert!(error.contains(cause), "{text}: {error}");
    }
}

#[test]
fn oversized_label_is_not_cut_to_a_valid_one() {
    let labels = ContainerLabels::from([("Weft.Allow".to_owned(), "web,".repeat(100_000))]);

    let record = record_of_labels(&NetworkPolicy::default(), &labels).unwrap();

    assert_eq!(record.allow.parse::<AllowList>(), Err(AllowError::TooLarge));
}

#[test]
fn invalid_options_of_an_older_node_close_the_network() {
    let record = network(&[(MODE_OPTION, "enforced"), (ALLOW, "any, web:0")]);

    let policy = NetworkPolicy::of(&record);

    assert!(policy.is_enforced() && policy.allow == AllowList::default());
    assert!(check_options(&record.driver, &record.options).is_err());
}

#[test]
fn changes_of_the_elements_permit_what_the_labels_permit() {
    let names = ["web", "db", "host"];
    let items = [
        "web",
        "db:80",
        "web:80-81",
        "c1:80/udp",
        "any:81",
        "host",
        "x:0",
    ];
    let ports = ["80", "81", "80/udp"].map(|port| port.parse::<Port>().unwrap());
    for seed in 0..50 {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut lab = PolicyLab::new(items[rng.random_range(0..4)]);
        for _ in 0..40 {
            let number = rng.random_range(1..6);
            let aliases = names.into_iter().filter(|_| rng.random_bool(0.4));
            let aliases: Vec<_> = aliases.collect();
            let label = items.into_iter().filter(|_| rng.random_bool(0.25));
            let label = label.collect::<Vec<_>>().join(",");
            let entry = &entries(number, &aliases, &label)[rng.random_range(0..3)];
            lab.handle(number, entry, rng.random_bool(0.8));
            if rng.random_bool(0.5) {
                continue;
            }

            lab.apply();

            assert_eq!(lab.kernel, lab.elements.elements(), "seed {seed}");
            let ids: Vec<_> = lab
                .snapshot
                .endpoints
                .all()
                .map(|end| end.record.id)
                .collect();
            for (client, server) in ids
                .iter()
                .flat_map(|one| ids.iter().map(move |id| (*one, *id)))
            {
                for port in ports {
                    let expected = lab.snapshot.permits(client, server, Some(port));
                    assert_eq!(lab.passes(client, server, port), expected, "seed {seed}");
                }
            }
        }
    }
}

#[test]
fn new_replica_costs_the_same_among_many() {
    let mut lab = PolicyLab::new("");
    for number in 1..200 {
        lab.start(number, &["web"], "proxy:80, web:7946");
    }

    for entry in entries(200, &["web"], "web:7946, proxy:80") {
        lab.handle(200, &entry, true);
    }
    let change = lab.elements.take_change();

    assert_eq!((change.added.len(), change.removed.len()), (2, 0));
}

#[test]
fn limit_leaves_out_only_permissions_until_they_fit_again() {
    let mut lab = PolicyLab::new("");
    let labels = ["web:1-1000", "web:1001-2000", "web:2001-3000"];
    for (number, label) in (1..).zip(labels) {
        lab.start(number, &[], label);
    }
    let (server, last) = (EndpointId(3), EndpointId(175));
    let port = "3000".parse().unwrap();

    for number in 4..=175 {
        lab.start(number, &["web"], "");
    }

    let is_grant = |element: &&PolicyElement| matches!(element, PolicyElement::Grant { .. });
    assert!(lab.elements.has_overflowed());
    assert!(lab.kernel.iter().filter(is_grant).count() <= ELEMENTS_MAX);
    assert!(lab.elements.at(address(175)).is_some() && !lab.passes(last, server, port));

    for entry in entries(1, &[], labels[0]) {
        lab.handle(1, &entry, false);
    }
    lab.elements.rebuild(AllowList::default());
    lab.kernel = lab.elements.elements();

    assert!(!lab.elements.has_overflowed() && lab.passes(last, server, port));
}

#[test]
fn containers_of_an_older_node_have_no_permission() {
    let mut lab = PolicyLab::new("");
    lab.start(1, &[], "web");
    lab.start(2, &["web"], "");
    let port = "80".parse().unwrap();
    assert!(lab.passes(EndpointId(2), EndpointId(1), port));

    lab.elements.set_outdated(node_of(2), true);
    lab.apply();

    assert!(!lab.passes(EndpointId(2), EndpointId(1), port));
}

#[test]
fn denial_keeps_its_names_after_the_client_and_ends_with_the_permission() {
    let record = network(&[(MODE_OPTION, "audit")]);
    let mut lab = PolicyLab::new("");
    let mut log = DenialLog::new(UnixMillis(0));
    let mut name_flows = |lab: &PolicyLab, flows| {
        log.handle_flows(flows, UnixMillis(1));
        let departures = lab.elements.departures();
        log.name_flows(
            &NetworkPolicy::of(&record),
            &lab.elements,
            &departures,
            UnixMillis(1),
        );
        lab.snapshot
            .merge_denials(&record, vec![log.report(&record)])
    };
    lab.start(2, &["db"], "backup");
    let flow = DeniedFlow {
        stray_sender: None,
        client: address(1),
        server: address(2),
        protocol: 6,
        port: 5_432,
    };

    let unknown_client = name_flows(&lab, vec![(flow, 3)]);
    lab.start(1, &["0123456789ab", "job"], "");
    lab.handle(1, &entries(1, &[], "")[0], false);
    let ended_client = name_flows(&lab, Vec::new());
    lab.start(2, &["db"], &ended_client.labels["c2"]);
    let permitted = name_flows(&lab, Vec::new());

    assert_eq!(unknown_client.denials, []);
    assert_eq!(ended_client.labels["c2"], "backup, job:5432");
    assert_eq!(ended_client.denials[0].packets, 3);
    assert_eq!(permitted.denials, []);
}

#[test]
fn clients_of_two_projects_have_their_own_rows_and_sources() {
    for names in [["blog-app-1", "cloud-app-1"], ["first", "second"]] {
        let mut lab = PolicyLab::with_database();
        lab.start_service(2, names[0], &["app", "blog"], "");
        lab.start_service(3, names[1], &["app", "cloud"], "");

        let log = lab.record(&[(2, 80), (3, 80)]);

        assert_eq!(lab.proposals(&log), ["blog:80", "cloud:80"]);
    }
}

#[test]
fn proposal_excludes_a_namesake_that_starts_later() {
    let mut lab = PolicyLab::with_database();
    lab.start_service(2, "shop-web-1", &["web", "0123456789ab"], "");
    let log = lab.record(&[(2, 80)]);
    assert_eq!(lab.proposals(&log), ["web:80"]);

    lab.start_service(3, "blog-web-1", &["web"], "");
    let alone = lab.proposals(&log);
    let (_, traced) = lab
        .snapshot
        .explain(EndpointId(2), EndpointId(1), None)
        .unwrap();
    lab.start_service(4, "shop-web-2", &["web"], "");

    assert_eq!(alone, ["shop-web-1:80"]);
    assert!(traced.contains("add shop-web-1 to"), "{traced}");
    assert_eq!(lab.proposals(&log), ["none"]);
}

#[test]
fn replicas_and_jobs_have_one_row_each() {
    let mut lab = PolicyLab::with_database();
    for number in 2..4 {
        lab.start_service(number, &format!("shop_web_{number}"), &["web"], "");
        lab.start_service(
            number + 2,
            &format!("shop_web_run_{number:a>12}"),
            &["web"],
            "",
        );
    }
    let log = lab.record(&Vec::from_iter((2..6).map(|client| (client, 80))));
    assert_eq!(lab.proposals(&log), ["web:80", "web:80"]);

    lab.start_service(8, "blog_web_1", &["web"], "");

    assert_eq!(lab.proposals(&log), ["none", "none"]);
}

#[test]
fn names_of_containers_do_not_split_a_service() {
    let mut lab = PolicyLab::with_database();
    lab.start_service(2, "shop-main", &["api"], "");
    lab.start_service(3, "shop-run-migration", &["api"], "");

    let log = lab.record(&[(2, 80), (3, 80)]);

    assert_eq!(lab.proposals(&log), ["api:80", "api:80"]);
}

#[test]
fn shared_alias_is_proposed_only_for_containers_with_random_names() {
    for (names, expected, also_shown) in [
        (["billing", "blog"], "billing:80", None),
        (["happy_curie", "sad_bohr"], "backend:80", Some("sad_bohr")),
        (["my_shop", "my_blog"], "backend:80", Some("my_blog")),
    ] {
        let mut lab = PolicyLab::with_database();
        for (number, name) in (2..).zip(names) {
            lab.start(number, &["backend"], "");
            let mut record = ENDPOINTS
                .read_record(&entries(number, &[], "")[0].value)
                .unwrap();
            record.name = Name::new(name).unwrap();
            lab.handle(number, &ENDPOINTS.entry(&record.id, &record), true);
        }
        lab.apply();

        let log = lab.record(&[(2, 80)]);

        assert_eq!(lab.proposals(&log), [expected]);
        let others = &lab.merge(&log).denials[0].other_clients;
        assert_eq!(others.first().map(Name::as_str), also_shown);
    }
}

#[test]
fn label_has_only_the_listed_ports() {
    let mut lab = PolicyLab::with_database();
    lab.start(2, &["web"], "");

    let [many, too_many] = [20, 2_000].map(|last| {
        let log = lab.record(&Vec::from_iter((0..=last).map(|port| (2, port))));
        lab.merge(&log).labels
    });

    let expected = Vec::from_iter((1..=20).map(|port| format!("web:{port}")));
    assert_eq!(many["shop-db-1"], expected.join(", "));
    assert!(too_many.is_empty());
}

#[test]
fn server_of_another_project_is_no_successor() {
    let mut lab = PolicyLab::with_database();
    lab.start(2, &["web"], "");
    let log = lab.record(&[(2, 80)]);

    lab.start_service(1, "blog-db-1", &["db"], "any");
    let with_namesake = lab.merge(&log);
    lab.start_service(3, "shop-db-2", &["db"], "web:80");

    assert_eq!(with_namesake.labels["shop-db-1"], "web:80");
    assert_eq!(lab.merge(&log).denials, []);
}

#[test]
fn log_of_release_0_4_0_gets_an_exclusive_source() {
    let mut lab = PolicyLab::with_database();
    lab.start_service(2, "shop-web-1", &["web"], "");
    let mut stored = serde_json::json!(lab.record(&[(2, 80)]).report(&network(&[])));
    let row = stored["denials"][0].as_object_mut().unwrap();
    row.remove("client_service").unwrap();
    row.remove("server_service").unwrap();
    lab.start_service(2, "blog-web-1", &["web"], "");

    let log = DenialLog::restore(serde_json::from_value(stored).unwrap());

    assert_eq!(lab.proposals(&log), ["shop-web-1:80"]);
}

#[test]
fn counters_outlast_the_evicted_flows() {
    let mut lab = PolicyLab::with_database();
    lab.start(2, &["web"], "");
    let mut log = lab.record(&[(2, 80), (2, 81)]);

    log.name_flows(
        &lab.snapshot.policy,
        &lab.elements,
        &BTreeSet::new(),
        UnixMillis(u64::MAX),
    );

    assert_eq!(lab.merge(&log).denials, []);
    assert_eq!((log.counts().flows, log.counts().packets), (2, 4));
}

/// The elements of one node, and the sets of its kernel.
struct PolicyLab {
    elements: PolicyElements,
    snapshot: PolicySnapshot,
    kernel: BTreeSet<PolicyElement>,
}

impl PolicyLab {
    fn new(of_network: &str) -> Self {
        let policy = NetworkPolicy::of(&network(&[(MODE_OPTION, "enforce"), (ALLOW, of_network)]));
        Self {
            elements: PolicyElements::new(OWN, policy.allow.clone()),
            snapshot: PolicySnapshot {
                policy,
                ..PolicySnapshot::default()
            },
            kernel: BTreeSet::new(),
        }
    }

    fn start(&mut self, number: u8, aliases: &[&str], label: &str) {
        for entry in entries(number, aliases, label) {
            self.handle(number, &entry, true);
        }
        self.apply();
    }

    fn with_database() -> Self {
        let mut lab = Self::new("");
        lab.start_service(1, "shop-db-1", &["db"], "");
        lab
    }

    /// Starts a container of Compose. The first word of its name is its project, and the first alias its service.
    fn start_service(&mut self, number: u8, name: &str, aliases: &[&str], label: &str) {
        let [endpoint, names, _] = entries(number, aliases, label);
        let mut record = ENDPOINTS.read_record(&endpoint.value).unwrap();
        record.name = Name::new(name).unwrap();
        let mut policy = PolicyRecord::default();
        policy.allow = label.to_owned();
        policy.alias = DnsName::new(aliases[0]).ok();
        policy.is_pending = false;
        let service = ComposeService {
            name: format!("{}/{}", name.split(['-', '_']).next().unwrap(), aliases[0]),
            is_job: name.contains("run"),
        };
        for entry in [
            ENDPOINTS.entry(&record.id, &record),
            names,
            POLICY.entry(&record.id, &policy),
            COMPOSE_SERVICES.entry(&record.id, &service),
        ] {
            self.handle(number, &entry, true);
        }
        self.apply();
    }

    /// Records two packets from each client to a port of container 1.
    fn record(&self, flows: &[(u8, u16)]) -> DenialLog {
        let flows = flows.iter().map(|&(client, port)| DeniedFlow {
            stray_sender: None,
            client: address(client),
            server: address(1),
            protocol: 6,
            port,
        });
        let now = UnixMillis(1);
        let mut log = DenialLog::new(now);
        log.handle_flows(flows.map(|flow| (flow, 2)).collect(), now);
        log.name_flows(&self.snapshot.policy, &self.elements, &BTreeSet::new(), now);
        log
    }

    fn merge(&self, log: &DenialLog) -> NetworkDenials {
        let record = network(&[]);
        self.snapshot
            .merge_denials(&record, vec![log.report(&record)])
    }

    fn proposals(&self, log: &DenialLog) -> Vec<String> {
        let rows = self.merge(log).denials.into_iter();
        rows.map(|row| row.allow.map_or("none".to_owned(), |item| item.to_string()))
            .collect()
    }

    fn handle(&mut self, number: u8, entry: &TableEntry, exists: bool) {
        let TableEntry { table, key, value } = entry;
        let value = exists.then_some(value);
        self.elements
            .handle_entry(node_of(number), table, key, value);
        (self.snapshot.endpoints).handle_entry(node_of(number), table, key, value);
    }

    fn apply(&mut self) {
        let change = self.elements.take_change();
        assert!(change.removed.iter().all(|old| self.kernel.remove(old)));
        assert!(change.added.iter().all(|new| self.kernel.insert(*new)));
    }

    /// Looks up a connection as the rules do.
    fn passes(&self, client: EndpointId, server: EndpointId, port: Port) -> bool {
        let [client, server] = [client, server].map(|id| address(id.0 as u8));
        let has_class = |class| {
            class == PolicyClass::NETWORK
                || self.kernel.contains(&PolicyElement::Class(server, class))
        };
        self.kernel.iter().any(|element| {
            matches!(*element, PolicyElement::Grant { client: from, class, port: to }
                if has_class(class) && from.is_none_or(|from| from == client) && to.is_none_or(|to| to == port))
        })
    }
}

fn node_of(number: u8) -> NodeId {
    NodeId(2 - u64::from(number % 2))
}

fn address(number: u8) -> IpAddr {
    [10, 0, 0, number].into()
}

/// Returns the record, the aliases and the label of the container `cNUMBER`.
fn entries(number: u8, aliases: &[&str], label: &str) -> [TableEntry; 3] {
    let id = EndpointId(number.into());
    let record = EndpointRecord {
        id,
        network: NetworkId(1),
        name: Name::new(&format!("c{number}")).unwrap(),
        address: Some(Prefix(address(number).into())),
        second: None,
        mac: Mac::from_ip(address(number)),
    };
    let names = aliases
        .iter()
        .map(|name| Name::new(name).unwrap())
        .collect();
    let mut policy = PolicyRecord::default();
    policy.allow = label.to_owned();
    [
        ENDPOINTS.entry(&id, &record),
        NAMES.entry(&id, &NamesRecord { names }),
        POLICY.entry(&id, &policy),
    ]
}

fn network(options: &[(&str, &str)]) -> NetworkRecord {
    let options = options.iter();
    NetworkRecord {
        id: NetworkId(1),
        name: Name::new("app").unwrap(),
        driver: Name::new("overlay").unwrap(),
        options: options
            .map(|(key, value)| (key.to_string(), value.to_string()))
            .collect(),
        subnets: Vec::new(),
    }
}
