//! The tunnels to other nodes: their MTUs, and the probes that find faults on the way.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::{Arc, PoisonError},
    time::Duration,
};

use tokio::time::{Instant, MissedTickBehavior};
use tracing_mutex::stdsync::{Mutex, MutexGuard, RwLock, RwLockReadGuard};
use weft_core::{
    model::{self, NetworkId, NodeId, Vni, Vtep},
    overlay::{
        DataplaneState, Link, LinkId, PacketSize, Probe, ProbeKey, ProbeKind, ProbeMessage, Tunnel,
        TunnelFault, TunnelProbes, TunnelSettings, Underlay, UnderlayRecord, wireguard_address,
        wireguard_node,
    },
};
use weft_dataplane::ProbePath;

use super::{Encryption, Overlay};

/// Interval at which the list of tunnels is updated.
const UPDATE_EVERY: Duration = Duration::from_secs(5);

/// The tunnels of one network, as last written to the kernel. `None` while this node has no endpoint in it.
pub(super) type NetworkTunnels = Arc<RwLock<Option<Arc<TunnelsOfNetwork>>>>;

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct TunnelsOfNetwork {
    /// The lowest VNI.
    vni: Vni,
    port: u16,
    source: IpAddr,
    mtu: u32,
    members: BTreeSet<Vtep>,
}

impl TunnelsOfNetwork {
    pub(super) fn of(plane: &DataplaneState) -> Option<Self> {
        let (vni, port, source, mtu) = plane.links.iter().find_map(|(id, link)| {
            let (
                LinkId::Vxlan(vni),
                Link::Vxlan {
                    port, source, mtu, ..
                },
            ) = (id, link)
            else {
                return None;
            };
            Some((*vni, *port, *source, *mtu))
        })?;
        let members = plane.allowlists.get(&vni)?.members.clone();
        Some(Self {
            vni,
            port,
            source,
            mtu,
            members,
        })
    }

    fn is_encrypted(&self) -> bool {
        wireguard_node(Vtep(self.source)).is_some()
    }

    /// Returns `None` unless the source filter admits the node.
    pub(super) fn path_to_member(&self, vtep: Vtep) -> Option<ProbePath> {
        self.members.contains(&vtep).then(|| self.path(vtep))
    }

    fn path(&self, vtep: Vtep) -> ProbePath {
        ProbePath {
            source: self.source,
            vtep,
            port: self.port,
            vni: self.vni,
        }
    }
}

/// The published underlays of other nodes.
#[derive(Debug, Default)]
pub(super) struct Underlays(RwLock<UnderlayTable>);

#[derive(Debug, Default)]
struct UnderlayTable {
    records: BTreeMap<NodeId, UnderlayRecord>,
    nodes: BTreeMap<Vtep, NodeId>,
}

impl UnderlayTable {
    /// Returns the node with this VTEP, if it has published its underlay.
    fn find(&self, vtep: Vtep) -> Option<(NodeId, &UnderlayRecord)> {
        let node = wireguard_node(vtep).or_else(|| self.nodes.get(&vtep).copied())?;
        Some((node, self.records.get(&node)?))
    }
}

impl Underlays {
    /// Returns the smallest MTU of a network that the underlays of these nodes permit.
    pub(super) fn mtu_limit(&self, vteps: impl Iterator<Item = Vtep>) -> u32 {
        let table = self.read();
        let limits = vteps.filter_map(|vtep| Some(network_mtu(vtep, table.find(vtep)?.1)));
        limits.min().unwrap_or(u32::MAX)
    }

    /// Returns the underlays of the nodes with these VTEPs, as far as they are published.
    pub(super) fn of(&self, vteps: impl Iterator<Item = Vtep>) -> Vec<Underlay> {
        let table = self.read();
        let records = vteps.filter_map(|vtep| table.find(vtep));
        records.map(|(_, record)| underlay_of(record)).collect()
    }

