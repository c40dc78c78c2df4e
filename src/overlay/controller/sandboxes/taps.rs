//! Endpoints of virtual machines. A TAP device takes the place of the sandbox, with any driver that creates a link.

use std::{io, path::Path};

use nix::net::if_::if_nametoindex;
use tun_rs::{DeviceBuilder, Layer};
use weft_cluster::{ControllerError, EndpointView};
use weft_core::model::{EndpointId, EndpointRecord, NetworkRecord};
use weft_dataplane::{DataplaneError, Kernel};
use weft_driver::{DriverError, Joined};

use super::Sandboxes;
use crate::sandboxes::stored::remember_sandbox;

/// The stored sandbox of such an endpoint is `tap:NAME`. Like a namespace, it counts as removed after a reboot.
const PREFIX: &str = "tap:";

impl Sandboxes {
    /// Joins an endpoint, and connects it to a TAP device, which is created unless it exists. On failure, restores its previous state.
    pub(crate) async fn join_tap(
        &self,
        network: &NetworkRecord,
        endpoint: &str,
        tap: String,
    ) -> Result<EndpointView, ControllerError> {
        let _lock = self.locks.lock(network.id).await;
        let before = self.endpoints.own_endpoint(network, endpoint).await?;
        let driver = self.endpoints.driver(network).await?;
        let id = before.record.id;
        // A joined endpoint keeps its sandbox if the device cannot be connected.
        if !before.joined {
            self.remember_tap(id, &tap).await?;
        }
        let (now, joined) = self
            .endpoints
            .join_on_driver(&*driver, before.clone())
            .await?;
        if let Err(error) = connect(&tap, &now.record, &joined).await {
            if !before.joined {
                self.publisher.unpublish(now).await?;
                driver.leave(network.id, id).await?;
            }
            return Err(error.into());
        }
        if before.joined {
            self.sandbox_dns.leave(id);
            self.remember_tap(id, &tap).await?;
        }
        tracing::info!(network = %network.name, endpoint = %now.record.name, %tap, "endpoint joined with a TAP device");
        let mut view = self.context.view(&now, Some(joined));
        if let Some(sandbox) = &mut view.sandbox {
            sandbox.name = Some(tap);
        }
        Ok(view)
    }

    /// Stores the device of an endpoint, and disconnects its previous one.
    async fn remember_tap(&self, id: EndpointId, tap: &str) -> Result<(), ControllerError> {
        if self.tap_of(id).await?.as_deref() != Some(tap) {
            self.release_tap(id).await?;
        }
        remember_sandbox(&self.store, id, Path::new(&format!("{PREFIX}{tap}"))).await
    }

    /// Disconnects the TAP device of an endpoint, if it has one.
    pub(crate) async fn release_tap(&self, id: EndpointId) -> Result<(), ControllerError> {
        if let Some(tap) = self.tap_of(id).await? {
            Kernel::disconnect_tap(&tap, id)
                .await
                .map_err(DriverError::from)?;
        }
        Ok(())
    }

    async fn tap_of(&self, id: EndpointId) -> Result<Option<String>, ControllerError> {
        let sandbox = self.store.access(move |store| store.sandbox(id)).await?;
        Ok(sandbox.and_then(|sandbox| Some(sandbox.path.strip_prefix(PREFIX)?.to_owned())))
    }
}

async fn connect(tap: &str, endpoint: &EndpointRecord, joined: &Joined) -> Result<(), DriverError> {
    let link = joined
        .interface
        .as_ref()
        .filter(|link| !link.source.is_empty());
    let link = link.ok_or(DriverError::NoInterface(endpoint.network))?;
    let failed = |error: io::Error| DataplaneError::Refused {
        what: format!("create the TAP device {tap} with /dev/net/tun"),
        reason: error.to_string(),
    };
    // The kernel deletes a new device if it is dropped before `persist`.
    let create = || {
        DeviceBuilder::new()
            .name(tap)
            .layer(Layer::L2)
            .enable(false)
            .build_sync()
    };
    let created = if_nametoindex(tap).is_err().then(create);
    let created = created.transpose().map_err(failed)?;
    let connected = Kernel::connect_tap(tap, created.is_some(), endpoint.id, &link.source);
    connected.await.map_err(DriverError::Sandbox)?;
    if let Some(device) = created {
        device.persist().map_err(failed)?;
    }
    Ok(())
}
