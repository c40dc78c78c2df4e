//! Shows the encryption of a node in `weft status` and `weft network inspect`.

use std::cmp::Reverse;

use indicatif::DecimalBytes;
use weft_api::http::encryption::{EncryptionPeer, EncryptionStatus};

use super::output::Tone;

/// Maximum number of peers in the text: those with the oldest handshakes.
const PEERS_MAX: usize = 10;

/// Shows the implementation, and each peer on its own line.
pub(super) fn show_encryption(status: &EncryptionStatus) -> String {
    let mut lines = vec![match &status.problem {
        Some(problem) => Tone::Warning.paint(&format!(
            "this node cannot join encrypted networks: {problem}"
        )),
        None => status.implementation.clone(),
    }];
    let mut peers: Vec<_> = status.peers.iter().collect();
    peers.sort_by_key(|peer| Reverse(peer.handshake_age_s.unwrap_or(u64::MAX)));
    lines.extend(peers.iter().copied().take(PEERS_MAX).map(show_peer));
    if peers.len() > PEERS_MAX {
        lines.push(format!(
            "{} more peers, see --json",
            peers.len() - PEERS_MAX
        ));
    }
    lines.join("\n           ")
}

fn show_peer(peer: &EncryptionPeer) -> String {
    let handshake = match peer.handshake_age_s {
        Some(age) => format!("handshake {age} s ago"),
        None => Tone::Warning.paint("no handshake"),
    };
    let [sent, received] = [peer.sent_bytes, peer.received_bytes].map(DecimalBytes);
    format!(
        "{}: {handshake}, {sent} sent, {received} received",
        peer.name
    )
}
