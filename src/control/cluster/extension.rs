//! What the container network adds to a member: sandboxes, container engines, routes, answers and tasks.
//!
//! A member has exactly one extension. The provided methods are those of a member without containers.

use std::net::IpAddr;

use futures_util::future::{BoxFuture, pending, ready};
use weft_contract::{DataplaneError, Driver, DriverError, Joined};
use weft_state::model::{
    ContainerLabels, EndpointId, EndpointRecord, NetworkId, NetworkRecord, Prefix,
};
use weft_store::StoredEndpoint;
use weft_transport::{Stopped, streams::CallRejection};

use crate::{
    ControllerError, EndpointRequest, EndpointView, SandboxRequest, UpdateEndpoint,
    calls::{
        bench::BenchRequest,
        requests::{EffectAnswer, EffectQuery, PortAnswer, PortQuery},
    },
};

/// The result of a step. An error ends the operation that has called it.
pub type StepResult<'a, T = ()> = BoxFuture<'a, Result<T, ControllerError>>;

/// A task that runs until the node stops.
pub type BackgroundTask = BoxFuture<'static, Result<(), Stopped>>;

/// The prefixes of this host, which automatically chosen subnets avoid.
#[derive(Clone, PartialEq, Default)]
pub struct HostPrefixes {
    pub routed: Vec<Prefix>,
    pub addresses: Vec<Prefix>,
}

pub trait Extension: Send + Sync {
    /// Returns its tasks. They start when the node has published its entries.
    fn tasks(&self) -> Vec<BackgroundTask>;

    /// Reads the prefixes of this host, and reports those that overlap a network.
    fn read_prefixes(&self) -> BoxFuture<'_, HostPrefixes>;

    /// Joins an endpoint, and moves its interface into a sandbox.
    fn enter<'a>(
        &'a self,
        _network: &'a NetworkRecord,
        _endpoint: &'a str,
        _request: SandboxRequest,
    ) -> StepResult<'a, EndpointView> {
        no_links()
    }

    /// Joins an endpoint, and connects it to a TAP device.
    fn join_tap<'a>(
        &'a self,
        _network: &'a NetworkRecord,
        _endpoint: &'a str,
        _tap: String,
    ) -> StepResult<'a, EndpointView> {
        no_links()
    }

    /// Marks the stored endpoints whose sandbox does not exist as not joined.
    fn check_sandboxes(&self) -> StepResult<'_> {
        done()
    }

    /// Gives a restored endpoint its interface again, if its sandbox has lost it.
    fn restore_interface<'a>(
        &'a self,
        _driver: &'a dyn Driver,
        _endpoint: &'a EndpointRecord,
        _joined: Joined,
    ) -> StepResult<'a> {
        done()
    }

    /// Called when an endpoint is no longer published.
    fn after_withdrawal(&self, _endpoint: EndpointId) {}

    /// Called before the driver disconnects an endpoint.
    fn before_leave(&self, _endpoint: EndpointId) -> StepResult<'_> {
        done()
    }

    /// Called when an endpoint has left because its sandbox is gone.
    fn after_lost_sandbox<'a>(
        &'a self,
        _network: &'a NetworkRecord,
        _endpoint: EndpointId,
    ) -> StepResult<'a> {
        done()
    }

    /// Removes the abandoned endpoints that have the name or an address of a new one.
    fn make_room_for<'a>(
        &'a self,
        _network: &'a NetworkRecord,
        _new: &'a EndpointRequest,
    ) -> StepResult<'a> {
        done()
    }

    /// Removes the abandoned endpoints of an earlier run after some time. Does not end.
    fn expire_abandoned<'a>(&'a self, _network: &'a NetworkRecord) -> BoxFuture<'a, ()> {
        Box::pin(pending())
    }

    /// Frees an address that another node requests, if its container has ended unnoticed.
    fn free_if_abandoned<'a>(
        &'a self,
        _network: &'a NetworkRecord,
        _address: IpAddr,
    ) -> StepResult<'a> {
        done()
    }

    /// Returns whether a container without an endpoint is in a network. `true` if that is unknown.
    fn has_containers(&self, _network: NetworkId) -> BoxFuture<'_, bool> {
        Box::pin(ready(false))
    }

    /// Takes the notes of a container runtime out of an update.
    fn take_notes(
        &self,
        _network: &NetworkRecord,
        _endpoint: EndpointId,
        _update: &mut UpdateEndpoint,
    ) {
    }

    /// Stores those of a container's labels in its endpoint that other nodes need.
    fn store_labels(
        &self,
        _network: &NetworkRecord,
        _endpoint: &mut StoredEndpoint,
        _all: &ContainerLabels,
    ) {
    }

    /// Waits until a change of services or hosts is in effect on this node.
    fn answer_effect(&self, _query: EffectQuery) -> BoxFuture<'_, EffectAnswer> {
        Box::pin(ready(Ok(())))
    }

    /// Returns which of the ports this node can publish.
    fn answer_ports(&self, _query: PortQuery) -> BoxFuture<'_, PortAnswer> {
        Box::pin(ready(Ok(Default::default())))
    }

    /// Takes a step of a benchmark. A coordinator asks only nodes with that capability.
    fn answer_bench(
        &self,
        _request: BenchRequest,
    ) -> BoxFuture<'_, Result<Vec<u8>, CallRejection>> {
        Box::pin(ready(Err(CallRejection(
            "it takes no part in benchmarks".to_owned(),
        ))))
    }

    /// Answers a question of a diagnosis. Both are JSON.
    fn answer_diagnosis<'a>(
        &'a self,
        query: &'a [u8],
    ) -> BoxFuture<'a, Result<Vec<u8>, CallRejection>>;
}

/// Returns the result of a step that has no work.
pub(crate) fn done<T: Default + Send + 'static>() -> StepResult<'static, T> {
    Box::pin(ready(Ok(T::default())))
}

fn no_links() -> StepResult<'static, EndpointView> {
    let error = DriverError::Sandbox(DataplaneError::NoLinks);
    Box::pin(ready(Err(error.into())))
}
