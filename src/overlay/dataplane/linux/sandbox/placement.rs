//! Moves an endpoint's link into the sandbox that a user has specified, and configures it there.

use std::{
    fs::{self, File},
    io,
    net::IpAddr,
    os::fd::AsRawFd,
    path::Path,
};

use rtnetlink::{
    LinkUnspec, RouteMessageBuilder,
    packet_route::{
        RouteNetlinkMessage,
        route::{RouteAddress, RouteAttribute, RouteMessage, RouteProtocol, RouteScope},
    },
};

use crate::{
    DataplaneError, Placement, SandboxAttachment, SandboxId,
    core::model::{Mac, Prefix},
    linux::{
        OpenSandbox,
        kernel::{
            address, link, namespace,
            netlink::{Netlink, NetlinkChange, libc_errno::EEXIST, refused},
        },
        overlay::changed_links,
    },
};

/// Maximum number of interfaces with the same name prefix in a sandbox.
const INTERFACES_MAX: u32 = 4096;

/// The metric that the kernel gives to the route of an IPv6 address.
const IPV6_SUBNET_METRIC: u32 = 256;

/// The host's namespace, in which the daemon runs.
const HOST: &str = "/proc/self/ns/net";

/// Moves the endpoint's link, `outer` in the host's namespace, into the sandbox, unless it is already there. Then adds
/// its addresses and routes.
pub(crate) async fn place(
    host: &Netlink,
    outer: &str,
    sandbox: &Path,
    placement: &Placement,
) -> Result<String, DataplaneError> {
    let (file, inside) = enter(sandbox).await?;
    let there = link::list(&inside).await?;
    let found = there.iter().find(|link| link.mac == Some(placement.mac));
    // In the host's own namespace, the link is present before the first call.
    let found = found.filter(|link| link.name != outer || link.is_up || placement.name.is_none());
    let is_host =
        || OpenSandbox::at(sandbox).is_ok_and(|open| open.is_some_and(|open| open.is_host()));
    let name = match (found, &placement.name) {
        // The rules of the host know the interface by its name.
        (Some(link), Some(name)) if link.name != *name && is_host() => {
            let renamed = changed_links::rename(&inside, link.index, name).await;
            renamed.map_err(refused(format!("rename link {} to {name}", link.name)))?;
            name.clone()
        }
        (Some(link), _) => link.name.clone(),
        (None, _) => {
            let name = match &placement.name {
                Some(name) => name.clone(),
                None => free_name(&there, &placement.prefix),
            };
            move_in(host, outer, &file, &name, placement.mac).await?;
            name
        }
    };
    if placement
        .addresses
        .iter()
        .any(|prefix| prefix.0.addr().is_ipv6())
    {
        enable_ipv6(file, name.clone()).await?;
    }
    set_up(&inside, &name, placement).await?;
    Ok(name)
}

pub(crate) async fn enter(sandbox: &Path) -> Result<(File, Netlink), DataplaneError> {
    let none = |reason: String| DataplaneError::Sandbox {
        path: sandbox.to_owned(),
        reason,
    };
    let opened = namespace::open(sandbox).map_err(|error| none(error.to_string()))?;
    let file = opened.ok_or_else(|| none("no network namespace at this path".to_owned()))?;
    let again = file.try_clone().map_err(|error| none(error.to_string()))?;
    let inside = namespace::inside(again, Netlink::open).await;
    Ok((file, inside.map_err(|error| none(error.to_string()))?))
}

/// Moves an endpoint's link back to the host's namespace. If the sandbox no longer exists, neither does the link.
pub(crate) async fn withdraw(placed: &SandboxAttachment) -> Result<(), DataplaneError> {
    let what = format!("move link {} from its sandbox to the host", placed.link);
    let opened = namespace::open(&placed.path).map_err(refused(&what))?;
    let Some(file) = opened else { return Ok(()) };
    let number = namespace::number(&file).map_err(refused(&what))?;
    if Some(SandboxId(number)) != placed.sandbox {
        return Ok(());
    }
    let inside = namespace::inside(file, Netlink::open).await;
    let inside = inside.map_err(refused(&what))?;
    let there = link::list(&inside).await?;
    let Some(found) = there.iter().find(|of| of.mac == Some(placed.placement.mac)) else {
        return Ok(());
    };
    let host = File::open(HOST).map_err(refused(&what))?;
    let message = LinkUnspec::new_with_index(found.index)
        .setns_by_fd(host.as_raw_fd())
        .name(&placed.link)
        .build();
    let moved = link::set(&inside, message).await;
    moved.map_err(refused(what))
}

fn free_name(there: &[link::KernelLink], prefix: &str) -> String {
    let mut names = (0..INTERFACES_MAX).map(|n| format!("{prefix}{n}"));
    let is_free = |name: &String| !there.iter().any(|link| link.name == *name);
    names.find(is_free).unwrap_or_else(|| "weft0".to_owned())
}

