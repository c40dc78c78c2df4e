//! Requests that replace UDP datagrams where a firewall drops them; see `udp_paths`.

use std::time::Duration;

use super::{
    DATAGRAMS, LAST_DATAGRAM, Node, NodeStreamError, Transmit, udp_paths::CheckStep, with_type,
};
use crate::{
    model::{Instant, NodeId, Now},
    netdb::{CallId, StreamCall},
    wire::{
        codec,
        record::{Batch, RecordKind},
    },
};

impl Node {
    /// Performs the steps of path checks that are due.
    pub(super) fn check_udp_paths(&mut self, now: Instant) {
        (self.udp_paths).forget_ended(now, |node| self.membership.is_alive(node));
        while let Some(step) = self.udp_paths.poll_step(now) {
            match step {
                CheckStep::Send(to) => self.send_over_udp(to),
                CheckStep::Ask(to) => self.calls.push_back(StreamCall {
                    id: CallId::datagrams(to),
                    request: vec![LAST_DATAGRAM],
                }),
            }
        }
    }

    /// Sends a datagram without new information over UDP, even if UDP is blocked.
    fn send_over_udp(&mut self, node: NodeId) {
        let mut batch = Batch::new();
        let _fits = batch.push(RecordKind::VERSION, &[self.versions.newest()]);
        let version = self.versions.common_with(node);
        if let Some(to) = self.datagram_address(node)
            && let Ok(datagram) = self.sealer.seal_in(version, node, batch.as_bytes())
        {
            self.stats.datagrams_sent += 1;
            self.stats.datagram_bytes_sent += datagram.len() as u64;
            self.ready.push_back(Transmit { to, datagram });
        }
    }

    /// Returns the next request with datagrams.
    pub(super) fn poll_streamed_datagrams(&mut self) -> Option<StreamCall> {
        let (to, datagrams) = self.udp_paths.poll_request()?;
        let datagrams: Vec<&[u8]> = datagrams.iter().map(|datagram| &datagram[..]).collect();
        Some(StreamCall {
            id: CallId::datagrams(to),
            request: with_type(DATAGRAMS, &codec::encode(&datagrams)),
        })
    }

    /// Handles datagrams that a member has sent on a stream.
    pub(super) fn handle_streamed_datagrams(
        &mut self,
        now: Now,
        from: NodeId,
        datagrams: &[u8],
    ) -> Result<Vec<u8>, NodeStreamError> {
        let datagrams: Vec<Vec<u8>> =
            codec::decode(datagrams).map_err(NodeStreamError::Datagrams)?;
        self.udp_paths.record_streamed(now.instant, from);
        for datagram in datagrams {
            // As over UDP, rejected datagrams are counted and skipped.
            if let Ok(opened) = self.opener.open(&datagram)
                && opened.from == from
            {
                let _rejected = self.handle_opened(now, &opened);
                self.handle_backlog(now, usize::MAX);
            }
        }
        Ok(vec![DATAGRAMS])
    }

    /// Returns how many milliseconds ago the last datagram of a member arrived over UDP.
    pub(super) fn report_last_datagram(&self, now: Instant, from: NodeId) -> Vec<u8> {
        let last = self.udp_paths.last_received(now, from);
        let last = last.map(|last| u64::try_from(last.as_millis()).unwrap_or(u64::MAX));
        with_type(LAST_DATAGRAM, &codec::encode(&last))
    }

    /// Handles the reply to one of these requests.
    pub(super) fn handle_datagrams_reply(
        &mut self,
        now: Instant,
        from: NodeId,
        reply: &[u8],
    ) -> Result<(), NodeStreamError> {
        match reply.split_first() {
            Some((&DATAGRAMS, [])) => self.udp_paths.handle_delivered(from),
            Some((&LAST_DATAGRAM, last)) => {
                let last: Option<u64> = codec::decode(last).map_err(NodeStreamError::Datagrams)?;
                self.udp_paths
                    .handle_answer(now, from, last.map(Duration::from_millis));
            }
            Some(_) | None => {
                self.udp_paths.handle_failed(now, from);
                return Err(NodeStreamError::Unknown);
            }
        }
        Ok(())
    }
}
