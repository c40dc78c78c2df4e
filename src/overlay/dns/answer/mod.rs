//! Computes the answer to a DNS query from its bytes and the table of names, without IO.

use std::{net::IpAddr, ops::Range, time::Duration};

use hickory_proto::{
    op::{Edns, Message, MessageType, Metadata, OpCode, Query, ResponseCode},
    rr::{
        DNSClass, Name, RData, Record, RecordType,
        rdata::{A, AAAA, PTR},
    },
    serialize::binary::{BinDecodable, BinDecoder, BinEncodable},
};
use weft_core::{model::EndpointId, services::names::DOMAIN};

use super::{
    DnsClient, NameTable, Resolvers, Rotation,
    limits::QUERY_MAX,
    search::{PODMAN_DOMAIN, SearchRules, without_podman_domain},
};

/// Default time for which a resolver may cache an answer. It is short because an address is reused after its endpoint is removed.
pub const TTL: Duration = Duration::from_secs(5);

/// Maximum length of an answer over UDP, in bytes: no path fragments it (DNS flag day 2020).
const UDP_MAX: u16 = 1232;
/// The same for an answer that does not leave its sandbox: the most that an IPv4 packet carries.
const LOCAL_UDP_MAX: u16 = 65_507;

/// Maximum number of records in an answer, which fit into a message over TCP. If there are more, the rotation decides which ones are
/// sent.
const RECORDS_MAX: usize = 2048;

/// Maximum number of questions and records in a query that is decoded. A client sends one question, and at most EDNS and a signature.
/// Each further one costs a few bytes to send, but a long name to decode.
const QUERY_ENTRIES_MAX: usize = 4;

/// A compressed name that refers to the question, which follows the header (RFC 1035 §4.1.4).
const QUESTION_NAME: [u8; 2] = [0xc0, HEADER_LEN as u8];

/// Length of the header of a message, in bytes.
const HEADER_LEN: usize = 12;
/// The flag TC in its third byte, and the position of the number of answers.
const TRUNCATED: u8 = 0x02;
const ANSWER_COUNT: Range<usize> = 6..8;

/// How a query arrived.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Transport {
    /// An answer that is too long for a datagram is truncated.
    Udp,
    /// Answers have any length.
    Tcp,
}

/// What an answer depends on, except for the query and the names.
#[derive(Clone, Debug)]
pub struct QueryContext<'a> {
    /// How the query arrived.
    pub transport: Transport,
    /// The sender, which limits the names that it can resolve.
    pub client: DnsClient,
    /// Selects the first of several addresses.
    pub rotation: &'a Rotation,
    /// Time for which a resolver may cache the answer.
    pub ttl: Duration,
}

/// The result of a query.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum QueryOutcome {
    /// Not a query, or a response: send no answer.
    Ignore,
    /// Send this answer.
    Reply(Vec<u8>),
    /// Forward the query to these resolvers. If there is none, send `fallback`.
    Forward {
        /// The resolvers that may receive the query.
        to: Resolvers,
        /// The answer without a resolver.
        fallback: Vec<u8>,
    },
    /// The answer depends on the networks of the client, which is [`DnsClient::Pending`].
    LookUpClient,
}

