//! The commands that let packets pass a firewall.

use ipnet::IpNet;

use super::FirewallOwner;
use crate::{
    diagnosis::{
        packets::{PacketHook, TracedRule},
        quote,
    },
    model::Port,
};

/// Packets that a firewall must accept.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Opening {
    /// The port of the server.
    pub port: Port,
    /// The other hosts, in one address family. Empty: all.
    pub peers: Vec<IpNet>,
    /// Whether they are the replies of a TCP server, instead of the requests to it.
    pub is_reply: bool,
}

impl FirewallOwner {
    /// Returns the command that opens these ports.
    pub fn command(&self, ports: impl Iterator<Item = Port>) -> String {
        let openings = ports.map(|port| Opening {
            port,
            peers: Vec::new(),
            is_reply: false,
        });
        self.command_for(PacketHook::Input, &openings.collect::<Vec<_>>())
    }

    /// Returns the command that accepts these packets in a hook. ufw and firewalld have commands only for requests in `Input`.
    #[doc(hidden)]
    pub fn command_for(&self, hook: PacketHook, openings: &[Opening]) -> String {
        let mut commands = Vec::new();
        for opening in openings {
            match self {
                Self::Ufw => commands.extend(opening.for_ufw()),
                Self::Firewalld { zone } => {
                    // A reload would end the bans that are not permanent.
                    for arguments in opening.for_firewalld(zone.as_deref()) {
                        commands.push(format!("firewall-cmd{arguments}"));
                        commands.push(format!("firewall-cmd --permanent{arguments}"));
                    }
                }
                Self::Iptables { program, table } => {
                    let chain = hook.to_string().to_ascii_uppercase();
                    let start = format!("{program} -t {} -I {chain}", quote(table));
                    commands.push(start + &opening.for_iptables(hook));
                }
                Self::Nftables { chain } => {
                    let chain = chain.each_ref().map(|word| quote(word)).join(" ");
                    commands.push(format!(
                        "nft insert rule {chain}{}",
                        opening.for_nftables(hook)
                    ));
                }
            }
        }
        commands.join(" && ")
    }
}

/// Returns the command that accepts packets just before the rule or the policy that drops them. `None` if its position is unknown.
pub(in crate::diagnosis) fn command_before(
    rule: &TracedRule,
    hook: PacketHook,
    openings: &[Opening],
) -> Option<String> {
    let [family, table, chain] = [&rule.family, &rule.table, &rule.chain].map(|word| quote(word));
    let is_policy = rule.handle.is_none() && rule.text.is_none();
    let program = rule.iptables();
    let start = match (&program, rule.handle) {
        (Some(program), _) if is_policy => format!("{program} -t {table} -A {chain}"),
        (Some(program), _) => format!("{program} -t {table} -I {chain} {}", rule.number?),
        (None, None) => format!("nft add rule {family} {table} {chain}"),
        (None, Some(handle)) => {
            format!("nft insert rule {family} {table} {chain} position {handle}")
        }
    };
    let commands = openings.iter().map(|opening| match program {
        Some(_) => start.clone() + &opening.for_iptables(hook),
        None => start.clone() + &opening.for_nftables(hook),
    });
    Some(Vec::from_iter(commands).join(" && "))
}

impl Opening {
    fn for_ufw(&self) -> Vec<String> {
        let Port { protocol, number } = self.port;
        if self.peers.is_empty() {
            return vec![format!("ufw allow {}", self.port)];
        }
        let allow =
            |peer| format!("ufw prepend allow from {peer} to any port {number} proto {protocol}");
        self.peer_texts().into_iter().map(allow).collect()
    }

    fn for_firewalld(&self, zone: Option<&str>) -> Vec<String> {
        let Port { protocol, number } = self.port;
        let zone = zone.map(|zone| format!(" --zone={}", quote(zone)));
        let start = zone.unwrap_or_default();
        if self.peers.is_empty() {
            return vec![format!("{start} --add-port={}", self.port)];
        }
        let family = if self.is_ipv6() { "ipv6" } else { "ipv4" };
        let allow = |peer| {
            format!(
                "{start} --add-rich-rule='rule family={family} source address={peer} port port={number} protocol={protocol} accept'"
            )
        };
        self.peer_texts().into_iter().map(allow).collect()
    }

    pub(super) fn for_iptables(&self, hook: PacketHook) -> String {
        let Port { protocol, number } = self.port;
        let peers = match self.peer_texts().join(",") {
            peers if peers.is_empty() => peers,
            peers if hook.is_incoming() => format!(" -s {peers}"),
            peers => format!(" -d {peers}"),
        };
        let port = if self.is_reply {
            format!("--sport {number} --tcp-flags ACK ACK")
        } else {
            format!("--dport {number}")
        };
        format!("{peers} -p {protocol} {port} -j ACCEPT")
    }

    pub(super) fn for_nftables(&self, hook: PacketHook) -> String {
        let Port { protocol, number } = self.port;
        let ip = if self.is_ipv6() { "ip6" } else { "ip" };
        let side = if hook.is_incoming() { "saddr" } else { "daddr" };
        let peers = match self.peer_texts().as_slice() {
            [] => String::new(),
            [peer] => format!(" {ip} {side} {peer}"),
            peers => format!(" {ip} {side} '{{ {} }}'", peers.join(", ")),
        };
        let port = if self.is_reply {
            format!("sport {number} tcp flags ack")
        } else {
            format!("dport {number}")
        };
        format!("{peers} {protocol} {port} accept")
    }

    fn is_ipv6(&self) -> bool {
        self.peers.iter().any(|peer| peer.addr().is_ipv6())
    }

    fn peer_texts(&self) -> Vec<String> {
        let text = |peer: &IpNet| {
            if peer.prefix_len() == peer.max_prefix_len() {
                peer.addr().to_string()
            } else {
                peer.to_string()
            }
        };
        self.peers.iter().map(text).collect()
    }
}
