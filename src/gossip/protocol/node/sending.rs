//! Combines the records for each destination into encrypted datagrams.

use std::{collections::BTreeMap, net::SocketAddr};

use super::{Node, Transmit};
use crate::{
    model::NodeId,
    netdb::CallId,
    wire::record::{Batch, RECIPIENT_BOOT_LEN, RecordKind},
};

impl Node {
    /// Returns the next datagram to send. Records for the same node share datagrams.
    pub fn poll_transmit(&mut self) -> Option<Transmit> {
        if self.ready.is_empty() {
            self.build_datagrams();
        }
        self.ready.pop_front()
    }

    /// Returns the number of records that were dropped because they do not fit into a datagram. Each one is a defect.
    pub fn oversized_records(&self) -> u64 {
        self.oversized_records
    }

    fn build_datagrams(&mut self) {
        self.encrypt_path_messages();
        let mut batches: BTreeMap<(NodeId, SocketAddr), Batch> = BTreeMap::new();
        while let Some((to, kind, body)) = self.custom_records.pop_front() {
            match self.membership.address(to) {
                Some(addr) => self.add(&mut batches, to, addr, kind, &body),
                None => self.stats.unaddressed += 1,
            }
        }
        while let Some(record) = self.membership.poll_transmit() {
            self.add(
                &mut batches,
                record.to,
                record.addr,
                record.kind,
                &record.body,
            );
        }
        while let Some(record) = self.netdb.poll_transmit() {
            match self.membership.address(record.to) {
                Some(addr) => {
                    self.add_recipient_boot(&mut batches, record.to, addr, record.body.len());
                    self.add(&mut batches, record.to, addr, record.kind, &record.body);
                }
                None => self.stats.unaddressed += 1,
            }
        }
        for ((to, addr), mut batch) in batches {
            // If there is no space left, the next datagram contains the version.
            if let Some(newest) = self
                .versions
                .to_announce(to)
                .filter(|_| batch.has_room_for(1))
            {
                let _full = batch.push(RecordKind::VERSION, &[newest]);
            }
            self.encrypt(to, addr, &batch);
        }
    }

    /// Adds the boot number of the receiver before a network DB record. After a restart, the receiver has lost its
    /// state and must not accept a recorded datagram again.
    fn add_recipient_boot(
        &mut self,
        batches: &mut BTreeMap<(NodeId, SocketAddr), Batch>,
        to: NodeId,
        addr: SocketAddr,
        body: usize,
    ) {
        let boot = self.boot_of(to);
        let batch = batches.entry((to, addr)).or_default();
        if !batch.has_room_for(RECIPIENT_BOOT_LEN + body) {
            let full = std::mem::take(batch);
            self.encrypt(to, addr, &full);
        }
        if let Some(batch) = batches.get_mut(&(to, addr))
            && let Err(error) = batch.set_recipient_boot(boot)
        {
            tracing::warn!(%error, "no space for the receiver boot record in a datagram, omitted");
        }
    }

    fn add(
        &mut self,
        batches: &mut BTreeMap<(NodeId, SocketAddr), Batch>,
        to: NodeId,
        addr: SocketAddr,
        kind: RecordKind,
        body: &[u8],
    ) {
        self.sent.add_record(kind, body);
        let batch = batches.entry((to, addr)).or_default();
        if !batch.has_room_for(body.len()) {
            let full = std::mem::take(batch);
            self.encrypt(to, addr, &full);
        }
        if let Some(batch) = batches.get_mut(&(to, addr))
            && let Err(error) = batch.push(kind, body)
        {
            self.oversized_records += 1;
            tracing::warn!(%error, ?kind, "record too large for a datagram, dropped");
        }
    }

    fn encrypt(&mut self, to: NodeId, addr: SocketAddr, batch: &Batch) {
        if batch.is_empty() {
            return;
        }
        let version = self.versions.common_with(to);
        match self.sealer.seal_in(version, to, batch.as_bytes()) {
            Ok(datagram) => {
                self.stats.datagrams_sent += 1;
                self.stats.datagram_bytes_sent += datagram.len() as u64;
                let addr = self.paths.datagram_address(to).unwrap_or(addr);
                if let Some(datagram) = self.udp_paths.enqueue(to, datagram)
                    && !self.paths.is_foreign(to, addr)
                {
                    self.ready.push_back(Transmit { to: addr, datagram });
                }
            }
            Err(error) => tracing::error!(%error, "datagram encryption failed, not sent"),
        }
    }

    /// Returns the address for a stream request.
    pub fn address_for(&self, call: CallId) -> Option<SocketAddr> {
        if call.started_at().is_some() || call.is_datagrams() {
            self.membership.stream_address(call.to)
        } else {
            self.membership.address(call.to)
        }
    }
}