/// Answers one query. A response gets no answer, so two servers cannot send each other messages forever.
pub fn answer(query: &[u8], names: &NameTable, context: &QueryContext<'_>) -> QueryOutcome {
    let Some(request) = decode(query) else {
        return malformed(query).map_or(QueryOutcome::Ignore, QueryOutcome::Reply);
    };
    if request.metadata.message_type != MessageType::Query {
        return QueryOutcome::Ignore;
    }
    let mut response = empty_response(&request);
    let mut forward_to = None;
    let rules = match context.client {
        DnsClient::Container(_) => SearchRules::Docker(&[]),
        DnsClient::Other | DnsClient::Pending => SearchRules::Plain,
    };
    response.metadata.response_code = match &request.queries[..] {
        _ if request.version() > 0 => ResponseCode::BADVERS,
        _ if request.metadata.op_code != OpCode::Query => ResponseCode::NotImp,
        [question] => {
            response.queries = vec![question.clone()];
            match resolve(question, names, context, rules, &[]) {
                Resolution::Records(records) => {
                    response.metadata.authoritative = true;
                    response.add_answers(records);
                    ResponseCode::NoError
                }
                Resolution::OtherType(to) => {
                    forward_to = Some(to);
                    ResponseCode::NoError
                }
                Resolution::NetworkName => {
                    response.metadata.authoritative = true;
                    ResponseCode::NoError
                }
                Resolution::NoSuchName => {
                    response.metadata.authoritative = true;
                    ResponseCode::NXDomain
                }
                Resolution::Reserved(code) => {
                    response.metadata.authoritative = true;
                    code
                }
                Resolution::Forward(Resolvers::All) => {
                    forward_to = Some(Resolvers::All);
                    ResponseCode::Refused
                }
                Resolution::Forward(Resolvers::Local) => {
                    forward_to = Some(Resolvers::Local);
                    ResponseCode::NXDomain
                }
                Resolution::UnknownClient => return QueryOutcome::LookUpClient,
            }
        }
        _ => ResponseCode::FormErr,
    };
    let Some(bytes) = encode(response, &request, context.transport, UDP_MAX) else {
        return QueryOutcome::Ignore;
    };
    match forward_to {
        Some(to) => QueryOutcome::Forward {
            to,
            fallback: bytes,
        },
        None => QueryOutcome::Reply(bytes),
    }
}

/// Answers a query if it is for the name or the address of an endpoint that the client sees, or for a name that no other server
/// may answer. `own` has the endpoints of the client.
pub(super) fn answer_if_known(
    query: &[u8],
    names: &NameTable,
    context: &QueryContext<'_>,
    rules: SearchRules<'_>,
    own: &[EndpointId],
) -> Option<Vec<u8>> {
    let Some(request) = standard_query(query) else {
        return reject_if_reserved(query, names, context);
    };
    let (code, records) = match resolve(request.queries.first()?, names, context, rules, own) {
        Resolution::Records(records) => (ResponseCode::NoError, records),
        Resolution::Reserved(code) => (code, Vec::new()),
        Resolution::NetworkName
        | Resolution::OtherType(_)
        | Resolution::NoSuchName
        | Resolution::Forward(_)
        | Resolution::UnknownClient => return None,
    };
    let mut response = final_response(&request);
    response.metadata.response_code = code;
    response.add_answers(records);
    encode(response, &request, context.transport, LOCAL_UDP_MAX)
}

/// Returns the query for the addresses that Podman's bridges have for a name of Weft. Podman passes on no name of its domain.
pub(super) fn query_for_podman(
    query: &[u8],
    names: &NameTable,
    client: &DnsClient,
) -> Option<Vec<u8>> {
    let mut request = standard_query(query)?;
    let question = request
        .queries
        .first_mut()
        .filter(|question| question.query_type().is_ip_addr())?;
    let name = lower_case(question.name())?;
    let name = without_podman_domain(&name).unwrap_or(&name);
    names.resolve(name, client)?;
    question.set_name(Name::from_ascii(format!("{name}.{PODMAN_DOMAIN}.")).ok()?);
    request.to_vec().ok()
}

/// Returns the addresses in a response; `None` if its name does not exist.
pub(super) fn addresses_in(response: &[u8]) -> Option<Vec<IpAddr>> {
    let response = Message::from_vec(response).ok()?;
    let addresses = response
        .answers
        .iter()
        .filter_map(|record| record.data.ip_addr());
    (response.metadata.response_code == ResponseCode::NoError).then(|| addresses.collect())
}

/// Returns the error for an unsupported message if its first question must not be forwarded. Another server might accept the message.
fn reject_if_reserved(
    query: &[u8],
    names: &NameTable,
    context: &QueryContext<'_>,
) -> Option<Vec<u8>> {
    let mut decoder = BinDecoder::new(query);
    decoder.read_slice(HEADER_LEN).ok()?;
    let question = Query::read(&mut decoder).ok()?;
    if !is_in_domain(question.name())
        && !matches!(
            resolve(&question, names, context, SearchRules::Plain, &[]),
            Resolution::Reserved(_)
        )
    {
        return None;
    }
    match answer(query, names, context) {
        QueryOutcome::Reply(error) => Some(error),
        QueryOutcome::Ignore | QueryOutcome::Forward { .. } | QueryOutcome::LookUpClient => None,
    }
}

