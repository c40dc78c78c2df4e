//! The first start of a node that has joined: it waits for its paths, and leaves again if it can have none.
//!
//! A member of release 0.3.0 admits a node behind NAT without noticing it. Only the node can undo that.

use std::time::Duration;

use futures_util::{StreamExt, stream::FuturesUnordered};
use tokio::time::Instant;
use weft_cluster::{Cluster, Code, Failure};
use weft_state::{
    front_end::FrontEnd,
    model::Name,
    paths::{PATHS_CAPABILITY, PathKind, PathsView},
    tables::CAPABILITIES,
};
use weft_transport::{Backoff, Handle, RetryLog, Stopped, host_address::is_own};

use crate::{MemberSettings, member};

/// Time limit for the paths. The status reports those that are missing later.
const CONNECTED_WITHIN: Duration = Duration::from_secs(3);
/// Time without a datagram or a tunnel after which a member is asked why.
const ASK_AFTER: Duration = Duration::from_secs(1);
/// First and longest interval of the checks. Many nodes that start on one host would otherwise slow each other down.
const CHECKS: (Duration, Duration) = (Duration::from_millis(10), Duration::from_millis(160));
/// Number of seeds that are asked at once, because one may have just failed.
const ASKED_MAX: usize = 2;

/// Returns what a node behind NAT can do if it has no WireGuard.
pub(crate) fn without_tunnel(front: &FrontEnd) -> String {
    format!(
        "it cannot use a tunnel: set {} to an address at which the members reach it, such as a published port{}",
        front.advertise,
        front.for_daemon(", or run the daemon as root, with the kernel data plane, and with WireGuard or /dev/net/tun")
    )
}

/// Waits until the members reach this node. Returns the error if it is behind NAT, and cannot use a tunnel.
pub(crate) async fn until_connected(
    handle: &Handle,
    cluster: &Cluster,
    has_wireguard: bool,
) -> Result<Option<Failure>, Stopped> {
    let started = Instant::now();
    let mut checks = Backoff::new(CHECKS);
    let mut has_asked = false;
    let is_of_paths = |capability: &Name| capability.as_str() == PATHS_CAPABILITY;
    while started.elapsed() < CONNECTED_WITHIN {
        let paths = handle.paths().await?;
        let kinds = || paths.peers.values().map(|peer| peer.kind);
        let is_reached = has_tunnel(&paths) || handle.datagrams_received() > 0;
        let mut is_pending = paths.peers.values().any(|peer| peer.is_pending);
        for (node, peer) in paths.peers.iter().filter(|_| paths.is_behind_nat) {
            if !peer.is_unsupported {
                continue;
            }
            match handle.record(CAPABILITIES, *node).await? {
                Some(record) if !record.capabilities.iter().any(is_of_paths) => {
                    return Ok(Some(has_left(&must_upgrade(&format!("member {node}")))));
                }
                Some(_) => {}
                None => is_pending = true,
            }
        }
        if is_reached && !is_pending {
            break;
        }
        let is_trying = kinds().any(|kind| kind != PathKind::Direct);
        if !is_reached && !is_trying && !has_asked && started.elapsed() >= ASK_AFTER {
            has_asked = true;
            if let Some(why) = obstacle(handle, cluster, has_wireguard).await? {
                return Ok(Some(has_left(&why)));
            }
        }
        checks.wait().await;
    }
    Ok(None)
}

/// Waits until a member knows whether this node needs a tunnel.
pub(crate) async fn until_path_is_known(
    handle: &Handle,
    cluster: &Cluster,
    settings: &MemberSettings,
) -> Result<(), Stopped> {
    detect_firewall(handle, cluster, settings).await?;
    let started = Instant::now();
    let mut checks = Backoff::new(CHECKS);
    while started.elapsed() < CONNECTED_WITHIN {
        let paths = handle.paths().await?;
        if has_tunnel(&paths) || paths.peers.values().all(|peer| !peer.is_pending) {
            break;
        }
        checks.wait().await;
    }
    Ok(())
}

fn has_tunnel(paths: &PathsView) -> bool {
    let mut kinds = paths.peers.values().map(|peer| peer.kind);
    kinds.any(|kind| !matches!(kind, PathKind::Direct | PathKind::Missing))
}

/// Waits until one of the seeds has tried to connect to this node. A seed that advertises another address needs a tunnel anyway.
async fn detect_firewall(
    handle: &Handle,
    cluster: &Cluster,
    settings: &MemberSettings,
) -> Result<(), Stopped> {
    let mut members = handle.members().await?;
    members.retain(|member| !member.ours && member.state.is_alive());
    if members.is_empty() {
        return Ok(());
    }
    let seeds = member::resolve(settings, &RetryLog::default()).await;
    let mut answers: FuturesUnordered<_> = members
        .into_iter()
        .filter(|member| seeds.contains(&member.addr))
        .take(ASKED_MAX)
        .map(|member| {
            weft_cluster::detect_firewall(&cluster.reachability, handle, member.node, member.addr)
        })
        .collect();
    while answers.next().await.transpose()? == Some(false) {}
    Ok(())
}

async fn obstacle(
    handle: &Handle,
    cluster: &Cluster,
    has_wireguard: bool,
) -> Result<Option<String>, Stopped> {
    let Some((member, address)) = handle.live_member(0).await? else {
        return Ok(None);
    };
    handle.check_path(member).await?;
    let answer = cluster
        .reachability
        .check_reachability(member, address)
        .await;
    if !answer
        .is_ok_and(|answer| !answer.at_advertised && !answer.at_source && !is_own(answer.source))
    {
        return Ok(None);
    }
    if !has_wireguard {
        return Ok(Some(without_tunnel(cluster.context.agent().front_end())));
    }
    let paths = handle.paths().await?;
    let is_unsupported = paths
        .peers
        .get(&member)
        .is_some_and(|peer| peer.is_unsupported);
    Ok(is_unsupported.then(|| must_upgrade(&format!("the member at {address}"))))
}

fn must_upgrade(member: &str) -> String {
    format!("{member} cannot use a tunnel: upgrade all members to weft 0.4.0")
}

fn has_left(why: &str) -> Failure {
    let message = format!("this host is behind NAT, and {why}; it has left the cluster again");
    Failure::new(Code::Failed, message)
}
