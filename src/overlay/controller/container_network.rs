//! Everything that the container network adds to a member: its steps in the life of endpoints, its answers, and its tasks.

use std::{net::IpAddr, sync::Arc};

use futures_util::{FutureExt, future::BoxFuture};
use weft_cluster::{
    EndpointRequest, EndpointView, SandboxRequest, UpdateEndpoint,
    calls::{
        bench::BenchRequest,
        requests::{EffectAnswer, EffectQuery, PortAnswer, PortQuery},
    },
    extension::{BackgroundTask, Extension, HostPrefixes, StepResult},
};
use weft_core::{
    model::{ContainerLabels, EndpointId, EndpointRecord, NetworkId, NetworkRecord},
    wire::codec,
};
use weft_driver::{Driver, Joined};
use weft_store::StoredEndpoint;
use weft_transport::streams::CallRejection;

use crate::{
    Benchmarks, DriverReports, EngineEndpoints, HostRoutes, PodmanEndpoints, Sandboxes, Services,
    UnusedNetworks,
    diagnosis::{DiagnosisAnswers, Diagnostics},
    engines::{
        ignored::IgnoredInputs, labels, separate_volumes::SeparateVolumes, unused_keys::UnusedKeys,
    },
};

pub(crate) struct ContainerNetwork {
    pub(crate) routes: Arc<HostRoutes>,
    pub(crate) sandboxes: Arc<Sandboxes>,
    pub(crate) engine: EngineEndpoints,
    pub(crate) podman: Arc<PodmanEndpoints>,
    pub(crate) unused_networks: Arc<UnusedNetworks>,
    pub(crate) ignored: Arc<IgnoredInputs>,
    pub(crate) services: Arc<Services>,
    pub(crate) drivers: DriverReports,
    pub(crate) bench: Benchmarks,
    pub(crate) diagnosis: Arc<Diagnostics>,
    pub(crate) _unused_keys: Arc<UnusedKeys>,
    pub(crate) _separate_volumes: Arc<SeparateVolumes>,
}

impl Extension for ContainerNetwork {
    fn tasks(&self) -> Vec<BackgroundTask> {
        vec![
            self.routes.clone().follow().boxed(),
            self.drivers.clone().log_dataplane_warnings().boxed(),
            self.sandboxes.clone().follow_lost_paths().boxed(),
            self.podman.clone().follow_names().boxed(),
            self.services.balancers.as_ref().clone().run().boxed(),
            self.services.hosts.clone().run().boxed(),
            self.services.hosts.ports.clone().run().boxed(),
            self.services.as_ref().clone().follow_labels().boxed(),
            self.bench.clone().supervise_networks().boxed(),
            self.bench.clone().supervise_leaderless().boxed(),
        ]
    }

    fn read_prefixes(&self) -> BoxFuture<'_, HostPrefixes> {
        self.routes.read().boxed()
    }

    fn enter<'a>(
        &'a self,
        network: &'a NetworkRecord,
        endpoint: &'a str,
        request: SandboxRequest,
    ) -> StepResult<'a, EndpointView> {
        self.sandboxes.enter(network, endpoint, request).boxed()
    }

    fn join_tap<'a>(
        &'a self,
        network: &'a NetworkRecord,
        endpoint: &'a str,
        tap: String,
    ) -> StepResult<'a, EndpointView> {
        self.sandboxes.join_tap(network, endpoint, tap).boxed()
    }

    fn check_sandboxes(&self) -> StepResult<'_> {
        self.sandboxes.check(None).boxed()
    }

    fn restore_interface<'a>(
        &'a self,
        driver: &'a dyn Driver,
        endpoint: &'a EndpointRecord,
        joined: Joined,
    ) -> StepResult<'a> {
        self.sandboxes
            .restore_interface(driver, endpoint, joined)
            .boxed()
    }

    fn after_withdrawal(&self, endpoint: EndpointId) {
        self.sandboxes.stop_serving(endpoint);
    }

    fn before_leave(&self, endpoint: EndpointId) -> StepResult<'_> {
        self.sandboxes.release_tap(endpoint).boxed()
    }

    fn after_lost_sandbox<'a>(
        &'a self,
        network: &'a NetworkRecord,
        endpoint: EndpointId,
    ) -> StepResult<'a> {
        self.podman.remove_if_abandoned(network, endpoint).boxed()
    }

    fn make_room_for<'a>(
        &'a self,
        network: &'a NetworkRecord,
        new: &'a EndpointRequest,
    ) -> StepResult<'a> {
        self.podman.make_room_for(network, new).boxed()
    }

    fn expire_abandoned<'a>(&'a self, network: &'a NetworkRecord) -> BoxFuture<'a, ()> {
        self.podman.expire_abandoned(network).boxed()
    }

    fn free_if_abandoned<'a>(
        &'a self,
        network: &'a NetworkRecord,
        address: IpAddr,
    ) -> StepResult<'a> {
        self.engine.free_if_abandoned(network, address).boxed()
    }

    fn has_containers(&self, network: NetworkId) -> BoxFuture<'_, bool> {
        self.unused_networks.has_containers(network).boxed()
    }

    fn take_notes(
        &self,
        network: &NetworkRecord,
        endpoint: EndpointId,
        update: &mut UpdateEndpoint,
    ) {
        self.ignored.record(network, endpoint, update);
    }

    fn store_labels(
        &self,
        network: &NetworkRecord,
        endpoint: &mut StoredEndpoint,
        all: &ContainerLabels,
    ) {
        labels::store(network, endpoint, all);
    }

    fn answer_effect(&self, query: EffectQuery) -> BoxFuture<'_, EffectAnswer> {
        Box::pin(async move { self.services.until_in_effect(&query).await })
    }

    fn answer_ports(&self, query: PortQuery) -> BoxFuture<'_, PortAnswer> {
        self.services.answer_ports(query).boxed()
    }

    fn answer_bench(&self, request: BenchRequest) -> BoxFuture<'_, Result<Vec<u8>, CallRejection>> {
        Box::pin(async { Ok(codec::encode(&self.bench.answer(request).await)) })
    }

    fn answer_diagnosis<'a>(
        &'a self,
        query: &'a [u8],
    ) -> BoxFuture<'a, Result<Vec<u8>, CallRejection>> {
        self.diagnosis.answer(query)
    }
}
