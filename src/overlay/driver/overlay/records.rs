//! Validates the peer records of other nodes in the table `overlay_peers`.

use std::net::IpAddr;

use weft_contract::TableEvent;
use weft_core::{
    model::{NodeId, PeerRecord, Value},
    overlay::{PeerError, check_peer, wireguard_node},
    tables::{OVERLAY_PEERS, RowError},
};

use super::network::OverlayNetworkState;

/// Applies a peer record. An invalid record removes the peer and does not affect other records.
pub(super) fn handle_event(state: &mut OverlayNetworkState, event: &TableEvent) {
    let Ok(endpoint) = OVERLAY_PEERS.read_key(event.owner, &event.key) else {
        state.refused += 1;
        tracing::warn!(network = %state.name, owner = %event.owner, "peer record without a valid endpoint id, ignored");
        return;
    };
    let peer = event.value.as_ref().and_then(|value| {
        let peer = read_peer(event.owner, value);
        if let Err(reason) = &peer {
            state.refused += 1;
            tracing::warn!(network = %state.name, owner = %event.owner, %endpoint, %reason, "invalid peer record, ignored");
        }
        peer.ok()
    });
    state.overlay.handle_peer(endpoint, peer);
}

/// Why the record of a peer is ignored.
#[derive(Debug, thiserror::Error)]
enum InvalidRecord {
    #[error(transparent)]
    Malformed(#[from] RowError),
    #[error(transparent)]
    Unusable(#[from] PeerError),
    #[error("{0} is the address of another node")]
    ForeignAddress(IpAddr),
}

fn read_peer(owner: NodeId, value: &Value) -> Result<PeerRecord, InvalidRecord> {
    let peer = OVERLAY_PEERS.read_record(value)?;
    check_peer(&peer)?;
    if wireguard_node(peer.vtep).is_some_and(|node| node != owner) {
        return Err(InvalidRecord::ForeignAddress(peer.vtep.0));
    }
    Ok(peer)
}
