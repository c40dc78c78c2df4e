//! Tests of the responses to DNS queries.

use std::collections::BTreeSet;

use hickory_proto::rr::rdata::NULL;
use proptest::prelude::*;
use weft_core::{
    model::{
        EndpointId, EndpointRecord, Name as EndpointName, NetworkId, NetworkRecord, Prefix, Subnet,
    },
    services::names::AliasKind,
};

use super::*;
use crate::table::Aliases;

const APP: NetworkId = NetworkId(1);
const DOTTED: NetworkId = NetworkId(2);

#[test]
fn endpoint_is_found_in_each_family_and_in_any_case() {
    assert_eq!(
        ask_for("web.app.", RecordType::A),
        (ResponseCode::NoError, vec!["10.0.0.2".into()])
    );
    assert_eq!(
        ask_for("WEB.App.", RecordType::AAAA),
        (ResponseCode::NoError, vec!["fd00::2".into()])
    );
}

#[test]
fn network_name_that_is_a_public_domain_does_not_hide_the_domain() {
    // `app` and `example.com` are networks here, and public domains.
    let forwarded = |name: &str, kind| forwarded(name, kind) == Some(Resolvers::All);

    assert!(forwarded("vercel.app.", RecordType::A));
    assert!(forwarded("example.com.", RecordType::A));
    assert!(forwarded("shop.example.com.", RecordType::AAAA));
    for kind in [RecordType::NS, RecordType::DS, RecordType::DNSKEY] {
        assert!(forwarded("app.", kind), "{kind}");
    }
    assert_eq!(
        ask_for("vercel.app.", RecordType::A).0,
        ResponseCode::Refused
    );
}

#[test]
fn single_label_name_is_not_sent_to_public_resolvers() {
    for kind in [RecordType::A, RecordType::AAAA] {
        assert_eq!(forwarded("gone.", kind), Some(Resolvers::Local));
    }

    assert_eq!(
        ask_for("gone.", RecordType::A),
        (ResponseCode::NXDomain, vec![])
    );
    // Names below it exist, so it does.
    assert_eq!(
        ask_for("app.", RecordType::A),
        (ResponseCode::NoError, vec![])
    );
}

#[test]
fn existing_name_without_records_of_the_type_is_an_empty_answer() {
    assert_eq!(
        ask_for("web.1.example.com.", RecordType::AAAA),
        (ResponseCode::NoError, vec![])
    );
    assert_eq!(
        ask_for("web.app.", RecordType::TXT),
        (ResponseCode::NoError, vec![])
    );
}

#[test]
fn container_of_another_network_gets_no_answer_from_this_one() {
    let query = query("web.app.", RecordType::A).to_vec().unwrap();
    let outcome = |client| {
        let rotation = Rotation::default();
        let context = QueryContext {
            client,
            ..context(Transport::Udp, &rotation)
        };
        answer(&query, &names(), &context)
    };

    let outside = outcome(DnsClient::Container(BTreeSet::new()));
    let inside = outcome(DnsClient::Container([APP].into()));

    assert!(
        matches!(outside, QueryOutcome::Forward { .. }),
        "{outside:?}"
    );
    assert!(matches!(inside, QueryOutcome::Reply(_)), "{inside:?}");
    assert_eq!(outcome(DnsClient::Pending), QueryOutcome::LookUpClient);
}

#[test]
fn names_of_other_networks_are_not_passed_on() {
    let reverse = format!("2.{}0.0.d.f.ip6.arpa.", "0.".repeat(27));
    let hidden = [
        "web.app.weft.internal.",
        "Gone.APP.Weft.Internal.",
        "app.weft.internal.",
        "2.0.0.10.in-addr.arpa.",
        &reverse,
    ];

    for name in hidden {
        for kind in [
            RecordType::A,
            RecordType::AAAA,
            RecordType::PTR,
            RecordType::TXT,
            RecordType::ANY,
        ] {
            for class in [DNSClass::IN, DNSClass::ANY] {
                let mut query = query(name, kind);
                query.queries[0].set_query_class(class);
                assert_eq!(
                    codes_in_dotted(&query),
                    [Some(ResponseCode::NXDomain); 2],
                    "{query}"
                );
            }
        }
        let mut loaded = query(name, RecordType::A);
        let record = Record::from_rdata(Name::root(), 0, RData::NULL(NULL::with(vec![1])));
        loaded.add_additionals(vec![record; QUERY_ENTRIES_MAX]);
        assert_eq!(
            codes_in_dotted(&loaded),
            [Some(ResponseCode::FormErr); 2],
            "{name}"
        );
    }
    for name in ["weft.internal.", "example.com.weft.internal."] {
        let codes = codes_in_dotted(&query(name, RecordType::A));
        assert_eq!(codes, [Some(ResponseCode::NoError); 2], "{name}");
    }
    for name in [
        "internal.",
        "db.myweft.internal.",
        "weft.internal.example.",
        "3.0.0.10.in-addr.arpa.",
    ] {
        assert_eq!(
            codes_in_dotted(&query(name, RecordType::PTR)),
            [None; 2],
            "{name}"
        );
    }
}

