//! A set with the UDP flows of a network. To list them, the kernel would read the connection table of the whole host, which takes ten times
//! as long as the change of a backend. With the set, few flows are looked up one by one.

use std::{
    collections::BTreeSet,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
};

use nix::libc;

use super::BalancerLayout;
use crate::{
    core::model::{Family, PortProtocol},
    linux::nft::{
        Address, Chain, Protocol, Rule, Set, Table, Transaction,
        conntrack::{self, TrackedConnection},
        operand, typed,
    },
};

/// From this number of elements on, the kernel lists the flows, and the set may be incomplete.
const LOOKUPS_MAX: usize = 256;
/// Limit of the set. The rule adds no further flows.
const FLOWS_MAX: u32 = 1_024;

/// The source and destination addresses, then the ports.
type FlowKey<A> = (((A, A), u16), u16);

fn flows<A: Address>() -> Set<FlowKey<A>> {
    Set::new("udp_flows")
}

/// Adds the set, and the rule for the first packet of each flow. The chain must not have translated it yet.
pub(super) fn add_rule<A: Address>(transaction: &mut Transaction<'_>, chain: &Chain) {
    let key = (operand::source::<A>().and(operand::destination()))
        .and(operand::source_port())
        .and(operand::destination_port());
    let rule = Rule::new().if_equal(operand::protocol(), Protocol::UDP);
    (transaction.add_limited_set(&flows::<A>(), FLOWS_MAX))
        .add_rule(chain, rule.add_to(&flows(), key));
}

/// Returns the UDP flows that may lead to a service, and updates the set. Without an `installed` layout, the set lacks the earlier flows.
pub(super) async fn list(
    table: &Table,
    family: Family,
    installed: Option<&BalancerLayout>,
) -> io::Result<Vec<TrackedConnection>> {
    match family {
        Family::V4 => list_family::<Ipv4Addr>(table, installed).await,
        Family::V6 => list_family::<Ipv6Addr>(table, installed).await,
    }
}

async fn list_family<A: Address + Copy + Ord + Into<IpAddr>>(
    table: &Table,
    installed: Option<&BalancerLayout>,
) -> io::Result<Vec<TrackedConnection>> {
    let set = flows::<A>();
    let recorded = table.entries(&set).await?.into_iter();
    let recorded: BTreeSet<FlowKey<A>> = recorded.map(|(key, ())| key).collect();
    let mut found = Vec::new();
    let mut is_complete = false;
    if let Some(layout) = installed.filter(|_| recorded.len() < LOOKUPS_MAX) {
        for &(((source, destination), source_port), port) in &recorded {
            let from = SocketAddr::new(source.into(), source_port);
            let to = SocketAddr::new(destination.into(), port);
            found.extend(conntrack::get(table, PortProtocol::Udp, from, to).await?);
        }
        // A lookup misses the flows of published ports, which are in the zone of their host.
        is_complete = !layout.has_published_ports || found.len() == recorded.len();
    }
    if !is_complete {
        found = conntrack::list(table, A::FAMILY, PortProtocol::Udp).await?;
    }
    let existing: BTreeSet<FlowKey<A>> = found.iter().filter_map(key_of).collect();
    if existing != recorded {
        // The periodic comparison finds a flow that has begun again since its lookup.
        let mut transaction = table.transaction();
        transaction.delete_elements(&set, recorded.difference(&existing).copied());
        let missing = existing.difference(&recorded).copied();
        transaction.add_elements(&set, missing.take(LOOKUPS_MAX));
        match transaction.commit().await {
            // The set is full, so the next call lists the flows.
            Err(error) if error.raw_os_error() == Some(libc::ENFILE) => {}
            committed => committed?,
        }
    }
    Ok(found)
}

fn key_of<A: Address>(connection: &TrackedConnection) -> Option<FlowKey<A>> {
    let TrackedConnection { client, flow, .. } = connection;
    let addresses = (typed(client.ip())?, typed(flow.destination)?);
    Some(((addresses, client.port()), flow.port))
}
