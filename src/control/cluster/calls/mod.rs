//! Asks the members of the cluster.
//!
//! [`ask_all`] asks many nodes concurrently, and returns one result for each: its answer, or an [`AskError`] that distinguishes a node
//! that is down, too old or late. [`ClusterClient`] lists the members, and sends one [request](requests::MemberRequest).
//!
//! **Invariant:** the result has every node that was to be asked. The caller decides what a missing answer means for its operation.

pub mod bench;
pub mod error;
pub mod forward;
pub(crate) mod queries;
pub mod requests;

#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

use bincode::Decode;
use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, future::BoxFuture, stream};
use tokio::time::{Instant, timeout_at};
use weft_state::{
    model::{Name, NodeId},
    wire::codec,
};
use weft_transport::{
    Handle, MemberView,
    streams::{Dialer, Service},
};

pub use self::error::AskError;
use self::requests::MemberRequest;
use crate::{Context, ControllerError, Dependencies};

/// The result of each node.
pub(crate) type NodeAnswers<T> = BTreeMap<NodeId, Result<T, AskError>>;

/// What a request causes on a node. It limits how many nodes are asked at the same time; the others are asked afterwards.
#[derive(Clone, Copy, Debug)]
pub enum RequestLoad {
    /// The node reports its state.
    Report,
    /// The node applies a change, or takes part in a benchmark.
    Change,
    /// The node sends requests to the leader before it answers.
    CallsLeader,
}

impl RequestLoad {
    const fn calls_max(self) -> usize {
        match self {
            Self::Report => 64,
            Self::Change => 32,
            Self::CallsLeader => 16,
        }
    }
}

/// Calls `ask` for each live node. A node with `None` is down, and is not asked.
pub fn ask_all<'a, N, T, F>(
    nodes: impl IntoIterator<Item = (NodeId, Option<N>)>,
    load: RequestLoad,
    ask: impl Fn(N) -> F,
) -> BoxFuture<'a, NodeAnswers<T>>
where
    T: Send + 'a,
    F: Future<Output = Result<T, AskError>> + Send + 'a,
{
    let mut calls = Vec::new();
    for (node, live) in nodes {
        let call = live.map(&ask);
        calls.push(async move {
            match call {
                Some(call) => (node, call.await),
                None => (node, Err(AskError::Down)),
            }
        });
    }
    let calls = stream::iter(calls).buffer_unordered(load.calls_max());
    calls.collect::<NodeAnswers<T>>().boxed()
}

/// Limits a call by a deadline that all nodes share, so that the time in the queue counts.
pub async fn answer_by<T>(
    deadline: Instant,
    call: impl Future<Output = Result<T, AskError>>,
) -> Result<T, AskError> {
    let late = |_elapsed| AskError::TimedOut("it has not answered in time".to_owned());
    timeout_at(deadline, call).await.map_err(late)?
}

/// Returns the answers, without the nodes that have given none.
pub(crate) fn answered<T>(answers: NodeAnswers<T>) -> BTreeMap<NodeId, T> {
    let answers = answers.into_iter();
    answers
        .filter_map(|(node, answer)| Some((node, answer.ok()?)))
        .collect()
}

/// Sends requests to members.
#[derive(Clone)]
pub struct ClusterClient {
    context: Context,
    handle: Handle,
    dialer: Dialer,
}

impl ClusterClient {
    pub fn new(parts: &Dependencies, context: &Context) -> Self {
        Self {
            context: context.clone(),
            handle: parts.handle.clone(),
            dialer: parts.dialer.clone(),
        }
    }

    /// Calls [`ask_all`] for the admitted members, this node included. Returns the results in the order of the names.
    pub async fn ask_members<T, F>(
        &self,
        load: RequestLoad,
        ask: impl Fn(MemberView) -> F,
    ) -> Result<Vec<(Name, Result<T, AskError>)>, ControllerError>
    where
        T: Send,
        F: Future<Output = Result<T, AskError>> + Send,
    {
        let names = self.context.admitted_names().await?;
        let members = self.handle.members().await?;
        let answers = ask_all(admitted(&names, members), load, ask).await;
        Ok(with_names(names, answers))
    }

    /// Sends a request to another node, and decodes the answer.
    pub async fn ask<T: Decode<()>>(
        &self,
        node: NodeId,
        address: SocketAddr,
        request: &MemberRequest,
        within: Duration,
    ) -> Result<T, AskError> {
        let answer = self.call(node, address, request, within).await?;
        Ok(codec::decode(&answer)?)
    }

    /// Sends a request to another node, and returns the bytes of the answer.
    pub async fn call(
        &self,
        node: NodeId,
        address: SocketAddr,
        request: &MemberRequest,
        within: Duration,
    ) -> Result<Bytes, AskError> {
        let request = codec::encode(request).into();
        let dialer = &self.dialer;
        let call = dialer.call(node, address, Service::Keys, request, within);
        Ok(call.await?)
    }
}

/// Returns each admitted node, with its state if it is alive.
fn admitted(
    names: &BTreeMap<NodeId, Name>,
    members: Vec<MemberView>,
) -> Vec<(NodeId, Option<MemberView>)> {
    let alive = members.into_iter().filter(|member| member.state.is_alive());
    let mut alive: BTreeMap<_, _> = alive.map(|member| (member.node, member)).collect();
    let nodes = names.keys();
    nodes.map(|node| (*node, alive.remove(node))).collect()
}

/// Replaces the ids of nodes with their names, and sorts by name.
fn with_names<T>(
    mut names: BTreeMap<NodeId, Name>,
    answers: NodeAnswers<T>,
) -> Vec<(Name, Result<T, AskError>)> {
    let answers = answers.into_iter();
    let named = answers.filter_map(|(node, answer)| Some((names.remove(&node)?, answer)));
    let mut named: Vec<_> = named.collect();
    named.sort_by(|one, other| one.0.cmp(&other.0));
    named
}
