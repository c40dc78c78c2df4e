//! Objects that Weft does not manage completely: conflicting VXLAN interfaces of other programs, and the ends of our
//! veth pairs in sandboxes.

use std::{collections::BTreeMap, fs::File};

use rtnetlink::LinkUnspec;

use super::{link, namespace, netlink::Netlink};
use crate::core::model::{Mac, Vni};

/// Describes the device that uses this VNI and port, as far as it can be found.
pub(super) async fn user_of_vni(host: &Netlink, vni: Vni, port: u16) -> String {
    let is_it = |found: &link::KernelLink| found.tunnel == Some((vni.get(), port));
    let named = |links: Vec<link::KernelLink>| links.into_iter().find(is_it).map(|link| link.name);
    let here = link::list(host).await.unwrap_or_default();
    if let Some(name) = named(here) {
        return format!("device {name}");
    }
    for (path, namespace) in namespace::visible() {
        let links = links_in(namespace).await.map(|(_, links)| links);
        if let Some(name) = links.and_then(named) {
            let path = path.display();
            return format!("device {name} in network namespace {path}");
        }
    }
    "a device in a network namespace that is not visible to this process".to_owned()
}

/// Describes the possible users of a UDP port that is not available for a tunnel.
pub(super) fn user_of_port(port: u16) -> String {
    format!("a program, or another kind of device, that uses the port (ss -lunp 'sport = :{port}')")
}

/// The outer end of a veth pair: its MAC address, the index of the inner end, and the desired MTU.
pub(super) type FarEnd = (Mac, u32, u32);

/// Sets the MTU of the outer ends of veth pairs, in the host's namespace and in sandboxes. Ends in sandboxes that are
/// not visible keep their MTU.
pub(super) async fn follow_mtu(host: &Netlink, ends: &[FarEnd]) {
    let ends: BTreeMap<(Mac, u32), u32> = ends
        .iter()
        .map(|(mac, pair, mtu)| ((*mac, *pair), *mtu))
        .collect();
    let here = link::list(host).await.unwrap_or_default();
    set_mtu(host, here, &ends).await;
    for (_, namespace) in namespace::visible() {
        if let Some((netlink, links)) = links_in(namespace).await {
            set_mtu(&netlink, links, &ends).await;
        }
    }
}

async fn set_mtu(
    netlink: &Netlink,
    links: Vec<link::KernelLink>,
    ends: &BTreeMap<(Mac, u32), u32>,
) {
    for found in links {
        let end = found.mac.zip(found.pair).and_then(|end| ends.get(&end));
        let Some(mtu) = end.copied().filter(|mtu| *mtu != found.mtu) else {
            continue;
        };
        let message = LinkUnspec::new_with_index(found.index).mtu(mtu).build();
        if let Err(error) = link::set(netlink, message).await {
            tracing::warn!(link = found.name, mtu, %error, "cannot change the MTU of a link in a sandbox");
        }
    }
}

async fn links_in(namespace: File) -> Option<(Netlink, Vec<link::KernelLink>)> {
    let netlink = namespace::inside(namespace, Netlink::open).await.ok()?;
    let links = link::list(&netlink).await.ok()?;
    Some((netlink, links))
}
