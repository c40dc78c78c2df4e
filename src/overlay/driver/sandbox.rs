//! Moves an endpoint's link into a sandbox that a user has specified. Used by all drivers that create links.

use std::{net::IpAddr, path::Path};

use weft_contract::{DriverError, Joined, SandboxPlace};
use weft_core::model::{EndpointRecord, Prefix};
use weft_dataplane::{Dataplane, DataplaneError, Placement, SandboxAttachment};

/// Moves `link` into the sandbox. Returns its name there and the record to store.
pub(super) async fn enter(
    dataplane: &dyn Dataplane,
    endpoint: &EndpointRecord,
    joined: &Joined,
    link: &str,
    sandbox: &SandboxPlace,
) -> Result<(String, Option<SandboxAttachment>), DriverError> {
    let mut placement = placement(endpoint, joined, sandbox);
    let placed = dataplane.place(link, &sandbox.path, &placement).await;
    let name = placed.map_err(|error| match error {
        DataplaneError::Sandbox { .. } | DataplaneError::NoLinks => DriverError::Sandbox(error),
        DataplaneError::LinkGone(_)
        | DataplaneError::Refused { .. }
        | DataplaneError::Taken { .. }
        | DataplaneError::PortsExhausted { .. } => error.into(),
    })?;
    placement.name = Some(name.clone());
    // If the sandbox has been deleted in the meantime, there is no record to store, and the caller notices it.
    let found = dataplane.sandbox(&sandbox.path).ok().flatten();
    let placed = found.map(|found| SandboxAttachment {
        path: sandbox.path.clone(),
        sandbox: Some(found),
        link: link.to_owned(),
        placement,
    });
    Ok((name, placed))
}

/// Returns the record of a link that a container engine moves into a sandbox. The engine provides the default route, so
/// there are no gateways.
pub(super) fn by_engine(
    endpoint: &EndpointRecord,
    joined: &Joined,
    link: String,
    sandbox: &Path,
) -> SandboxAttachment {
    let place = SandboxPlace {
        path: sandbox.to_owned(),
        name: None,
    };
    let joined = Joined {
        gateways: Vec::new(),
        ..joined.clone()
    };
    SandboxAttachment {
        placement: placement(endpoint, &joined, &place),
        path: place.path,
        sandbox: None,
        link,
    }
}

fn placement(endpoint: &EndpointRecord, joined: &Joined, sandbox: &SandboxPlace) -> Placement {
    let routes = joined.routes.iter();
    let mut routes: Vec<_> = routes.map(|route| (route.destination, route.via)).collect();
    // Routes on the link first, because gateways may be reachable through them.
    routes.sort_by_key(|(_, via)| via.is_some());
    let gateways = joined.gateways.iter();
    routes.extend(gateways.map(|gateway| (default_route(*gateway), Some(*gateway))));
    let prefix = joined.interface.as_ref().map(|name| name.prefix.clone());
    Placement {
        endpoint: endpoint.id,
        mac: endpoint.mac,
        addresses: endpoint.addresses().collect(),
        name: sandbox.name.clone(),
        prefix: prefix.unwrap_or_default(),
        routes,
    }
}

/// Returns the prefix of length 0 of the address family.
fn default_route(of: IpAddr) -> Prefix {
    Prefix(match of {
        IpAddr::V4(_) => ipnet::Ipv4Net::default().into(),
        IpAddr::V6(_) => ipnet::Ipv6Net::default().into(),
    })
}