#[test]
fn query_for_a_public_name_does_not_wait_for_the_lookup_of_its_client() {
    let query = query("example.org.", RecordType::A).to_vec().unwrap();
    let rotation = Rotation::default();
    let context = QueryContext {
        client: DnsClient::Pending,
        ..context(Transport::Udp, &rotation)
    };

    let outcome = answer(&query, &names(), &context);

    assert!(
        matches!(outcome, QueryOutcome::Forward { .. }),
        "{outcome:?}"
    );
}

#[test]
fn addresses_rotate_independently_of_other_types_and_names() {
    let (names, rotation) = (names(), Rotation::default());
    let first = |name: &str, kind| {
        let query = query(name, kind).to_vec().unwrap();
        let outcome = answer(&query, &names, &context(Transport::Tcp, &rotation));
        let QueryOutcome::Reply(bytes) = outcome else {
            panic!("not answered: {outcome:?}")
        };
        let response = Message::from_vec(&bytes).unwrap();
        response.answers[0].data.to_string()
    };

    // A resolver requests both types, one after the other.
    let turns = (0..3).map(|_| {
        (
            first("many.app.", RecordType::A),
            first("many.app.", RecordType::AAAA),
        )
    });
    let turns: Vec<(String, String)> = turns.collect();

    let expected = |turn: u8| (format!("10.0.2.{turn}"), format!("fd00::2:{turn}"));
    assert_eq!(turns, [expected(0), expected(1), expected(2)]);
}

#[test]
fn names_with_dots_are_split_where_the_network_begins() {
    assert_eq!(
        ask_for("web.1.example.com.", RecordType::A),
        (ResponseCode::NoError, vec!["10.0.1.2".into()])
    );
}

#[test]
fn address_is_found_by_its_reverse_name() {
    let nibbles = format!("2.{}0.0.d.f.ip6.arpa.", "0.".repeat(27));

    assert_eq!(
        ask_for("2.0.0.10.in-addr.arpa.", RecordType::PTR),
        (ResponseCode::NoError, vec!["web.app.".into()])
    );
    assert_eq!(
        ask_for(&nibbles, RecordType::PTR),
        (ResponseCode::NoError, vec!["web.app.".into()])
    );
    assert_eq!(
        ask_for("3.0.0.10.in-addr.arpa.", RecordType::PTR).0,
        ResponseCode::NXDomain
    );
    for other in ["4.3.2.10.in-addr.arpa.", "0.0.10.in-addr.arpa."] {
        assert_eq!(forwarded(other, RecordType::PTR), Some(Resolvers::All));
    }
}

#[test]
fn truncated_answer_has_as_many_records_as_fit() {
    let plain = query("many.app.", RecordType::A);
    let mut extended = plain.clone();
    extended.set_edns(Edns::new());
    extended.edns.as_mut().unwrap().set_max_payload(4096);

    let cut = ask(&plain, Transport::Udp);
    let whole = ask(&plain, Transport::Tcp);
    let fits = ask(&extended, Transport::Udp);

    // 512 bytes less header (12) and question (14), 16 for each record.
    assert_eq!(cut.answers.len(), 30);
    assert!(cut.metadata.truncation);
    assert_eq!(whole.answers.len(), 200);
    assert!(fits.metadata.truncation && fits.answers.len() > 64);
}

#[test]
fn answer_inside_a_container_is_as_large_as_its_client_allows() {
    let inside = |size| {
        let mut query = query("many.", RecordType::A);
        query.edns.insert(Edns::new()).set_max_payload(size);
        ask_inside(&query, SearchRules::Docker(&[])).unwrap()
    };

    // The header, the question and EDNS have 33 bytes, and each record has 16.
    let whole = inside(33 + 200 * 16);
    let cut = inside(32 + 200 * 16);

    assert_eq!(
        (whole.answers.len(), whole.metadata.truncation),
        (200, false)
    );
    assert_eq!((cut.answers.len(), cut.metadata.truncation), (199, true));
    assert!(whole.edns.is_some());
}

