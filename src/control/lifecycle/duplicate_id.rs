//! Keeps a copy of a data directory from taking the identity of the running original.
//!
//! A starting node asks the members for the address of its id, and looks for a daemon or its containers there. If none answers and its address has
//! changed, it may be a clone whose link is not up yet. It then serves its own containers, but sends no datagram and no request until it
//! has repeated the check.

use std::{
    collections::BTreeSet,
    fs, io,
    net::SocketAddr,
    path::{Path, PathBuf},
    pin::pin,
    time::Duration,
};

use bytes::Bytes;
use futures_util::{StreamExt, future::join_all, stream::FuturesUnordered};
use tokio::{
    net::TcpStream,
    time::{sleep, timeout},
};
use weft_agent::{
    address::Advertised,
    search::{MemberSearch, ask},
};
use weft_cluster::{Code, Failure, Faults, ask_for_containers, is_removal_error};
use weft_state::{
    front_end::FrontEnd,
    model::{Boot, NodeId, nearest_first},
    node::decode_member_list,
};
use weft_transport::{
    RetryLog,
    host_address::is_own,
    streams::{Dialer, Limits},
};

use super::{DaemonError, known_members::removed};

/// The file in the data directory that makes the next start wait too.
const UNCHECKED_FILE: &str = "unchecked";
/// Number of members that are asked for this node's address first, and in all.
const ASKED_FIRST: usize = 3;
const ASKED_MAX: usize = 8;
/// Time for an answer of the first members before the others are asked.
const ASK_OTHERS_AFTER: Duration = Duration::from_millis(500);
/// Interval at which a waiting node looks for a member.
const SEARCH_EVERY: Duration = Duration::from_millis(500);

/// Time limit for a connection to the former address.
const HOST_ANSWERS_WITHIN: Duration = Duration::from_millis(500);
/// Time in which the members notice that a daemon has stopped, or that a host has lost its address.
const CHANGE_NOTICED_WITHIN: Duration = Duration::from_secs(8);

/// A check that is still to be done.
pub(super) struct PendingCheck {
    file: PathBuf,
}

/// What the members have answered about this node.
pub(super) struct KnownIdentity {
    /// Its highest boot number that one of them knows; `None` if none lists it.
    pub(super) boot: Option<Boot>,
}

/// Returns an error if the cluster has removed this node, or if another daemon runs with the same node id. Returns `None` if none of
/// `others` has answered.
///
/// Such a daemon is searched at the last address of this data directory, and at the address that other members report.
pub(super) async fn reject(
    dialer: &Dialer,
    advertised: &Advertised,
    others: &[(NodeId, SocketAddr)],
    front: &FrontEnd,
) -> Result<Option<KnownIdentity>, DaemonError> {
    let node = dialer.tls().node();
    let identity_in = |reply: &[u8]| {
        let mut members = decode_member_list(reply).unwrap_or_default().into_iter();
        members
            .find(|member| member.identity.node == node)
            .map(|member| member.identity)
    };
    let others = others.iter().copied().filter(|(other, _)| *other != node);
    let mut members = nearest_first(node, others, |(other, _)| *other);
    members.truncate(ASKED_MAX);
    // NAT may lead a former address to this daemon.
    let answer = async |addr| {
        let reply = ask(dialer, node, addr).await.ok()?;
        let address = identity_in(&reply).map(|identity| identity.addr);
        (address != Some(advertised.address)).then_some(addr)
    };
    let elsewhere = |addr: &SocketAddr| !advertised.reaches_this_node(*addr);
    let at_former = join_all(advertised.former.filter(elsewhere).map(answer));
    let (replies, at_former) = tokio::join!(ask_members(dialer, &members, front), at_former);
    let replies = replies?;
    let is_answered = !replies.is_empty();
    let identities = replies.iter().filter_map(|reply| identity_in(reply));
    let boot = identities.clone().map(|identity| identity.boot).max();
    let reported: BTreeSet<SocketAddr> = identities.map(|identity| identity.addr).collect();
    let is_foreign = |addr: &SocketAddr| elsewhere(addr) && !is_own(addr.ip());
    let left = reported
        .iter()
        .chain(&advertised.former)
        .copied()
        .find(is_foreign);
    let new = reported
        .into_iter()
        .filter(|addr| elsewhere(addr) && Some(*addr) != advertised.former);
    let at_reported = join_all(new.map(answer).collect::<Vec<_>>()).await;
    let Some(addr) = at_former.into_iter().chain(at_reported).flatten().next() else {
        if let Some(left) = left.filter(|_| is_answered && !advertised.may_be_translated()) {
            reject_if_containers_run(dialer, &members, left, front).await?;
        }
        return Ok(is_answered.then_some(KnownIdentity { boot }));
    };
    let message = format!(
        "a daemon with the id {node} of this node already runs at {addr}; if the data directory was copied, stop that daemon, or join with an empty {}",
        front.data_dir
    );
    Err(Failure::new(Code::NameTaken, message).into())
}

