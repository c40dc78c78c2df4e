//! Random changes of the hosts of real daemons: their addresses, interfaces, firewalls, clocks and daemons, under traffic between
//! endpoints. Faults of nodes and links are in `weft chaos`.

mod hosts;

use std::time::Duration;

pub use self::hosts::{HostOperation, HostPlan, HostReport, WITHIN, run_on_hosts};

fn spread(mut times: Vec<Duration>) -> (u64, u64) {
    times.sort_unstable();
    let ms = |at: usize| times.get(at).map_or(0, |time| time.as_millis() as u64);
    (ms(times.len() / 2), ms(times.len().saturating_sub(1)))
}
