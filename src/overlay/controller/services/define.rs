//! Creates or changes a service. Commands and labels take this one path.
//!
//! ```text
//! own checks ─► each live node checks the ports ─► Raft ─► each live node applies it ─► after a failure: the previous state
//! ```

use weft_cluster::{
    ControllerError, ServiceError,
    calls::requests::{EffectQuery, PortQuery},
};
use weft_core::{
    allocator::ServiceChange,
    model::{Name, NetworkRecord, ServiceRecord, ServiceSpec},
    services::{
        claims::ServiceClaim,
        labels::{self, LabelStep},
        lower_case,
        reservations::is_reservation,
    },
    tables::{CONTAINER_LABELS, SERVICES},
};

use super::{ServiceKey, Services};

/// Why a service does not have the requested properties.
pub(super) enum DefineError {
    /// The service was not changed.
    Refused(ControllerError),
    /// It had them, but a node could not apply them.
    Reverted(ControllerError),
}

impl From<DefineError> for ControllerError {
    fn from(error: DefineError) -> Self {
        let (DefineError::Refused(error) | DefineError::Reverted(error)) = error;
        error
    }
}

impl Services {
    /// Gives a service these properties, and waits until it works on all live nodes.
    ///
    /// Only with `is_command` does a node try a port again that was in use by another program.
    pub(super) async fn define(
        &self,
        network: &NetworkRecord,
        change: ServiceChange,
        is_command: bool,
    ) -> Result<ServiceRecord, DefineError> {
        let name = change.name.clone();
        let was = change.was.clone();
        let outcome = || match was.as_ref().filter(|was| !is_reservation(was)) {
            None => format!("service {name} was not created"),
            Some(_) => format!("service {name} was not changed"),
        };
        let key = (network.id, name.clone());
        let committed = async {
            self.check(network, &change).await?;
            if let Some(spec) = &change.spec {
                let query = PortQuery::new(spec, is_command);
                self.ask_for_ports(&query, outcome).await?;
            }
            self.commit(network, change).await?;
            self.find(network, name.as_str()).await
        };
        let record = committed.await.map_err(DefineError::Refused)?;
        let query = EffectQuery::Service(key.clone(), Some(record.clone()));
        let Err(failure) = self.ask_nodes(&query, outcome).await else {
            return Ok(record);
        };
        let revert = change_of(network, &name, Some(record.spec.clone()), was.clone());
        if let Err(error) = self.commit(network, revert).await {
            let text = format!("{failure}; the change could not be reverted: {error}");
            let error = Box::new(error);
            return Err(DefineError::Reverted(ControllerError::Named {
                text,
                error,
            }));
        }
        let before = was.clone().map(|spec| ServiceRecord { spec, ..record });
        // The first failure is reported.
        let _ = self
            .ask_nodes(&EffectQuery::Service(key, before), outcome)
            .await;
        Err(DefineError::Reverted(failure))
    }

    /// Lets all live nodes try the ports of a service again. If its labels were refused, applies them.
    pub(super) async fn retry_now(
        &self,
        network: &NetworkRecord,
        name: &str,
    ) -> Result<ServiceRecord, ControllerError> {
        self.confirm().await?;
        let name = lower_case(name).ok_or_else(|| ServiceError::NotFound {
            network: network.name.clone(),
            name: name.to_owned(),
        })?;
        let key = (network.id, name.clone());
        let existing = self.handle.record(SERVICES, key.clone()).await?;
        let existing = existing.map(|record| record.spec);
        let rows = self.handle.rows(CONTAINER_LABELS.of(network.id)).await?;
        let labelled = rows.into_iter().filter_map(|row| {
            let claim = ServiceClaim::read(&row.record)?;
            let counts = *claim.service() == name && !claim.is_overruled(existing.as_ref());
            // This node acts for the nodes of all containers.
            counts.then(|| (row.key, (true, claim.spec().clone())))
        });
        let labelled = labelled.collect();
        if let LabelStep::Put(spec) = labels::decide(existing.as_ref(), &labelled) {
            let change = change_of(network, &name, existing.clone(), Some(spec.clone()));
            match self.define(network, change, true).await {
                // The node of a container was faster.
                Err(DefineError::Refused(_)) if self.has_changed(&key, &existing).await? => {}
                defined => return Ok(defined?),
            }
        }
        let record = self.find(network, name.as_str()).await?;
        let outcome = || format!("service {name} does not work on all nodes");
        let ports = PortQuery::new(&record.spec, true);
        self.ask_for_ports(&ports, outcome).await?;
        let effect = EffectQuery::Service(key, Some(record.clone()));
        self.ask_nodes(&effect, outcome).await?;
        Ok(record)
    }

    /// Returns whether a service no longer has these properties.
    pub(super) async fn has_changed(
        &self,
        key: &ServiceKey,
        spec: &Option<ServiceSpec>,
    ) -> Result<bool, ControllerError> {
        let record = self.handle.record(SERVICES, key.clone()).await?;
        Ok(record.map(|record| record.spec) != *spec)
    }
}

/// Returns a change that requests no addresses.
pub(super) fn change_of(
    network: &NetworkRecord,
    name: &Name,
    was: Option<ServiceSpec>,
    spec: Option<ServiceSpec>,
) -> ServiceChange {
    ServiceChange {
        network: network.id,
        name: name.clone(),
        was,
        spec,
        addresses: Vec::new(),
    }
}

/// Returns the command that calls [`Services::retry`], as a part of a sentence.
pub(super) fn retry_hint(network: &Name, service: &Name) -> String {
    format!("to try again, run `weft service retry {network} {service}`")
}
