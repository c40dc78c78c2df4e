//! The encryption of container traffic on this node, for the status, the details of a network and the metrics.

use std::{collections::BTreeMap, net::SocketAddr};

use metrics::{counter, gauge};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use weft_core::{
    model::{Name, NodeId, Vtep},
    overlay::wireguard_node,
};
use weft_dataplane::WireguardKind;
use weft_driver::EncryptionView;

/// The encryption of container traffic on a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct EncryptionStatus {
    /// The implementation of WireGuard: `kernel`, `userspace` or `unavailable`.
    pub implementation: String,
    /// Why the node cannot encrypt.
    pub problem: Option<String>,
    /// The WireGuard peers; empty while the cluster has no encrypted network.
    pub peers: Vec<EncryptionPeer>,
}

/// The WireGuard tunnel to another node. All encrypted networks share it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct EncryptionPeer {
    /// The node.
    pub node: NodeId,
    /// Its name, or its id if the name is not known.
    pub name: String,
    /// Its address on the underlay.
    pub endpoint: Option<SocketAddr>,
    /// Seconds since the last handshake, if there was one. Below 180 in a working tunnel.
    pub handshake_age_s: Option<u64>,
    /// Number of bytes sent to it.
    pub sent_bytes: u64,
    /// Number of bytes received from it.
    pub received_bytes: u64,
}

pub(super) fn show(view: EncryptionView, names: &BTreeMap<NodeId, Name>) -> EncryptionStatus {
    let peers = view.peers.iter().filter_map(|peer| {
        let node = wireguard_node(Vtep(peer.config.address.into()))?;
        Some(EncryptionPeer {
            node,
            name: names
                .get(&node)
                .map_or_else(|| node.to_string(), ToString::to_string),
            endpoint: peer.config.endpoint,
            handshake_age_s: peer.handshake_age.map(|age| age.as_secs()),
            sent_bytes: peer.sent,
            received_bytes: peer.received,
        })
    });
    let mut peers: Vec<_> = peers.collect();
    peers.sort_by(|one, other| one.name.cmp(&other.name));
    let implementation = match view.implementation {
        Ok(WireguardKind::Kernel) => "kernel",
        Ok(WireguardKind::Userspace) => "userspace",
        Err(_) => "unavailable",
    };
    EncryptionStatus {
        implementation: implementation.to_owned(),
        problem: view.implementation.err(),
        peers,
    }
}

/// Records the metrics.
pub(super) fn record(status: &EncryptionStatus) {
    gauge!("weft_wireguard_info", "implementation" => status.implementation.clone()).set(1.0);
    for peer in &status.peers {
        let labels = [("peer", peer.name.clone())];
        let age = peer.handshake_age_s.map_or(f64::INFINITY, |age| age as f64);
        gauge!("weft_wireguard_handshake_age_seconds", &labels).set(age);
        counter!("weft_wireguard_sent_bytes_total", &labels).absolute(peer.sent_bytes);
        counter!("weft_wireguard_received_bytes_total", &labels).absolute(peer.received_bytes);
    }
}
