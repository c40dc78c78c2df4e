//! Exchanges the public addresses of the nodes in the table [`PUBLIC_ADDRESSES`], once the cluster has a member behind NAT.
//!
//! As an entry, the list has the signature of its node, and also arrives through members of earlier releases.

use std::{collections::BTreeSet, convert::Infallible, net::SocketAddr, time::Duration};

use tokio::time::sleep;
use weft_agent::address::{Advertised, default_source};
use weft_core::{
    model::{NetworkId, NodeId},
    paths::{LISTED_MAX, is_public},
    tables::{PATHS, PUBLIC_ADDRESSES},
};
use weft_transport::{Handle, PutError, Stopped, host_address::host_addresses};

/// Interval at which the interfaces are read, and a failed write is repeated.
const READ_EVERY: Duration = Duration::from_secs(30);

/// Runs until the node stops.
pub(crate) async fn exchange(
    handle: Handle,
    node: NodeId,
    advertised: Advertised,
) -> Result<Infallible, Stopped> {
    let mut separated = handle.watch_table(PATHS);
    while separated.next().await?.into_rows().is_empty() {}
    drop(separated);
    tokio::select! {
        stopped = publish(&handle, node, advertised) => stopped,
        stopped = receive(&handle) => stopped,
    }
}

async fn publish(
    handle: &Handle,
    node: NodeId,
    advertised: Advertised,
) -> Result<Infallible, Stopped> {
    let mut observed = handle.observed_addresses();
    let mut published = Vec::new();
    loop {
        let current = observed.borrow_and_update().clone();
        let listed = own_addresses(advertised, current);
        if listed != published {
            let entry = PUBLIC_ADDRESSES.entry(&node, &listed);
            match handle.put_entry(NetworkId::CLUSTER, entry).await {
                Ok(()) => published = listed,
                Err(PutError::Stopped(stopped)) => return Err(stopped),
                Err(PutError::Write(error)) => {
                    tracing::warn!(%error, "cannot publish the addresses of this node, retrying");
                }
            }
        }
        tokio::select! {
            changed = observed.changed() => changed.map_err(|_closed| Stopped)?,
            () = sleep(READ_EVERY) => {}
        }
    }
}

/// Keeps the list of a member that is down, because one of its addresses may still work.
async fn receive(handle: &Handle) -> Result<Infallible, Stopped> {
    let mut lists = handle.watch_table(PUBLIC_ADDRESSES);
    loop {
        for row in lists.next().await?.into_rows() {
            handle.set_listed_addresses(row.key, row.record).await?;
        }
    }
}

/// Returns the observed addresses, and those of the interfaces on which the node listens.
fn own_addresses(advertised: Advertised, observed: BTreeSet<SocketAddr>) -> Vec<SocketAddr> {
    let port = advertised.listening().port();
    let mut local = Vec::from_iter(host_addresses().into_iter().map(|(net, _)| net.addr()));
    local.retain(|ip| ip.is_ipv4() || advertised.listening().is_ipv6());
    local.sort_by_cached_key(|ip| default_source(*ip) != Some(*ip));
    let local = local.into_iter().map(|ip| SocketAddr::new(ip, port));
    let local = local.filter(|address| advertised.reaches_this_node(*address));
    let mut seen = BTreeSet::from([advertised.address]);
    let all = observed.into_iter().chain(local);
    let public = all.filter(|address| is_public(address.ip()) && seen.insert(*address));
    let mut listed: Vec<_> = public.take(LISTED_MAX).collect();
    listed.sort();
    listed
}