#[test]
fn other_record_types_of_a_container_are_passed_on() {
    let podman = SearchRules::Podman {
        has_resolver: false,
        bridged: None,
    };
    let is_answered = |name, kind, rules| ask_inside(&query(name, kind), rules).is_some();

    for rules in [SearchRules::Docker(&[]), podman] {
        assert!(!is_answered("web.", RecordType::SOA, rules));
        assert!(!is_answered("web.app.", RecordType::TXT, rules));
        assert!(is_answered(
            "web.app.weft.internal.",
            RecordType::TXT,
            rules
        ));
    }
    assert!(is_answered(
        "web.",
        RecordType::MX,
        SearchRules::Docker(&[])
    ));
    assert!(!is_answered("web.", RecordType::MX, podman));
}

#[test]
fn unsupported_messages_are_refused_or_ignored() {
    let mut response = query("web.app.", RecordType::A);
    response.metadata.message_type = MessageType::Response;
    let mut status = query("web.app.", RecordType::A);
    status.metadata.op_code = OpCode::Status;
    let mut two = query("web.app.", RecordType::A);
    two.add_query(Query::query(
        Name::from_ascii("db.app.").unwrap(),
        RecordType::A,
    ));
    let mut newer = query("web.app.", RecordType::A);
    newer.set_edns(Edns::new());
    newer.edns.as_mut().unwrap().set_version(1);

    assert_eq!(bytes(&response.to_vec().unwrap(), Transport::Udp), None);
    assert_eq!(
        ask(&status, Transport::Udp).metadata.response_code,
        ResponseCode::NotImp
    );
    assert_eq!(
        ask(&two, Transport::Udp).metadata.response_code,
        ResponseCode::FormErr
    );
    // The code 16 means BADSIG in a signed message.
    let refused = ask(&newer, Transport::Udp).metadata.response_code;
    assert_eq!(u16::from(refused), u16::from(ResponseCode::BADVERS));
    assert_eq!(bytes(&[0, 7, 0], Transport::Udp), None);
}

#[test]
fn query_with_many_records_is_not_decoded() {
    let mut loaded = query("web.app.", RecordType::A);
    let record = Record::from_rdata(Name::root(), 0, RData::NULL(NULL::with(vec![1])));
    loaded.add_additionals(vec![record; QUERY_ENTRIES_MAX]);

    let response = ask(&loaded, Transport::Udp);

    assert_eq!(response.metadata.response_code, ResponseCode::FormErr);
}

#[test]
fn additional_records_of_a_query_are_not_returned() {
    let mut loaded = query("example.org.", RecordType::A);
    loaded.add_additional(Record::from_rdata(
        Name::root(),
        0,
        RData::NULL(NULL::with(vec![1; 300])),
    ));

    let response = ask(&loaded, Transport::Udp);

    assert!(response.additionals.is_empty());
}

proptest! {
    #[test]
    fn random_bytes_get_a_short_response_or_none(bytes in proptest::collection::vec(any::<u8>(), 0..64)) {
        if let Some(answered) = self::bytes(&bytes, Transport::Udp) {
            prop_assert!(answered.len() <= usize::from(UDP_MAX));
            prop_assert!(answered[2] & 0x80 != 0);
        }
    }

    #[test]
    fn truncated_query_never_panics(cut in 0_usize..40) {
        let whole = query("web.app.", RecordType::A).to_vec().unwrap();
        let _ = bytes(&whole[..cut.min(whole.len())], Transport::Udp);
    }
}

/// Networks `app` and `example.com`. In `app` are `web`, and 200 endpoints with the alias `many`; in `example.com` is `web.1`.
fn names() -> NameTable {
    let mut table = NameTable::default();
    for (id, name, subnet) in [
        (APP, "app", "10.0.0.0/24"),
        (DOTTED, "example.com", "10.0.1.0/24"),
    ] {
        let subnet: ipnet::IpNet = subnet.parse().unwrap();
        table.put_network(NetworkRecord {
            id,
            name: EndpointName::new(name).unwrap(),
            driver: EndpointName::new("null").unwrap(),
            options: Default::default(),
            subnets: vec![Subnet {
                prefix: Prefix(subnet),
                gateway: subnet.hosts().next().unwrap(),
                vni: None,
            }],
        });
    }
    table.put_endpoint(endpoint(1, APP, "web", ("10.0.0.2/24", Some("fd00::2/64"))));
    table.put_endpoint(endpoint(2, DOTTED, "web.1", ("10.0.1.2/24", None)));
    for last in 0..200_u8 {
        let (id, name) = (100 + u128::from(last), format!("many-{last}"));
        let addresses = (format!("10.0.2.{last}/24"), format!("fd00::2:{last}/64"));
        let addresses = (addresses.0.as_str(), Some(addresses.1.as_str()));
        table.put_endpoint(endpoint(id, APP, &name, addresses));
        let aliases = Aliases {
            endpoint: EndpointId(id),
            names: vec!["many".to_owned()],
        };
        table.put_aliases(AliasKind::Short, aliases);
    }
    table
}

