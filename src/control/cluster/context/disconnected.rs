//! Endpoints that this node has disconnected without a request. The status shows them for a day.

use std::{collections::VecDeque, time::Duration};

use tokio::sync::watch;
use weft_state::{diagnosis::fault::NodeFault, model::Instant};
use weft_transport::clock::Clock;

use super::faults::{FaultInputs, FaultSource, FoundFaults, known_faults, log_fault};

/// For how long the status shows a disconnection.
const SHOWN_FOR: Duration = Duration::from_hours(24);
/// Maximum number of disconnections in the status. At the limit the oldest is dropped.
const SHOWN_MAX: usize = 10;

/// The last disconnections with their times, the newest first.
pub(super) struct Disconnections {
    clock: Clock,
    recent: watch::Sender<VecDeque<(Instant, NodeFault)>>,
}

impl Disconnections {
    pub(super) fn new(clock: Clock) -> Self {
        Self {
            clock,
            recent: watch::Sender::default(),
        }
    }

    pub(super) fn report(&self, fault: NodeFault) {
        log_fault(&fault);
        self.recent.send_modify(|recent| {
            recent.truncate(SHOWN_MAX - 1);
            recent.push_front((self.clock.now().instant, fault));
        });
    }
}

impl FaultSource for Disconnections {
    fn faults<'a>(&'a self, _: FaultInputs<'a>) -> FoundFaults<'a> {
        let now = self.clock.now().instant;
        let recent = self.recent.borrow();
        let shown = recent.iter().filter(|(at, _)| now < *at + SHOWN_FOR);
        known_faults(shown.map(|(_, fault)| fault.clone()).collect())
    }
}
