//! Gathers the facts for [`core::diagnosis`](weft_core::diagnosis), on this node and from the others. It works only on request.

mod arrivals;
mod backends;
mod calls;
mod changes;
mod cluster;
mod connections;
mod denials;
mod firewall;
mod host;
mod host_flows;
mod membership;
mod needs;
mod node;
mod observation;
mod path_end;
mod peers;
mod probe;
mod published;
mod published_trace;
mod rule_texts;
mod sandboxes;
mod trace;
mod verify;

use std::{
    net::SocketAddr,
    path::PathBuf,
    sync::{Arc, OnceLock},
};

use tokio::sync::Semaphore;
use weft_core::{
    diagnosis::fault::{FaultCode, FaultSubject},
    model::Name,
};
use weft_dns::SandboxDns;
use weft_driver::{DataplaneHealth, Registry};
use weft_transport::{Handle, streams::Tls};

use self::{arrivals::ArrivalRecorder, observation::OBSERVATIONS_MAX, sandboxes::ProbeServers};
use crate::{
    Dependencies,
    context::{
        OVERLAY,
        faults::{FaultInputs, FaultSource, FoundFaults, known_faults},
    },
};

pub use self::{
    arrivals::ChangeSpread,
    changes::{ClusterChange, ClusterChanges},
    denials::DenialReport,
    trace::PolicyTrace,
};
pub use self::{
    calls::ask_for_containers,
    firewall::run_program,
    host::{HostSetup, check_host},
    node::{engine_findings, kernel_finding},
};

/// The state of a node's diagnosis.
pub(super) struct DiagnosisState {
    handle: Handle,
    tls: Tls,
    registry: Arc<Registry>,
    sandbox_dns: SandboxDns,
    listeners: OnceLock<DaemonListeners>,
    sockets: OnceLock<Vec<PathBuf>>,
    arrivals: ArrivalRecorder,
    servers: ProbeServers,
    observations: Semaphore,
}

impl DiagnosisState {
    pub(super) fn new(parts: &Dependencies, sandbox_dns: &SandboxDns) -> Self {
        Self {
            handle: parts.handle.clone(),
            tls: parts.tls.clone(),
            registry: parts.registry.clone(),
            sandbox_dns: sandbox_dns.clone(),
            listeners: OnceLock::new(),
            sockets: OnceLock::new(),
            arrivals: ArrivalRecorder::default(),
            servers: ProbeServers::default(),
            observations: Semaphore::new(OBSERVATIONS_MAX),
        }
    }

    fn is_dataplane_enabled(&self) -> bool {
        let overlay = Name::new(OVERLAY).expect("letters are a name");
        let overlay = self.registry.driver(&overlay);
        let health = overlay.and_then(|driver| driver.dataplane_health());
        health.is_some_and(|health| health != DataplaneHealth::Disabled)
    }
}

/// The faults of gossip and DNS. Their packages do not know the registry.
impl FaultSource for DiagnosisState {
    fn faults<'a>(&'a self, inputs: FaultInputs<'a>) -> FoundFaults<'a> {
        let FaultInputs { members, stats, .. } = inputs;
        let Some(own) = members.iter().find(|named| named.member.ours) else {
            return known_faults(Vec::new());
        };
        let address = own.member.addr;
        let mut faults = membership::of(stats, &self.tls.stats(), address, members);
        let server = self.listeners.get().and_then(|listeners| listeners.dns);
        let names = self.sandbox_dns.status(server);
        if let Some(problem) = names.and_then(|names| names.problem()) {
            faults.push(FaultCode::Names.problem(FaultSubject::ThisNode, problem));
        }
        if self.is_dataplane_enabled() {
            let plan = self.handle.path_plan().borrow().clone();
            faults.extend(membership::other_family(address, members, &plan));
        }
        faults.extend(membership::away(members));
        known_faults(faults)
    }
}

/// The sockets of the daemon.
#[derive(Clone, Copy)]
pub struct DaemonListeners {
    /// The port of gossip and streams. Behind NAT, the node advertises another one.
    pub port: u16,
    /// The DNS server.
    pub dns: Option<SocketAddr>,
}
