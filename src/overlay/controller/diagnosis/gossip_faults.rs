//! The faults of DNS and the containers of other members. Their packages do not know the registry.

use std::sync::{Arc, OnceLock};

use weft_cluster::{
    Dependencies,
    context::{
        OVERLAY,
        faults::{FaultInputs, FaultSource, FoundFaults, known_faults},
    },
};
use weft_core::{
    diagnosis::fault::{FaultCode, FaultSubject},
    model::Name,
};
use weft_dns::SandboxDns;
use weft_driver::{DataplaneHealth, Registry};
use weft_transport::Handle;

use super::{DaemonListeners, membership};

pub(super) struct GossipFaults {
    handle: Handle,
    registry: Arc<Registry>,
    sandbox_dns: SandboxDns,
    pub(super) listeners: OnceLock<DaemonListeners>,
}

impl GossipFaults {
    pub(super) fn new(parts: &Dependencies, sandbox_dns: &SandboxDns) -> Self {
        Self {
            handle: parts.handle.clone(),
            registry: parts.registry.clone(),
            sandbox_dns: sandbox_dns.clone(),
            listeners: OnceLock::new(),
        }
    }

    fn is_dataplane_enabled(&self) -> bool {
        let overlay = Name::new(OVERLAY).expect("letters are a name");
        let overlay = self.registry.driver(&overlay);
        let health = overlay.and_then(|driver| driver.dataplane_health());
        health.is_some_and(|health| health != DataplaneHealth::Disabled)
    }
}

impl FaultSource for GossipFaults {
    fn faults<'a>(&'a self, inputs: FaultInputs<'a>) -> FoundFaults<'a> {
        let FaultInputs { members, .. } = inputs;
        let Some(own) = members.iter().find(|named| named.member.ours) else {
            return known_faults(Vec::new());
        };
        let address = own.member.addr;
        let mut faults = Vec::new();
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
