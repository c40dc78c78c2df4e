//! The name servers and search domains of the host, as described in resolv.conf(5).

use std::net::SocketAddr;

use crate::{parse_address, read_or_empty};

/// The port of DNS.
const PORT: u16 = 53;

/// The settings of a resolv.conf(5).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ResolvConf {
    pub(crate) servers: Vec<SocketAddr>,
    /// `None` if the file has no `search` or `domain` line.
    search: Option<Vec<String>>,
    /// A name with at least this many dots is tried without a search domain first.
    ndots: usize,
}

impl ResolvConf {
    /// Parses the text of a file. Unknown and invalid lines are ignored.
    pub fn parse(text: &str) -> Self {
        let mut conf = Self {
            servers: Vec::new(),
            search: None,
            ndots: 1,
        };
        for line in text.split(['\n', '\r']) {
            let words = line.split_whitespace();
            let mut words = words.take_while(|word| !word.starts_with(['#', ';']));
            match words.next() {
                Some("nameserver") => {
                    let server = words.next().and_then(|ip| parse_address(ip, PORT));
                    conf.servers.extend(server);
                }
                Some("search" | "domain") => conf.search = Some(words.map(str::to_owned).collect()),
                Some("options") => {
                    let ndots = words.filter_map(|word| word.strip_prefix("ndots:")?.parse().ok());
                    conf.ndots = ndots.last().unwrap_or(conf.ndots);
                }
                Some(_) | None => {}
            }
        }
        conf
    }

    /// Returns the name servers.
    pub fn into_servers(self) -> Vec<SocketAddr> {
        self.servers
    }

    /// Reads the host's file. The defaults are a server on this host, and the domain of the host's name.
    pub(crate) async fn of_host() -> Self {
        let mut conf = Self::parse(&read_or_empty("/etc/resolv.conf").await);
        if conf.servers.is_empty() {
            conf.servers.push(([127, 0, 0, 1], PORT).into());
        }
        if conf.search.is_none() {
            let host = read_or_empty("/proc/sys/kernel/hostname").await;
            let domain = host.trim().split_once('.');
            conf.search = domain.map(|(_, domain)| vec![domain.to_owned()]);
        }
        conf
    }

    /// Returns the names to query for a name, in order.
    pub(crate) fn candidates(&self, name: &str) -> Vec<String> {
        if name.ends_with('.') {
            return vec![name.to_owned()];
        }
        let domains = self.search.iter().flatten();
        let domains = domains.map(|domain| domain.trim_matches('.'));
        let domains = domains.filter(|domain| !domain.is_empty());
        let mut names: Vec<_> = domains.map(|domain| format!("{name}.{domain}.")).collect();
        let is_first = name.matches('.').count() >= self.ndots;
        names.insert(if is_first { 0 } else { names.len() }, format!("{name}."));
        names
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resolv_conf_is_read_as_the_host_reads_it() {
        let text = "# a comment\nsearch example.org\nnameserver 192.0.2.1\n nameserver\t2001:db8::1 \nnameserver x\n";

        let servers = ResolvConf::parse(text).into_servers();

        let expected = ["192.0.2.1:53", "[2001:db8::1]:53"];
        assert_eq!(servers, expected.map(|text| text.parse().unwrap()));
    }

    #[test]
    fn number_of_dots_decides_whether_search_domains_come_first() {
        let cases: [(&str, &str, &[&str]); 6] = [
            ("search a b.", "db", &["db.a.", "db.b.", "db."]),
            ("search a", "db.x", &["db.x.", "db.x.a."]),
            ("search a", "db.", &["db."]),
            ("search a\noptions ndots:2", "db.x", &["db.x.a.", "db.x."]),
            ("search a\noptions edns0 ndots:0", "db", &["db.", "db.a."]),
            ("domain a\nsearch . # b", "db", &["db."]),
        ];

        for (text, name, expected) in cases {
            assert_eq!(ResolvConf::parse(text).candidates(name), expected, "{text}");
        }
    }
}