/// Answers "no such name" if the query may be the name of an endpoint with a search domain. For a client that no resolver can answer:
/// after a server failure, musl does not try the name without the domain.
pub(super) fn end_of_search(
    query: &[u8],
    names: &NameTable,
    client: &DnsClient,
) -> Option<Vec<u8>> {
    let request = standard_query(query)?;
    let name = lower_case(request.queries.first()?.name())?;
    let mut dots = name.match_indices('.');
    dots.find_map(|(dot, _)| names.resolve(&name[..dot], client))?;
    no_such_name(query)
}

/// Returns whether a message is not decoded, because that could take much longer than for a query.
pub(super) fn is_oversized(message: &[u8]) -> bool {
    let (counts, _) = message.get(4..HEADER_LEN).unwrap_or_default().as_chunks();
    let counts = counts
        .iter()
        .map(|count| usize::from(u16::from_be_bytes(*count)));
    message.len() > QUERY_MAX || counts.sum::<usize>() > QUERY_ENTRIES_MAX
}

fn decode(message: &[u8]) -> Option<Message> {
    if is_oversized(message) {
        return None;
    }
    Message::from_vec(message).ok()
}

/// Decodes an ordinary query with one question.
fn standard_query(query: &[u8]) -> Option<Message> {
    decode(query).filter(|request| {
        let metadata = &request.metadata;
        (metadata.message_type, metadata.op_code) == (MessageType::Query, OpCode::Query)
            && request.version() == 0
            && request.queries.len() == 1
    })
}

/// Makes a response after which a client tries no other server.
fn final_response(request: &Message) -> Message {
    let mut response = empty_response(request);
    response.queries = request.queries.clone();
    response.metadata.authoritative = true;
    response.metadata.recursion_available = true;
    response
}

/// Encodes a response with as many records as fit. If some do not, the response is marked as truncated: the client can use the records
/// or repeat the query over TCP.
///
/// The library compresses only the first 120 names of a message, so the records are written here.
fn encode(
    mut response: Message,
    request: &Message,
    transport: Transport,
    udp_max: u16,
) -> Option<Vec<u8>> {
    let limit = usize::from(match transport {
        Transport::Udp => request.max_payload().min(udp_max),
        Transport::Tcp => u16::MAX,
    });
    let records = std::mem::take(&mut response.answers);
    let mut bytes = response.to_vec().ok()?;
    let Some(question) = response.queries.first() else {
        return Some(bytes);
    };
    // Each label has its length before it. The root label, the type and the class follow.
    let name_length: usize = question.name().iter().map(|label| 1 + label.len()).sum();
    let additionals = bytes.split_off(HEADER_LEN + name_length + 5);
    let mut count = 0_u16;
    for record in &records {
        let data = match record.data.ip_addr() {
            Some(IpAddr::V4(address)) => address.octets().to_vec(),
            Some(IpAddr::V6(address)) => address.octets().to_vec(),
            None => record.data.to_bytes().ok()?,
        };
        let fields = [record.record_type().into(), record.dns_class.into()].map(u16::to_be_bytes);
        let length = u16::try_from(data.len()).ok()?.to_be_bytes();
        let encoded = [
            &QUESTION_NAME,
            fields.as_flattened(),
            &record.ttl.to_be_bytes(),
            &length,
            &data,
        ]
        .concat();
        if bytes.len() + encoded.len() + additionals.len() > limit {
            bytes[2] |= TRUNCATED;
            break;
        }
        bytes.extend(encoded);
        count += 1;
    }
    bytes[ANSWER_COUNT].copy_from_slice(&count.to_be_bytes());
    bytes.extend(additionals);
    Some(bytes)
}

/// Creates the answer for a query that could not be forwarded, or whose client is unknown: server failure.
pub(super) fn failed(query: &[u8]) -> Option<Vec<u8>> {
    with_code(query, ResponseCode::ServFail)
}

/// Creates the answer for a sandbox that reaches no resolver.
pub(super) fn no_such_name(query: &[u8]) -> Option<Vec<u8>> {
    let mut response = final_response(&standard_query(query)?);
    response.metadata.response_code = ResponseCode::NXDomain;
    response.to_vec().ok()
}