fn endpoint(
    id: u128,
    network: NetworkId,
    name: &str,
    (address, second): (&str, Option<&str>),
) -> EndpointRecord {
    EndpointRecord {
        id: EndpointId(id),
        network,
        name: EndpointName::new(name).unwrap(),
        address: Some(Prefix(address.parse().unwrap())),
        second: second.map(|address| Prefix(address.parse().unwrap())),
        mac: "02:00:00:00:00:01".parse().unwrap(),
    }
}

fn query(name: &str, kind: RecordType) -> Message {
    let mut message = Message::new(7, MessageType::Query, OpCode::Query);
    message.add_query(Query::query(Name::from_ascii(name).unwrap(), kind));
    message
}

/// A query of the host.
fn context(transport: Transport, rotation: &Rotation) -> QueryContext<'_> {
    QueryContext {
        transport,
        client: DnsClient::Other,
        rotation,
        ttl: TTL,
    }
}

fn outcome(query: &[u8], transport: Transport) -> QueryOutcome {
    answer(query, &names(), &context(transport, &Rotation::default()))
}

/// Returns the answer, or the one that is sent if there is no resolver.
fn bytes(query: &[u8], transport: Transport) -> Option<Vec<u8>> {
    match outcome(query, transport) {
        QueryOutcome::Ignore | QueryOutcome::LookUpClient => None,
        QueryOutcome::Reply(bytes)
        | QueryOutcome::Forward {
            fallback: bytes, ..
        } => Some(bytes),
    }
}

/// Returns the answer inside a container of `app`; `None` if the query is passed on.
fn ask_inside(query: &Message, rules: SearchRules<'_>) -> Option<Message> {
    let rotation = Rotation::default();
    let context = QueryContext {
        client: DnsClient::Container([APP].into()),
        ..context(Transport::Udp, &rotation)
    };
    let bytes = answer_if_known(&query.to_vec().ok()?, &names(), &context, rules, &[])?;
    Message::from_vec(&bytes).ok()
}

/// Returns the response codes for a container of `example.com`, inside it and on the host; `None` if the query is passed on.
fn codes_in_dotted(query: &Message) -> [Option<ResponseCode>; 2] {
    let query = query.to_vec().unwrap();
    let names = names();
    let rotation = Rotation::default();
    let context = QueryContext {
        client: DnsClient::Container([DOTTED].into()),
        ..context(Transport::Udp, &rotation)
    };
    let on_host = match answer(&query, &names, &context) {
        QueryOutcome::Reply(bytes) => Some(bytes),
        QueryOutcome::Ignore | QueryOutcome::Forward { .. } | QueryOutcome::LookUpClient => None,
    };
    [
        answer_if_known(&query, &names, &context, SearchRules::Docker(&[]), &[]),
        on_host,
    ]
    .map(|bytes| Some(Message::from_vec(&bytes?).unwrap().metadata.response_code))
}

fn forwarded(name: &str, kind: RecordType) -> Option<Resolvers> {
    let query = query(name, kind).to_vec().unwrap();
    match outcome(&query, Transport::Udp) {
        QueryOutcome::Forward { to, .. } => Some(to),
        QueryOutcome::Ignore | QueryOutcome::LookUpClient | QueryOutcome::Reply(_) => None,
    }
}

fn ask(message: &Message, transport: Transport) -> Message {
    let bytes = bytes(&message.to_vec().unwrap(), transport).unwrap();
    let response = Message::from_vec(&bytes).unwrap();
    assert_eq!(response.metadata.id, 7);
    assert_eq!(response.metadata.message_type, MessageType::Response);
    response
}

fn ask_for(name: &str, kind: RecordType) -> (ResponseCode, Vec<String>) {
    let response = ask(&query(name, kind), Transport::Udp);
    let data = response
        .answers
        .iter()
        .map(|record| record.data.to_string());
    (response.metadata.response_code, data.collect())
}
