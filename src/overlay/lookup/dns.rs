//! A stub resolver for hosts without `getent`.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use hickory_proto::{
    op::{Message, Query, ResponseCode},
    rr::{Name, RecordType},
};
use tokio::time::timeout;

use crate::{ResolvConf, exchange};

/// Time for the answer of one server in each round. The first round is short, so that a failed server causes little delay.
const ROUNDS: [Duration; 2] = [Duration::from_secs(2), Duration::from_secs(5)];

/// Returns the addresses of the first candidate of a name that has some, IPv4 first. Empty if the name does not exist.
pub(crate) async fn lookup(conf: &ResolvConf, name: &str) -> io::Result<Vec<IpAddr>> {
    let mut result = Ok(Vec::new());
    for candidate in conf.candidates(name) {
        // A search domain can make a name too long.
        let Ok(candidate) = Name::from_ascii(candidate) else {
            continue;
        };
        match query_servers(&conf.servers, &candidate).await {
            Ok(addresses) if addresses.is_empty() => {}
            Ok(addresses) => return Ok(addresses),
            Err(error) => result = Err(error),
        }
    }
    result
}

/// Queries one server after the other until one answers.
async fn query_servers(servers: &[SocketAddr], name: &Name) -> io::Result<Vec<IpAddr>> {
    let mut failure = io::Error::other("no name server");
    for limit in ROUNDS {
        for &server in servers {
            let limited = async |kind| timeout(limit, query(server, name, kind)).await?;
            match tokio::join!(limited(RecordType::A), limited(RecordType::AAAA)) {
                (Ok(v4), Ok(v6)) => return Ok([v4, v6].concat()),
                // Some servers fail only for one family.
                (Ok(found), Err(_)) | (Err(_), Ok(found)) if !found.is_empty() => return Ok(found),
                (Err(error), _) | (_, Err(error)) => {
                    failure =
                        io::Error::new(error.kind(), format!("name server {server}: {error}"));
                }
            }
        }
    }
    Err(failure)
}

async fn query(server: SocketAddr, name: &Name, kind: RecordType) -> io::Result<Vec<IpAddr>> {
    let mut query = Message::query();
    query.metadata.recursion_desired = true;
    query.add_query(Query::query(name.clone(), kind));
    let query = query.to_vec().map_err(io::Error::other)?;
    let mut answer = exchange::over_udp(server, &query).await?;
    if is_truncated(&answer) {
        answer = exchange::over_tcp(server, &query).await?;
    }
    let answer = Message::from_vec(&answer).map_err(io::Error::other)?;
    let code = answer.metadata.response_code;
    if !matches!(code, ResponseCode::NoError | ResponseCode::NXDomain) {
        return Err(io::Error::other(code.to_string()));
    }
    // A recursive server appends the addresses of an alias to its CNAME records.
    let records = answer.answers.iter();
    Ok(records.filter_map(|record| record.data.ip_addr()).collect())
}

/// Reads the flag TC (RFC 1035 §4.1.1) from the header, because a truncated message may not be decodable.
fn is_truncated(answer: &[u8]) -> bool {
    answer.get(2).is_some_and(|flags| flags & 0x02 != 0)
}
