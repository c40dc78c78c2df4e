//! A test of all tunnels on request, for `weft status --check`. The periodic probes need 30 s for each node.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tokio::{
    sync::{Mutex, watch},
    time::timeout,
};

use super::Overlay;
use crate::core::{
    model::NodeId,
    overlay::{ProbeKind, ProbeMessage, Tunnel},
};

/// Number of probes for each tunnel, and the time between them. Together they are longer than a node needs to set up a new tunnel.
const ROUNDS: usize = 10;
const ROUND_EVERY: Duration = Duration::from_millis(300);

/// The state of the test.
#[derive(Debug, Default)]
pub(super) struct TunnelCheck {
    /// The number of the last probe; it decreases, and those of the periodic probes increase. The lock allows one test at a time.
    last_number: Mutex<u32>,
    /// The number of the probes of each tunnel, until one is answered.
    pending: watch::Sender<BTreeMap<Tunnel, u32>>,
}

impl TunnelCheck {
    pub(super) fn handle_response(&self, node: NodeId, number: u32) {
        self.pending.send_if_modified(|pending| {
            let before = pending.len();
            pending.retain(|tunnel, sent| (tunnel.node, *sent) != (node, number));
            pending.len() < before
        });
    }
}

impl Overlay {
    /// Returns the nodes that do not respond through a tunnel.
    pub(super) async fn check_tunnels(&self) -> BTreeSet<NodeId> {
        let Some(own) = self.probing.own_node() else {
            return BTreeSet::new();
        };
        let mut last_number = self.check.last_number.lock().await;
        let numbered = self.list_tunnels().into_keys().map(|tunnel| {
            *last_number = last_number.wrapping_sub(1);
            (tunnel, *last_number)
        });
        self.check.pending.send_replace(numbered.collect());
        let mut pending = self.check.pending.subscribe();
        for _ in 0..ROUNDS {
            // A node may remove its last endpoint meanwhile.
            let tunnels = self.list_tunnels();
            self.check
                .pending
                .send_modify(|pending| pending.retain(|it, _| tunnels.contains_key(it)));
            let unanswered = pending.borrow().clone();
            for (tunnel, number) in unanswered {
                let message = ProbeMessage {
                    kind: ProbeKind::Request,
                    from: own,
                    to: tunnel.node,
                    number,
                };
                if let Some((path, _)) = tunnels.get(&tunnel) {
                    self.send_message(path, message, 0);
                }
            }
            if timeout(ROUND_EVERY, pending.wait_for(BTreeMap::is_empty))
                .await
                .is_ok()
            {
                break;
            }
        }
        let unanswered = self.check.pending.send_replace(BTreeMap::new());
        unanswered.into_keys().map(|tunnel| tunnel.node).collect()
    }
}
