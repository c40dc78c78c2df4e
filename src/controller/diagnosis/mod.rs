//! Gathers the facts for [`core::diagnosis`](weft_core::diagnosis), on this node and from the others. It works only on request.

mod arrivals;
mod calls;
mod changes;
mod firewall;
mod host;
mod membership;
mod node;
mod path_end;
mod trace;
mod verify;

use std::{net::SocketAddr, sync::OnceLock};

use self::arrivals::ArrivalRecorder;
pub use self::{
    arrivals::ChangeSpread,
    changes::{ClusterChange, ClusterChanges},
};
pub use self::{
    firewall::run_program,
    host::{HostSetup, check_host},
    node::{engine_findings, kernel_finding},
};

/// The state of a node's diagnosis.
#[derive(Default)]
pub(super) struct DiagnosisState {
    listeners: OnceLock<DaemonListeners>,
    arrivals: ArrivalRecorder,
}

/// The sockets of the daemon.
#[derive(Clone, Copy)]
pub struct DaemonListeners {
    /// The port of gossip and streams. Behind NAT, the node advertises another one.
    pub port: u16,
    /// The DNS server.
    pub dns: Option<SocketAddr>,
}
