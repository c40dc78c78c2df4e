//! Routes the marked queries of a sandbox to its loopback interface. The routes and their rule stay there, and apply to no other packet.

use std::{
    collections::BTreeSet,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    sync::Arc,
    time::Duration,
};

use nix::libc::{EACCES, EAFNOSUPPORT, EOPNOTSUPP};
use rtnetlink::{
    MulticastGroup,
    packet_route::{
        RouteNetlinkMessage,
        route::{RouteScope, RouteType},
        rule::{RuleAttribute, RuleMessage},
    },
};
use tokio::{sync::Notify, task::JoinSet, time::sleep};

use crate::{
    core::model::Prefix,
    linux::{
        OpenSandbox,
        dns::dns_redirect::{LOOPBACK_INDEX, UPSTREAM_MARK},
        kernel::{
            address, namespace,
            netlink::{Netlink, NetlinkChange, errno},
            notifications,
        },
        services::routes,
    },
};

/// The mark of the queries, and the number of their routing table.
pub(super) const QUERY_MARK: u32 = UPSTREAM_MARK + 1;
/// The priority of the rule for the table `main`.
const MAIN: u32 = 32_766;
/// Pause after each correction, so that a container cannot keep the process busy.
const PAUSE: Duration = Duration::from_millis(100);

/// Adds the routes, and keeps their rule first until the result is dropped. A VPN client adds its rule for all packets before the others.
pub(super) async fn maintain(sandbox: &OpenSandbox) -> io::Result<JoinSet<()>> {
    let changed = Arc::new(Notify::new());
    let notify = changed.clone();
    let (netlink, mut tasks) = namespace::visit(&sandbox.file, || {
        let groups = [
            MulticastGroup::Ipv4Rule,
            MulticastGroup::Ipv6Rule,
            MulticastGroup::Ipv4Ifaddr,
            MulticastGroup::Ipv6Ifaddr,
        ];
        let listener = notifications::listen_to(&groups, |_| false, move |_| notify.notify_one())?;
        Ok((Netlink::open()?, listener))
    })?;
    reconcile(&netlink).await?;
    tasks.spawn(async move {
        loop {
            changed.notified().await;
            // The next change repeats it.
            let _ = reconcile(&netlink).await;
            sleep(PAUSE).await;
        }
    });
    Ok(tasks)
}

async fn reconcile(netlink: &Netlink) -> io::Result<()> {
    let addresses = address::list(netlink).await.map_err(io::Error::other)?;
    reconcile_family(netlink, Ipv4Addr::UNSPECIFIED.into(), &addresses).await?;
    match reconcile_family(netlink, Ipv6Addr::UNSPECIFIED.into(), &addresses).await {
        // The sandbox or the kernel has no IPv6.
        Err(error) if [EACCES, EAFNOSUPPORT, EOPNOTSUPP].contains(&errno(&error)) => Ok(()),
        reconciled => reconciled,
    }
}

async fn reconcile_family(
    netlink: &Netlink,
    family: IpAddr,
    addresses: &BTreeSet<(u32, Prefix)>,
) -> io::Result<()> {
    // A socket that is bound to an interface uses only the routes of that interface. The kernel rejects those of one that is down.
    let links = addresses
        .iter()
        .filter(|(_, address)| address.0.addr().is_ipv4() == family.is_ipv4());
    let links: BTreeSet<u32> = links
        .map(|(link, _)| *link)
        .chain([LOOPBACK_INDEX])
        .collect();
    for link in links {
        let route = routes::route(routes::default_of(family), link, QUERY_MARK);
        let route = route.ok_or(io::ErrorKind::InvalidInput)?.priority(link);
        let route = route.kind(RouteType::Local).scope(RouteScope::Host).build();
        let added = netlink.execute(routes::replace(route)).await;
        if link == LOOPBACK_INDEX {
            added?;
        }
    }
    let listed = routes::list_rules(netlink, family).await?;
    let is_ours = |rule: &RuleMessage| rule.attributes.contains(&RuleAttribute::Table(QUERY_MARK));
    let (ours, others): (Vec<_>, Vec<_>) = listed.into_iter().partition(is_ours);
    let first = others.iter().filter_map(priority).min().unwrap_or(MAIN);
    if ours.iter().any(|rule| priority(rule).unwrap_or(0) < first) {
        return Ok(());
    }
    let rule = routes::rule(
        family,
        first - 1,
        QUERY_MARK,
        &[RuleAttribute::FwMark(QUERY_MARK)],
    );
    let mut changes = vec![routes::add_rule(rule)];
    changes.extend(
        ours.into_iter()
            .map(|rule| NetlinkChange::existing(RouteNetlinkMessage::DelRule(rule))),
    );
    let executed = netlink.execute_all(changes).await;
    executed.map_err(|(_number, error)| error)
}

/// Returns `None` for the priority zero, which the rule for the table `local` has.
fn priority(rule: &RuleMessage) -> Option<u32> {
    rule.attributes.iter().find_map(|attribute| {
        let RuleAttribute::Priority(priority @ 1..) = attribute else {
            return None;
        };
        Some(*priority)
    })
}