async fn move_in(
    host: &Netlink,
    outer: &str,
    sandbox: &File,
    name: &str,
    mac: Mac,
) -> Result<(), DataplaneError> {
    let what = format!("move link {outer} into the sandbox as {name}");
    let Some(found) = link::find(host, outer).await? else {
        let reason = "the host's namespace has no link of this name: its driver has not created it, or it was moved or deleted".to_owned();
        return Err(DataplaneError::Refused { what, reason });
    };
    if found.mac != Some(mac) {
        // A driver plugin may return a MAC address without setting it: the protocol does not define which side sets it.
        let message = LinkUnspec::new_with_index(found.index)
            .address(mac.0.to_vec())
            .build();
        let given = link::set(host, message).await;
        given.map_err(refused(format!(
            "set the MAC address of link {outer} to {mac}"
        )))?;
    }
    let message = LinkUnspec::new_with_index(found.index)
        .setns_by_fd(sandbox.as_raw_fd())
        .name(name)
        .build();
    let moved = link::set(host, message).await;
    moved.map_err(refused(what))
}

/// Enables IPv6 on an interface of a sandbox. Docker disables it in containers without an IPv6 network, and the kernel then rejects
/// IPv6 addresses.
pub(crate) async fn enable_ipv6(sandbox: File, name: String) -> Result<(), DataplaneError> {
    let setting = format!("/proc/sys/net/ipv6/conf/{name}/disable_ipv6");
    let what = format!("enable IPv6 on link {name} in the sandbox, where {setting} is 1");
    let enabled = namespace::inside(sandbox, move || match fs::read(&setting)?.first() {
        Some(b'1') => fs::write(&setting, "0"),
        Some(_) | None => Ok(()),
    });
    match enabled.await {
        // A kernel without IPv6 has no such setting, and rejects the address.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        enabled => enabled.map_err(refused(&what)),
    }
}

async fn set_up(inside: &Netlink, name: &str, placement: &Placement) -> Result<(), DataplaneError> {
    let what = format!("set up link {name} in the sandbox");
    let Some(found) = link::find(inside, name).await? else {
        let reason = "the link no longer exists".to_owned();
        return Err(DataplaneError::Refused { what, reason });
    };
    let message = LinkUnspec::new_with_index(found.index)
        .arp(true)
        .up()
        .build();
    let up = link::set(inside, message).await;
    up.map_err(refused(what))?;
    for prefix in &placement.addresses {
        let given = address::add(inside, found.index, *prefix).await;
        given.map_err(refused(format!("add address {prefix} to link {name}")))?;
        if found.is_up {
            let restored = restore_subnet_route(inside, found.index, *prefix).await;
            restored.map_err(refused(format!("add the route of {prefix} to link {name}")))?;
        }
    }
    for (destination, via) in &placement.routes {
        let added = add_route(inside, found.index, *destination, *via).await;
        added.map_err(refused(format!(
            "add a route to {destination} over link {name}"
        )))?;
    }
    Ok(())
}

/// Adds the route that the kernel creates only with an address, in case another program has deleted it.
async fn restore_subnet_route(inside: &Netlink, link: u32, address: Prefix) -> io::Result<()> {
    let is_subnet = address.0.prefix_len() < address.0.max_prefix_len();
    let Some(mut message) = route(link, address, None).filter(|_| is_subnet) else {
        return Ok(());
    };
    message.header.protocol = RouteProtocol::Kernel;
    message.attributes.push(match address.0.addr() {
        IpAddr::V4(own) => RouteAttribute::PrefSource(RouteAddress::Inet(own)),
        IpAddr::V6(_) => RouteAttribute::Priority(IPV6_SUBNET_METRIC),
    });
    let added = NetlinkChange::create(RouteNetlinkMessage::NewRoute(message));
    inside.execute(added.accept(EEXIST)).await
}

/// Adds a route. An existing route of the sandbox is kept.
async fn add_route(
    inside: &Netlink,
    link: u32,
    destination: Prefix,
    via: Option<IpAddr>,
) -> io::Result<()> {
    let Some(message) = route(link, destination, via) else {
        return Ok(());
    };
    let added = NetlinkChange::create(RouteNetlinkMessage::NewRoute(message));
    inside.execute(added.accept(EEXIST)).await
}

pub(crate) fn route(link: u32, destination: Prefix, via: Option<IpAddr>) -> Option<RouteMessage> {
    let (ip, length) = (destination.0.network(), destination.0.prefix_len());
    let built = RouteMessageBuilder::<IpAddr>::new()
        .output_interface(link)
        .destination_prefix(ip, length)
        .and_then(|built| match via {
            Some(via) => built.gateway(via),
            None => Ok(built.scope(RouteScope::Link)),
        });
    // This succeeds, because drivers return only gateways of the same address family as the destination.
    built.ok().map(RouteMessageBuilder::build)
}
