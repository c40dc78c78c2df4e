//! The inputs that every node passes to its paths.
//!
//! They have no effect before [`Paths::enable`] or [`Paths::restore_history`]. Only those two name the function that applies them,
//! so a program without tunnels, such as a light node, does not contain that code.

use std::{collections::BTreeSet, net::SocketAddr};

use super::{PathCallResult, PathMessage, Paths};
use crate::{
    membership::Membership,
    model::{Instant, NodeId},
};

/// The arguments of one method of [`Paths`]; [`apply`] shows of which.
pub(crate) enum PathInput<'a> {
    Address(NodeId, SocketAddr),
    Check(NodeId),
    Source(NodeId, SocketAddr),
    MemberUp(NodeId),
    MemberDown(NodeId),
    Removed(NodeId),
    Failure(NodeId),
    Unresponsive(&'a BTreeSet<NodeId>, Option<NodeId>),
    Message {
        from: NodeId,
        source: Option<SocketAddr>,
        port: Option<u16>,
        message: PathMessage,
    },
    Call {
        from: NodeId,
        source: SocketAddr,
        request: &'a [u8],
        reply: &'a mut Option<Vec<u8>>,
    },
    CallResult(NodeId, SocketAddr, PathCallResult),
    PortInUse(u16),
    Timeout,
}

pub(super) type ApplyInput = fn(&mut Paths, Instant, &Membership, PathInput<'_>);

impl Paths {
    pub(crate) fn handle(&mut self, now: Instant, members: &Membership, input: PathInput<'_>) {
        if let Some(apply) = self.apply {
            apply(self, now, members, input);
        }
    }
}

pub(super) fn apply(paths: &mut Paths, now: Instant, members: &Membership, input: PathInput<'_>) {
    match input {
        PathInput::Address(node, address) => paths.add_address(now, members, node, address),
        PathInput::Check(node) => paths.check(now, members, node),
        PathInput::Source(from, source) => paths.handle_source(now, members, from, source),
        PathInput::MemberUp(node) => paths.handle_member_up(now, members, node),
        PathInput::MemberDown(node) => paths.handle_member_down(now, members, node),
        PathInput::Removed(node) => paths.remove(now, members, node),
        PathInput::Failure(node) => paths.handle_failure(now, members, node),
        PathInput::Unresponsive(nodes, pinger) => paths.follow(now, members, nodes, pinger),
        PathInput::Message {
            from,
            source,
            port,
            message,
        } => paths.handle_message(now, members, from, source, port, message),
        PathInput::Call {
            from,
            source,
            request,
            reply,
        } => *reply = paths.answer_call(now, members, from, source, request),
        PathInput::CallResult(node, address, result) => {
            paths.handle_call_result(now, members, node, address, result);
        }
        PathInput::PortInUse(port) => paths.handle_port_in_use(now, members, port),
        PathInput::Timeout => paths.handle_timeout(now, members),
    }
}
