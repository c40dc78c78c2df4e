//! Objects that Weft does not manage completely: conflicting VXLAN interfaces of other programs, and the ends of our
//! veth pairs in sandboxes.

use std::{collections::BTreeMap, fs::File};

use rtnetlink::LinkUnspec;

use crate::{
    core::model::{Mac, Vni},
    linux::{
        kernel::{link, namespace, netlink::Netlink},
        sandbox::tap,
    },
};

/// Describes the device that uses this VNI and port, as far as it can be found.
pub(crate) async fn user_of_vni(host: &Netlink, vni: Vni, port: u16) -> String {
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
pub(crate) fn user_of_port(port: u16) -> String {
    format!("a program, or another kind of device, that uses the port (ss -lunp 'sport = :{port}')")
}

/// The desired MTUs of outer ends of veth pairs, by their MAC address and the index of the inner end.
type OuterMtus = BTreeMap<(Mac, u32), u32>;

/// Sets the MTU of the outer ends of veth pairs, in the host's namespace and in sandboxes. Those that keep another MTU, for example
/// because their sandbox is not visible, remain in `pending`. `inner` is the namespace of the inner ends.
pub(crate) async fn set_outer_mtus(host: &Netlink, inner: &File, pending: &mut OuterMtus) {
    if pending.is_empty() {
        return;
    }
    let here = link::list(host).await.unwrap_or_default();
    set_mtus_in(host, &here, inner, pending).await;
    for (_, namespace) in namespace::visible() {
        if !pending.is_empty()
            && let Some((netlink, links)) = links_in(namespace).await
        {
            set_mtus_in(&netlink, &links, inner, pending).await;
        }
    }
}

async fn set_mtus_in(
    netlink: &Netlink,
    links: &[link::KernelLink],
    inner: &File,
    pending: &mut OuterMtus,
) {
    let taps = tap::by_connected_link(links);
    for found in links {
        let end = found.mac.zip(found.pair);
        let Some((&end, &mtu)) = end.and_then(|end| pending.get_key_value(&end)) else {
            continue;
        };
        // A pair of another network or daemon can have the same MAC address and index.
        if found.pair_namespace != namespace::id_of(netlink, inner).await {
            continue;
        }
        if let Some(tap) = taps.get(&found.name).filter(|tap| tap.mtu != mtu) {
            if !set_mtu(netlink, tap, mtu).await {
                continue;
            }
            tracing::warn!(
                tap = tap.name,
                mtu,
                "the MTU of a TAP device has changed: set it in the virtual machine, too"
            );
        }
        if found.mtu == mtu || set_mtu(netlink, found, mtu).await {
            pending.remove(&end);
        }
    }
}

/// Returns whether the link has the MTU now.
pub(crate) async fn set_mtu(netlink: &Netlink, found: &link::KernelLink, mtu: u32) -> bool {
    let message = LinkUnspec::new_with_index(found.index).mtu(mtu).build();
    let changed = link::set(netlink, message).await;
    if let Err(error) = &changed {
        tracing::warn!(link = found.name, mtu, %error, "cannot change the MTU of an endpoint's interface");
    }
    changed.is_ok()
}

async fn links_in(namespace: File) -> Option<(Netlink, Vec<link::KernelLink>)> {
    let netlink = namespace::inside(namespace, Netlink::open).await.ok()?;
    let links = link::list(&netlink).await.ok()?;
    Some((netlink, links))
}
