//! Takes containers out of their services while the engine shuts down, as at a reboot.
//!
//! The engine closes its socket before it signals its containers, so no reconciliation is possible. Only the open stream of events shows
//! whether it stops them: with `live-restore` it does not, and that setting can change at any time.

use std::time::Duration;

use tokio::{
    sync::mpsc,
    time::{Instant, timeout_at},
};

use super::ContainerNaming;
use crate::engine::events::EventMessage;

/// The engine signals all containers at once. It does not exit while the stream is open, so this time is short.
const SIGNALS_WITHIN: Duration = Duration::from_secs(2);

impl ContainerNaming {
    /// Reports each container as unhealthy at its stop signal. Ends when all have had it.
    pub(in crate::engine) async fn follow_shutdown(
        &mut self,
        messages: &mut mpsc::Receiver<EventMessage>,
    ) {
        let deadline = Instant::now() + SIGNALS_WITHIN;
        let mut serving = self.places.all();
        loop {
            // The first signals may have come before the end of the socket was noticed.
            let stopping = serving.extract_if(.., |container, places| {
                let mut endpoints = places.iter().map(|(_, endpoint)| *endpoint);
                endpoints.any(|endpoint| self.readiness.is_stopping(container, endpoint))
            });
            for (container, places) in Vec::from_iter(stopping) {
                for (network, endpoint) in places {
                    self.report_health(network, vec![(&container, endpoint, false)])
                        .await;
                }
            }
            if serving.is_empty() {
                return;
            }
            match timeout_at(deadline, messages.recv()).await {
                Ok(Some(EventMessage::Event(event))) if event.action == "kill" => {
                    self.record_signal(&event.actor);
                }
                Ok(Some(_)) => serving.retain(|container, _| self.places.contains(container)),
                Ok(None) | Err(_) => return,
            }
        }
    }
}