    /// Returns the tunnel endpoint of any node.
    pub(super) fn first(&self) -> Option<Vtep> {
        self.read().nodes.keys().next().copied()
    }

    fn node(&self, vtep: Vtep) -> Option<NodeId> {
        self.read().find(vtep).map(|(node, _)| node)
    }

    fn record(&self, node: NodeId) -> Option<UnderlayRecord> {
        self.read().records.get(&node).cloned()
    }

    /// Replaces the record of a node. Returns the previous one.
    fn set(&self, node: NodeId, record: Option<UnderlayRecord>) -> Option<UnderlayRecord> {
        let mut table = self.0.write().unwrap_or_else(PoisonError::into_inner);
        let before = table.records.remove(&node);
        if let Some(before) = &before
            && table.nodes.get(&before.vtep) == Some(&node)
        {
            table.nodes.remove(&before.vtep);
        }
        if let Some(record) = record {
            table.nodes.insert(record.vtep, node);
            table.records.insert(node, record);
        }
        before
    }

    fn read(&self) -> RwLockReadGuard<'_, UnderlayTable> {
        // After a panic, at most one record is missing until its next change.
        self.0.read().unwrap_or_else(PoisonError::into_inner)
    }
}

fn underlay_of(record: &UnderlayRecord) -> Underlay {
    Underlay {
        vtep: record.vtep,
        is_own: false,
        mtu: record.mtu,
    }
}

fn network_mtu(vtep: Vtep, record: &UnderlayRecord) -> u32 {
    let underlay = underlay_of(record);
    let underlay = wireguard_node(vtep).map_or(underlay, |node| underlay.encrypted(node));
    underlay.settings().mtu
}

/// The probes of this node.
#[derive(Debug, Default)]
pub(super) struct TunnelProber(Mutex<ProbingState>);

#[derive(Debug, Default)]
struct ProbingState {
    /// This node and its key, after it has published them.
    own: Option<(NodeId, ProbeKey)>,
    probes: TunnelProbes,
    paths: BTreeMap<Tunnel, ProbePath>,
    /// The path of the last probe, while checks are running.
    probed: Option<ProbePath>,
    /// The nodes that cannot respond, because their daemon is away.
    away: BTreeSet<NodeId>,
    /// The time of the last update.
    now: model::Instant,
    /// The time at which the clock of the probes was first read.
    start: Option<Instant>,
}

impl TunnelProber {
    fn lock(&self) -> MutexGuard<'_, ProbingState> {
        // A panic can at most lose the result of a check, which is repeated.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn now(&self) -> model::Instant {
        model::Instant::from_start(self.start().elapsed())
    }

    fn start(&self) -> Instant {
        *self.lock().start.get_or_insert_with(Instant::now)
    }

    pub(super) fn with<T>(&self, work: impl FnOnce(&mut TunnelProbes) -> T) -> T {
        work(&mut self.lock().probes)
    }

    /// Returns this node, after it has published its key.
    pub(super) fn own_node(&self) -> Option<NodeId> {
        self.lock().own.map(|(node, _)| node)
    }

    /// Returns when the next probe is due. `None` if the next update of the tunnels is early enough.
    fn next_poll(&self) -> Option<model::Instant> {
        let state = self.lock();
        let is_active = state.own.is_some() && !state.paths.is_empty() && !state.probes.is_idle();
        is_active.then(|| state.probes.poll_timeout())
    }

    /// Returns the faults, and whether no other node responds.
    pub(super) fn faults(&self) -> (Vec<(Tunnel, TunnelFault)>, bool) {
        let state = self.lock();
        let faults = state.probes.faults(state.now).collect();
        (faults, state.probes.is_isolated())
    }
}

impl Overlay {
    /// Starts to probe. This node publishes the key with its underlay.
    pub fn start_probes(&self, node: NodeId, key: ProbeKey) {
        self.probing.lock().own = Some((node, key));
    }