/// Returns the member lists of the first members. If none of them answers soon, it also asks the others.
async fn ask_members(
    dialer: &Dialer,
    members: &[(NodeId, SocketAddr)],
    front: &FrontEnd,
) -> Result<Vec<Bytes>, DaemonError> {
    let (first, others) = members.split_at(members.len().min(ASKED_FIRST));
    let ask = |&(member, addr): &(NodeId, SocketAddr)| ask(dialer, member, addr);
    let mut pending: FuturesUnordered<_> = first.iter().map(ask).collect();
    let mut others = Some(others);
    let mut late = pin!(sleep(ASK_OTHERS_AFTER));
    let mut replies = Vec::new();
    loop {
        let reply = tokio::select! {
            reply = pending.next() => reply,
            () = &mut late, if others.is_some() => None,
        };
        match reply {
            // Further answers could only show a removal, and a member that has just crashed would delay the start.
            Some(Ok(reply)) if dialer.tls().has_shared_secret() => return Ok(vec![reply]),
            Some(Ok(reply)) => replies.push(reply),
            Some(Err(error)) if is_removal_error(&error) => return Err(removed(front)),
            Some(Err(_no_answer)) => {}
            None => match others.take() {
                Some(others) if replies.is_empty() => pending.extend(others.iter().map(ask)),
                Some(_) => {}
                None => return Ok(replies),
            },
        }
    }
}

/// Returns an error if the containers of this node answer at the address that it has `left`.
async fn reject_if_containers_run(
    dialer: &Dialer,
    members: &[(NodeId, SocketAddr)],
    left: SocketAddr,
    front: &FrontEnd,
) -> Result<(), DaemonError> {
    let are_running = async || {
        let asked = members
            .iter()
            .map(|(member, addr)| ask_for_containers(dialer, *member, *addr));
        join_all(Vec::from_iter(asked)).await.contains(&Some(left))
    };
    let connected = timeout(HOST_ANSWERS_WITHIN, TcpStream::connect(left));
    let (connected, is_away) = tokio::join!(connected, are_running());
    let has_host = connected.is_ok_and(|connected| {
        connected
            .err()
            .is_none_or(|error| error.kind() == io::ErrorKind::ConnectionRefused)
    });
    if !has_host && !is_away {
        return Ok(());
    }
    sleep(CHANGE_NOTICED_WITHIN).await;
    if !are_running().await {
        return Ok(());
    }
    let message = format!(
        "the containers of this node run at {}, where its daemon is away; if the data directory was copied, stop that host, or join with an empty {}",
        left.ip(),
        front.data_dir
    );
    Err(Failure::new(Code::NameTaken, message).into())
}

impl PendingCheck {
    /// Mutes the dialer if the node must wait. `is_settled`: it has no other members, or one has answered.
    pub(super) fn begin(
        dialer: &Dialer,
        advertised: &Advertised,
        data: Option<&Path>,
        is_settled: bool,
    ) -> Option<Self> {
        // A node without a data directory has no copy.
        let check = Self {
            file: data?.join(UNCHECKED_FILE),
        };
        let own = advertised.address.ip();
        let has_moved = advertised.former.is_some_and(|former| former.ip() != own)
            || !(is_own(own) || advertised.may_be_translated());
        if is_settled || !(has_moved || check.file.exists()) {
            check.remove_file();
            return None;
        }
        if let Err(error) = fs::write(&check.file, "") {
            tracing::warn!(%error, "cannot store that the identity of this node is unchecked: the next start does not wait");
        }
        dialer.set_muted(true);
        Some(check)
    }

    /// Repeats the check until a member answers, and then lets the node send.
    pub(super) async fn complete(self, search: &MemberSearch) -> Result<(), DaemonError> {
        let report = |warnings| {
            let faults = Faults {
                problems: Vec::new(),
                warnings,
            };
            search.reachability.report_faults("identity", faults);
        };
        report(vec!["this node has started without its former address, and has reached no member since: it could be a copy, so it sends no gossip until one answers".to_owned()]);
        let dialer = Dialer::new(search.dialer.tls().clone(), &Limits::default());
        let log = RetryLog::default();
        for turn in 0.. {
            let found = search
                .nodes_in_reach(&log, turn)
                .await
                .map_err(anyhow::Error::from)?;
            if !found.is_empty()
                && reject(&dialer, &search.advertised, &found, search.host.front_end())
                    .await?
                    .is_some()
            {
                break;
            }
            sleep(SEARCH_EVERY).await;
        }
        search.dialer.set_muted(false);
        self.remove_file();
        report(Vec::new());
        Ok(())
    }

    fn remove_file(&self) {
        // It may be missing. A remaining one only repeats the check.
        let _ = fs::remove_file(&self.file);
    }
}
