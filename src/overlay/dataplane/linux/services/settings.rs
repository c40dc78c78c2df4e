//! The settings that the namespace of a network needs to route packets, for services or a policy.

use std::{fs::File, io, net::IpAddr};

use super::BalancerLayout;
use crate::linux::kernel::{namespace, sysctls};

/// Settings under `/proc/sys/net`, for all interfaces and for the bridge. A new namespace inherits those of IPv4 from the host.
const INTERFACE_SYSCTLS: [(&str, &str, &str); 4] = [
    ("ipv6", "hop_limit", "64"),
    ("ipv4", "rp_filter", "0"),
    ("ipv4", "arp_ignore", "0"),
    ("ipv6", "proxy_ndp", "1"),
];
/// Settings for the neighbours of the bridge. A new backend gets connections before the engine has set its interface up, and by
/// default the next request for its MAC address would follow after a second.
const NEIGHBOUR_SYSCTLS: [(&str, &str); 3] = [
    ("proxy_delay", "0"),
    ("retrans_time_ms", "40"),
    ("mcast_solicit", "75"),
];
/// The other settings. Those of `bridge` appear, turned on, when the module `br_netfilter` is loaded.
/// Refusals need the mark of their request. A segment outside of the tracked window must be translated, too.
const SYSCTLS: [(&str, &str); 8] = [
    ("ipv4/ip_default_ttl", "64"),
    ("ipv4/ip_forward", "1"),
    ("ipv6/conf/all/forwarding", "1"),
    ("ipv4/fwmark_reflect", "1"),
    ("ipv6/fwmark_reflect", "1"),
    ("bridge/bridge-nf-call-iptables", "0"),
    ("bridge/bridge-nf-call-ip6tables", "0"),
    ("netfilter/nf_conntrack_tcp_be_liberal", "1"),
];

/// Settings for the connections of `weft-ports`. It finds a lost backend after minutes, and can repeat the port of a client at once.
const PORTS_SYSCTLS: [(&str, &str); 3] = [
    // Otherwise a socket would get the replies for a client that uses the same port through another host. It also applies to IPv6.
    ("ipv4/ip_early_demux", "0"),
    ("ipv4/tcp_keepalive_time", "300"),
    ("ipv4/tcp_tw_reuse", "1"),
];

/// Seconds for which conntrack keeps an idle connection under a policy, which refuses a later reply.
///
/// Each short TCP connection ends in `TIME_WAIT`, so that state keeps its default. A short UDP exchange is not assured, so the kernel
/// can evict it when the table reaches `nf_conntrack_max`.
const REPLY_TIMEOUTS: [(&str, &str); 5] = [
    // RFC 5382, REQ-5: a half-closed connection counts as established, and a closing one gets four minutes.
    ("netfilter/nf_conntrack_tcp_timeout_fin_wait", "7440"),
    ("netfilter/nf_conntrack_tcp_timeout_close_wait", "7440"),
    ("netfilter/nf_conntrack_tcp_timeout_last_ack", "240"),
    // RFC 4787, REQ-5: the minimum, and the recommended time for an answered flow that is still used after two seconds.
    ("netfilter/nf_conntrack_udp_timeout", "120"),
    ("netfilter/nf_conntrack_udp_timeout_stream", "300"),
];

/// Names under `/proc/sys/net`, with their desired values.
pub(in crate::linux) struct BalancerSettings(Vec<(String, &'static str)>);

impl BalancerSettings {
    pub(in crate::linux) fn new(layout: &BalancerLayout, bridge: &str) -> Self {
        let mut settings = Vec::from(SYSCTLS.map(|(path, value)| (path.to_owned(), value)));
        for (name, value) in NEIGHBOUR_SYSCTLS {
            let paths = ["ipv4", "ipv6"].map(|family| format!("{family}/neigh/{bridge}/{name}"));
            settings.extend(paths.map(|path| (path, value)));
        }
        for (family, name, value) in INTERFACE_SYSCTLS {
            let paths = ["all", bridge].map(|link| format!("{family}/conf/{link}/{name}"));
            settings.extend(paths.map(|path| (path, value)));
        }
        if layout.has_published_ports {
            settings.extend(PORTS_SYSCTLS.map(|(path, value)| (path.to_owned(), value)));
        }
        let has_ipv6 = layout.gateways.iter().any(IpAddr::is_ipv6);
        settings.retain(|(path, _)| has_ipv6 || !path.starts_with("ipv6"));
        Self(settings)
    }

    /// Adds the timeouts of a policy. Services neither set nor compare them.
    pub(in crate::linux) fn with_reply_timeouts(mut self) -> Self {
        let timeouts = REPLY_TIMEOUTS.map(|(path, value)| (path.to_owned(), value));
        self.0.extend(timeouts);
        self
    }

    pub(in crate::linux) async fn apply(self, namespace: &File) -> io::Result<()> {
        namespace::inside(namespace.try_clone()?, move || {
            let mut settings = self.0.iter();
            settings.try_for_each(|(name, value)| sysctls::set(name, value))
        })
        .await
    }

    pub(in crate::linux) async fn count_differences(self, namespace: &File) -> io::Result<usize> {
        namespace::inside(namespace.try_clone()?, move || {
            let settings = self.0.iter();
            settings
                .map(|(name, value)| sysctls::differs(name, value).map(usize::from))
                .sum()
        })
        .await
    }
}
