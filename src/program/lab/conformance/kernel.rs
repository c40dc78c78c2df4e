//! What a plugin has created in the network namespace of its node.

use std::{collections::BTreeSet, fmt, fs, net::Ipv4Addr};

use anyhow::Context;
use weft_dataplane::VirtualHost;

use crate::error::ToolFailure;

/// The flag `ATF_PERM` of an ARP entry.
const PERMANENT: u32 = 0x4;

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum KernelObject {
    Link(String),
    /// A route of the main table, with the length of its prefix.
    Route(Ipv4Addr, u32),
    /// A permanent ARP entry.
    Neighbour(Ipv4Addr),
}

impl KernelObject {
    /// Returns whether it exists only for this address.
    pub(super) fn leads_to(&self, address: Ipv4Addr) -> bool {
        [Self::Route(address, 32), Self::Neighbour(address)].contains(self)
    }
}

impl fmt::Display for KernelObject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Link(name) => write!(f, "the link {name}"),
            Self::Route(address, length) => write!(f, "a route to {address}/{length}"),
            Self::Neighbour(address) => write!(f, "a permanent ARP entry of {address}"),
        }
    }
}

pub(super) async fn objects(host: &VirtualHost) -> anyhow::Result<BTreeSet<KernelObject>> {
    host.run(|| {
        let read = |name| fs::read_to_string(format!("/proc/thread-self/net/{name}"));
        let mut objects = BTreeSet::from_iter(read("dev")?.lines().filter_map(link));
        objects.extend(read("route")?.lines().filter_map(route));
        objects.extend(read("arp")?.lines().filter_map(neighbour));
        Ok(objects)
    })
    .await
    .context(ToolFailure(
        "cannot read the links and routes of a node".to_owned(),
    ))
}

fn link(line: &str) -> Option<KernelObject> {
    Some(KernelObject::Link(
        line.split_once(':')?.0.trim().to_owned(),
    ))
}

/// The destination and the mask are hexadecimal numbers in the byte order of the network.
fn route(line: &str) -> Option<KernelObject> {
    let field = |at| u32::from_str_radix(line.split_whitespace().nth(at)?, 16).ok();
    Some(KernelObject::Route(
        field(1)?.to_ne_bytes().into(),
        field(7)?.count_ones(),
    ))
}

fn neighbour(line: &str) -> Option<KernelObject> {
    let mut fields = line.split_whitespace();
    let address = fields.next()?.parse().ok()?;
    let flags = u32::from_str_radix(fields.nth(1)?.strip_prefix("0x")?, 16).ok()?;
    (flags & PERMANENT != 0).then_some(KernelObject::Neighbour(address))
}