/// Creates the answer for a sender that may not use the server. It is not longer than the query.
pub(super) fn refused(query: &[u8]) -> Option<Vec<u8>> {
    with_code(query, ResponseCode::Refused).filter(|answer| answer.len() <= query.len())
}

fn with_code(query: &[u8], code: ResponseCode) -> Option<Vec<u8>> {
    let request =
        decode(query).filter(|request| request.metadata.message_type == MessageType::Query)?;
    let mut response = empty_response(&request);
    response.metadata.response_code = code;
    response.queries = request.queries.clone();
    response.to_vec().ok()
}

/// Makes a response to `request` without records.
fn empty_response(request: &Message) -> Message {
    let mut response = Message::response(request.metadata.id, request.metadata.op_code);
    response.metadata = Metadata::response_from_request(&request.metadata);
    if request.edns.is_some() {
        let mut edns = Edns::new();
        edns.set_max_payload(UDP_MAX);
        response.set_edns(edns);
    }
    response
}

/// Answers a query that cannot be decoded with its id and "format error". The answer is never longer than the query.
fn malformed(query: &[u8]) -> Option<Vec<u8>> {
    let [high, low, flags, ..] = *query.get(..HEADER_LEN)? else {
        return None;
    };
    let is_query = flags & 0x80 == 0;
    let error = Message::error_msg(
        u16::from_be_bytes([high, low]),
        OpCode::Query,
        ResponseCode::FormErr,
    );
    error.to_vec().ok().filter(|_| is_query)
}

enum Resolution {
    /// The name exists. Without records it has none of the requested type.
    Records(Vec<Record>),
    /// The name exists, but its records of this type are those of other servers. An alias may be a public name.
    OtherType(Resolvers),
    /// The name of a network. "Does not exist" would also apply to the names below it (RFC 8020).
    NetworkName,
    /// The name does not exist, and no resolver can know it.
    NoSuchName,
    /// A name of Weft without records for this client. It is never passed on: the host's resolver knows the names of the networks
    /// that the host has joined.
    Reserved(ResponseCode),
    Forward(Resolvers),
    UnknownClient,
}

fn resolve(
    question: &Query,
    names: &NameTable,
    context: &QueryContext<'_>,
    rules: SearchRules<'_>,
    own: &[EndpointId],
) -> Resolution {
    if !matches!(question.query_class(), DNSClass::IN | DNSClass::ANY) {
        return if is_in_domain(question.name()) {
            Resolution::Reserved(ResponseCode::NXDomain)
        } else {
            Resolution::Forward(Resolvers::All)
        };
    }
    // The parser is slow for other names.
    let is_arpa = (question.name().iter().next_back())
        .is_some_and(|label| label.eq_ignore_ascii_case(b"arpa"));
    let found = match is_arpa.then(|| question.name().parse_arpa_name()) {
        Some(Ok(prefix)) if prefix.prefix_len() == prefix.max_prefix_len() => {
            reverse(prefix.addr(), names, &context.client)
        }
        Some(Ok(_subnet)) => Err(Resolution::Forward(Resolvers::All)),
        Some(Err(_)) | None => forward(question, names, context, rules, own),
    };
    let data = match found {
        Ok(data) => data,
        Err(other) => return other,
    };
    if context.client == DnsClient::Pending {
        return Resolution::UnknownClient;
    }
    let ttl = context.ttl.as_secs().try_into().unwrap_or(u32::MAX);
    let owner = question.name();
    let wanted = data.into_iter();
    let wanted = wanted.filter(|data| data.record_type() == question.query_type());
    let records = wanted.map(|data| Record::from_rdata(owner.clone(), ttl, data));
    Resolution::Records(records.take(RECORDS_MAX).collect())
}

