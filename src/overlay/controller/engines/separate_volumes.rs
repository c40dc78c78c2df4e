//! Warns of a service of a Compose file that has a volume on this host and on another one.
//!
//! `docker compose up app` also starts the services in `depends_on`. On a second host, that is an empty database with the same name.

use std::collections::BTreeMap;

use futures_util::FutureExt;
use weft_cluster::{
    Context, ControllerError,
    context::faults::{FaultInputs, FaultSource, FoundFaults},
};
use weft_core::{
    diagnosis::fault::{FaultCode, FaultSubject, NodeFault},
    keys::{REPLICAS, STATEFUL},
    model::{NetworkRecord, printable},
    tables::{CONTAINER_LABELS, ENDPOINTS},
};
use weft_transport::Handle;

pub(crate) struct SeparateVolumes {
    pub(crate) context: Context,
    pub(crate) handle: Handle,
}

impl SeparateVolumes {
    /// Returns the warnings by project and service.
    async fn find(
        &self,
        network: &NetworkRecord,
    ) -> Result<BTreeMap<String, NodeFault>, ControllerError> {
        let mut here = BTreeMap::new();
        let mut elsewhere = BTreeMap::new();
        for mut row in self.handle.rows(CONTAINER_LABELS.of(network.id)).await? {
            let place = if row.owner == self.context.node() {
                &mut here
            } else {
                &mut elsewhere
            };
            place.extend(
                row.record
                    .remove(STATEFUL)
                    .map(|service| (service, row.key)),
            );
        }
        here.retain(|service, _| elsewhere.contains_key(service));
        let mut faults = BTreeMap::new();
        if here.is_empty() {
            return Ok(faults);
        }
        let endpoints = self.handle.rows(ENDPOINTS.of(network.id)).await?;
        let find = |id| endpoints.iter().find(|row| row.key == id);
        for (service, id) in here {
            let Some((own, other)) = find(id).zip(find(elsewhere[&service])) else {
                continue;
            };
            let [own, other] = self.context.endpoint_labels([own, other]).await?;
            let name = printable(service.rsplit('/').next().unwrap_or(&service));
            let message = format!(
                "the name {name} in network {} leads to {own} and to {other}, and each has a volume on its own host",
                network.name
            );
            let remedy = format!(
                "remove the unwanted container, and start services with `docker compose up --no-deps`; or give intended replicas the label {REPLICAS}=true"
            );
            let fault = FaultCode::SeparateVolumes.warning(FaultSubject::Endpoint(id), message);
            faults.insert(service, fault.with_remedy(": ", remedy));
        }
        Ok(faults)
    }
}

impl FaultSource for SeparateVolumes {
    fn faults<'a>(&'a self, inputs: FaultInputs<'a>) -> FoundFaults<'a> {
        let found = async move {
            // A container in several networks has one warning.
            let mut faults = BTreeMap::new();
            for network in inputs.networks {
                faults.extend(self.find(network).await?);
            }
            Ok(faults.into_values().collect())
        };
        found.boxed()
    }
}