    /// Sets the published record of another node; `None` when it is removed.
    pub fn set_underlay_of(&self, node: NodeId, record: Option<UnderlayRecord>) {
        let mtu = |record: &UnderlayRecord| record.mtu;
        let (now, is_first) = (record.as_ref().map(mtu), self.underlays.first().is_none());
        let before = self.underlays.set(node, record).as_ref().map(mtu);
        let own = self.underlay();
        let is_smaller = |mtu: Option<u32>| mtu.is_some_and(|mtu| mtu < own.mtu);
        // The route to the first other node selects the interface.
        if is_first || (now != before && (is_smaller(now) || is_smaller(before))) {
            self.mtu_limits_changed.notify_one();
        }
    }

    /// Sets the nodes with [stale](weft_core::stale) entries. Their tunnels are not probed, and keep their preshared keys.
    pub async fn set_away(&self, nodes: BTreeSet<NodeId>) {
        if std::mem::replace(&mut self.probing.lock().away, nodes.clone()) == nodes {
            return;
        }
        self.update_tunnels();
        if let Some(encryption) = self.encryption() {
            encryption.set_away(nodes).await;
        }
    }

    /// Probes the tunnels to other nodes, and responds to their probes. Runs until it is dropped.
    pub(super) async fn probe_tunnels(&self) {
        let start = self.probing.start();
        let mut update = tokio::time::interval(UPDATE_EVERY);
        update.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let next = self.probing.next_poll();
            let due = start + next.unwrap_or_default().since_start();
            tokio::select! {
                _ = update.tick() => drop(self.update_tunnels()),
                () = tokio::time::sleep_until(due), if next.is_some() => {}
                (network, bytes) = self.dataplane.next_probe() => {
                    self.handle_probe(self.probing.now(), network, &bytes);
                }
            }
            self.send_probes(self.probing.now());
        }
    }

    /// Returns the tunnels.
    pub(super) fn update_tunnels(&self) -> BTreeMap<Tunnel, (ProbePath, PacketSize)> {
        let tunnels = self.list_tunnels();
        let sizes = tunnels.iter().map(|(tunnel, (_, size))| (*tunnel, *size));
        let mut state = self.probing.lock();
        state.probes.set_tunnels(&sizes.collect());
        state.paths = tunnels
            .iter()
            .map(|(tunnel, (path, _))| (*tunnel, *path))
            .collect();
        tunnels
    }

    /// Lists the nodes that have endpoints in the same networks as this one, and respond to probes.
    pub(super) fn list_tunnels(&self) -> BTreeMap<Tunnel, (ProbePath, PacketSize)> {
        let mut found = BTreeMap::new();
        let (networks, away) = (self.all_networks(), self.probing.lock().away.clone());
        for tunnels in networks.iter().filter_map(|network| network.tunnels()) {
            for vtep in &tunnels.members {
                let Some(node) = self.underlays.node(*vtep).filter(|it| !away.contains(it)) else {
                    continue;
                };
                let tunnel = self.tunnel_to(node, &tunnels);
                let overhead = match vtep.0 {
                    IpAddr::V4(_) => TunnelSettings::OVERHEAD,
                    IpAddr::V6(_) => TunnelSettings::OVERHEAD_V6,
                };
                let size = PacketSize {
                    mtu: tunnels.mtu,
                    overhead: overhead + self.wireguard_overhead(tunnel),
                };
                found.entry(tunnel).or_insert((tunnels.path(*vtep), size));
            }
        }
        found
    }

    fn tunnel_to(&self, node: NodeId, tunnels: &TunnelsOfNetwork) -> Tunnel {
        let encryption = self.encryption().filter(|_| tunnels.is_encrypted());
        Tunnel {
            node,
            port: tunnels.port,
            wireguard_port: encryption.map(Encryption::port),
        }
    }

    fn wireguard_overhead(&self, tunnel: Tunnel) -> u32 {
        tunnel
            .wireguard_port
            .map_or(0, |_| self.underlay().wireguard_overhead())
    }

    /// Updates the tunnels at once if the path of a check has ended. Otherwise its further probes would count as lost.
    fn drop_ended_path(&self) {
        let Some(path) = self.probing.lock().probed else {
            return;
        };
        let networks = self.all_networks();
        let mut all = networks.iter().filter_map(|network| network.tunnels());
        if !all.any(|tunnels| tunnels.path_to_member(path.vtep) == Some(path)) {
            self.probing.lock().probed = None;
            self.update_tunnels();
        }
    }

    pub(super) fn send_probes(&self, now: model::Instant) {
        self.drop_ended_path();
        let mut state = self.probing.lock();
        state.now = now;
        let Some((own, _)) = state.own else {
            return;
        };
        let probes = state.probes.poll(now);
        let paths = probes
            .into_iter()
            .map(|probe| (probe, state.paths.get(&probe.tunnel).copied()));
        let paths: Vec<(Probe, Option<ProbePath>)> = paths.collect();
        if state.probes.is_idle() || !paths.is_empty() {
            state.probed = paths.last().and_then(|(_, path)| *path);
        }
        drop(state);
        for (probe, path) in paths {
            if let Some(path) = path {
                self.send_probe(own, probe, &path);
            }
        }
    }

    pub(super) fn send_probe(&self, own: NodeId, probe: Probe, path: &ProbePath) {
        let kind = match probe.is_thorough {
            true => ProbeKind::ThoroughRequest,
            false => ProbeKind::Request,
        };
        let message = ProbeMessage {
            kind,
            from: own,
            to: probe.tunnel.node,
            number: probe.number,
        };
        let overhead = self.wireguard_overhead(probe.tunnel);
        self.send_message(path, message, probe.size.saturating_sub(overhead));
    }

    /// Handles a message of another node. Messages that are not authentic are ignored.
    pub(super) fn handle_probe(&self, now: model::Instant, network: NetworkId, bytes: &[u8]) {
        let Some((own, key)) = self.probing.lock().own else {
            return;
        };
        let message = ProbeMessage::open(bytes, &key);
        let Some(message) = message.filter(|message| message.to == own) else {
            return;
        };
        self.measurements.handle_message(now, message);
        let is_thorough = message.kind == ProbeKind::ThoroughRequest;
        if message.kind == ProbeKind::Response {
            let probes = &mut self.probing.lock().probes;
            probes.handle_response(now, message.from, message.number);
            return;
        }
        let tunnels = self
            .network(network)
            .ok()
            .and_then(|network| network.tunnels());
        let sender = self.underlays.record(message.from);
        let Some((tunnels, sender)) = tunnels.zip(sender) else {
            return;
        };
        let tunnel = self.tunnel_to(message.from, &tunnels);
        self.probing
            .lock()
            .probes
            .handle_request(now, tunnel, is_thorough);
        let response = ProbeMessage {
            kind: ProbeKind::Response,
            from: own,
            to: message.from,
            number: message.number,
        };
        let vtep = match tunnels.is_encrypted() {
            true => Vtep(wireguard_address(message.from).into()),
            false => sender.vtep,
        };
        self.send_message(&tunnels.path(vtep), response, 0);
    }

    pub(super) fn send_message(&self, path: &ProbePath, message: ProbeMessage, size: u32) {
        let Some(recipient) = self.underlays.record(message.to) else {
            return;
        };
        let payload = message.seal(&recipient.key);
        if let Err(error) = self.dataplane.send_probe(path, &payload, size) {
            tracing::trace!(to = %path.vtep.0, %error, "tunnel probe not sent, counted as lost");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_without_tunnels_does_not_wake_up() {
        let probing = TunnelProber::default();
        assert_eq!(probing.next_poll(), None);

        probing.lock().own = Some((NodeId(1), ProbeKey::default()));

        assert_eq!(probing.next_poll(), None);
    }
}
