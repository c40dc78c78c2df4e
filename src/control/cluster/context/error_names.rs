//! Replaces the ids in errors of operations by the names of nodes, networks and endpoints.

use std::collections::BTreeMap;

use weft_agent::tables::not_attached_text;
use weft_contract::{DataplaneError, DriverError};
use weft_state::{
    allocator::AllocatorError,
    front_end::FrontEnd,
    model::{EndpointId, Name, NetworkId},
};

use crate::{Context, ControllerError, error::allocator};

/// Names of the objects on this node.
struct ObjectNames {
    networks: BTreeMap<NetworkId, Name>,
    endpoints: BTreeMap<EndpointId, (NetworkId, Name)>,
}

impl Context {
    /// Returns the error with a text that contains names.
    pub(super) async fn name_allocator_error(&self, refused: AllocatorError) -> ControllerError {
        let networks = self.network_list().await.unwrap_or_default();
        let nodes = self.admitted_names().await.unwrap_or_default();
        let text = allocator::describe(&refused, &networks, &nodes);
        let error = ControllerError::Refused(refused);
        match text {
            Some(text) => ControllerError::Named {
                text,
                error: Box::new(error),
            },
            None => error,
        }
    }

    /// Returns the same error with a text that contains names instead of ids.
    #[doc(hidden)]
    pub async fn with_names(&self, refused: ControllerError) -> ControllerError {
        let refused = self.name_owner(refused).await;
        if let ControllerError::Refused(refused) = refused {
            return self.name_allocator_error(refused).await;
        }
        let has_id = matches!(
            refused,
            ControllerError::NotAttached(_) | ControllerError::Driver(_)
        );
        if !has_id {
            return refused;
        }
        let Ok(names) = self.object_names().await else {
            return refused;
        };
        match describe(&refused, &names, self.agent.front_end()) {
            Some(text) => ControllerError::Named {
                text,
                error: Box::new(refused),
            },
            None => refused,
        }
    }

    async fn object_names(&self) -> Result<ObjectNames, ControllerError> {
        let networks = self.network_list().await?.into_iter();
        let endpoints = self
            .store
            .access(|store| store.endpoints())
            .await?
            .into_iter();
        Ok(ObjectNames {
            networks: networks.map(|record| (record.id, record.name)).collect(),
            endpoints: endpoints
                .map(|endpoint| endpoint.record)
                .map(|record| (record.id, (record.network, record.name)))
                .collect(),
        })
    }
}

/// Describes an error that contains an id. Returns `None` if it has none, or if the name is unknown.
fn describe(error: &ControllerError, names: &ObjectNames, front: &FrontEnd) -> Option<String> {
    let network = |id: &NetworkId| names.networks.get(id);
    let endpoint = |id: &EndpointId| {
        let (network, name) = names.endpoints.get(id)?;
        Some((names.networks.get(network)?, name))
    };
    if let ControllerError::NotAttached(id) = error {
        return Some(not_attached_text(network(id)?.as_str(), front));
    }
    let ControllerError::Driver(error) = error else {
        return None;
    };
    if let DriverError::NoNetwork(id) = error {
        let network = network(id)?;
        return Some(format!(
            "the driver of network {network} has not set it up yet: try again; `weft network inspect {network}` shows its state"
        ));
    }
    if let DriverError::NetworkExists(id) = error {
        let network = network(id)?;
        return Some(format!(
            "the driver of network {network} has an earlier network in its place: restart the driver's plugin"
        ));
    }
    if let DriverError::NoInterface(id) = error {
        return Some(format!(
            "the driver of network {} creates no interfaces for endpoints: use a network with another driver, such as overlay",
            network(id)?
        ));
    }
    if let DriverError::Dataplane(DataplaneError::LinkGone(id)) = error {
        return Some(format!(
            "another program removed an interface of network {} at the same time: try again",
            network(id)?
        ));
    }
    let (id, problem) = if let DriverError::NoEndpoint(id) = error {
        (id, "is unknown to its driver")
    } else if let DriverError::EndpointExists(id) = error {
        (id, "differs from the one that its driver knows")
    } else if let DriverError::Address { endpoint, .. } = error {
        (endpoint, "has no address in a subnet of its network")
    } else {
        return None;
    };
    let (network, name) = endpoint(id)?;
    Some(format!(
        "endpoint {name} of network {network} {problem}: remove it with `weft endpoint rm {network} {name}`, and create it again"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn driver_errors_are_described_with_names() {
        let name = |text: &str| Name::new(text).unwrap();
        let (network, endpoint) = (NetworkId(7), EndpointId(9));
        let names = ObjectNames {
            networks: [(network, name("app"))].into(),
            endpoints: [(endpoint, (network, name("web")))].into(),
        };
        let address = DriverError::Address { endpoint, network };
        let gone = DriverError::Dataplane(DataplaneError::LinkGone(network));

        for (error, parts) in [
            (DriverError::NoNetwork(network), &["app"][..]),
            (DriverError::NetworkExists(network), &["app"]),
            (DriverError::NoInterface(network), &["app"]),
            (gone, &["app"]),
            (DriverError::NoEndpoint(endpoint), &["app", "web"]),
            (DriverError::EndpointExists(endpoint), &["app", "web"]),
            (address, &["app", "web"]),
        ] {
            let text = describe(&error.into(), &names, FrontEnd::PROGRAM).unwrap();

            assert!(parts.iter().all(|part| text.contains(part)), "{text}");
            assert!(!text.contains(['7', '9']), "{text}");
        }
        let attached = describe(
            &ControllerError::NotAttached(network),
            &names,
            FrontEnd::PROGRAM,
        );
        assert!(attached.unwrap().contains("network app"));
    }
}