/// Resolves a name to addresses.
fn forward(
    question: &Query,
    names: &NameTable,
    context: &QueryContext<'_>,
    rules: SearchRules<'_>,
    own: &[EndpointId],
) -> Result<Vec<RData>, Resolution> {
    let is_reserved = is_in_domain(question.name());
    let name = lower_case(question.name()).ok_or(if is_reserved {
        Resolution::Reserved(ResponseCode::NXDomain)
    } else {
        Resolution::Forward(Resolvers::All)
    })?;
    let kind = question.query_type();
    let is_single_label = question.name().iter().len() == 1;
    let found = rules.resolve(names, &name, &context.client).or_else(|| {
        // The engine would not take it for a link, and would answer with the containers of this host only.
        let has_upper_case = question.name().iter().flatten().any(u8::is_ascii_uppercase);
        has_upper_case.then(|| rules.resolve_without_links(names, &name, &context.client))?
    });
    if rules.is_final(&name) && (found.is_none() || !kind.is_ip_addr()) {
        return Err(Resolution::Reserved(ResponseCode::NXDomain));
    }
    if let Some(mut addresses) = found {
        names.prefer_own(
            without_podman_domain(&name).unwrap_or(&name),
            own,
            &mut addresses,
        );
        // Without a mail server, a client sends mail to the address (RFC 5321 §5.1).
        let is_own_type = kind.is_ip_addr()
            || (kind == RecordType::MX && matches!(rules, SearchRules::Docker(_)));
        if !is_own_type && !is_reserved && !matches!(rules, SearchRules::Plain) {
            let to = if is_single_label {
                Resolvers::Local
            } else {
                Resolvers::All
            };
            return Err(Resolution::OtherType(to));
        }
        let data = addresses.into_iter().map(record);
        let mut data: Vec<RData> = data.filter(|data| data.record_type() == kind).collect();
        if data.len() > 1 && context.client != DnsClient::Pending {
            let first = context.rotation.next(&name, kind) % data.len();
            data.rotate_left(first);
        }
        return Ok(data);
    }
    if is_reserved {
        // The domain itself and the networks in it exist, because names below them do (RFC 8020).
        let network = name.strip_suffix(DOMAIN);
        let exists = network.is_none_or(|network| names.shows_network(network, &context.client));
        return Err(match (exists, &context.client) {
            (false, _) => Resolution::Reserved(ResponseCode::NXDomain),
            (true, DnsClient::Pending) => Resolution::UnknownClient,
            (true, _) => Resolution::Reserved(ResponseCode::NoError),
        });
    }
    // A resolver that validates signatures requests other types of top-level domains.
    Err(match kind.is_ip_addr() && is_single_label {
        true if names.has_network(&name) => Resolution::NetworkName,
        true => Resolution::Forward(Resolvers::Local),
        false => Resolution::Forward(Resolvers::All),
    })
}

/// Returns whether a name is [`DOMAIN`] or below it.
fn is_in_domain(name: &Name) -> bool {
    let mut labels = name.iter().rev();
    let mut expected = DOMAIN.trim_start_matches('.').rsplit('.');
    expected.all(|ours| {
        labels
            .next()
            .is_some_and(|label| label.eq_ignore_ascii_case(ours.as_bytes()))
    })
}

/// Returns a name without the final dot; `None` if it is not text.
fn lower_case(name: &Name) -> Option<String> {
    let mut text = String::with_capacity(name.len());
    for label in name {
        text.push_str(str::from_utf8(label).ok()?);
        text.push('.');
    }
    text.pop();
    text.make_ascii_lowercase();
    Some(text)
}

fn record(address: IpAddr) -> RData {
    match address {
        IpAddr::V4(address) => RData::A(A(address)),
        IpAddr::V6(address) => RData::AAAA(AAAA(address)),
    }
}

/// Resolves an address to names.
fn reverse(
    address: IpAddr,
    names: &NameTable,
    client: &DnsClient,
) -> Result<Vec<RData>, Resolution> {
    // Not the whole subnet of another network: the client may use the same addresses in a bridge network or in the LAN.
    let is_endpoint = || {
        names
            .names(address, &DnsClient::Other)
            .is_some_and(|all| !all.is_empty())
    };
    match names.names(address, client).as_deref() {
        None | Some([]) if is_endpoint() => Err(Resolution::Reserved(ResponseCode::NXDomain)),
        None => Err(Resolution::Forward(Resolvers::All)),
        Some([]) => Err(Resolution::NoSuchName),
        Some(found) => {
            let targets = found.iter();
            let targets = targets.filter_map(|name| Name::from_ascii(format!("{name}.")).ok());
            Ok(targets.map(|target| RData::PTR(PTR(target))).collect())
        }
    }
}

#[cfg(test)]
mod tests;
