//! The public methods of [`Controller`] that its private parts implement.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use weft_cluster::{
    Cluster, ClusterChanges, ControllerError, EndpointView, RemovedMember,
    trust::node_removal::refused_as_powered_off,
};
use weft_core::{
    diagnosis::{
        Diagnosis,
        cluster::ClusterStatus,
        replicas::Verification,
        trace::{SourceError, Trace},
    },
    model::Port,
};
use weft_raft::ClusterLogUpdate;
use weft_transport::streams::{CallRejection, Caller, Handler, Service};

use crate::{ChangeSpread, Controller, DenialReport, PolicyTrace, StatusView};

impl Handler for Controller {
    fn call(
        &self,
        caller: Caller,
        service: Service,
        request: Bytes,
    ) -> BoxFuture<'_, Result<Bytes, CallRejection>> {
        self.cluster.call(caller, service, request)
    }

    fn is_entitled(&self, request: &[u8]) -> bool {
        self.cluster.is_entitled(request)
    }
}

impl Controller {
    /// Publishes the entries on disk, then follows the cluster until `shutdown`.
    ///
    /// `updates` contains the cluster log entries that Raft has committed.
    pub async fn run(
        self,
        updates: mpsc::Receiver<ClusterLogUpdate>,
        shutdown: CancellationToken,
    ) -> Result<(), ControllerError> {
        let ended = Cluster::clone(&self.cluster).run(updates, shutdown).await;
        self.sandboxes.stop_address_checks();
        ended
    }

    /// Leaves the cluster permanently: removes the endpoints, then the membership, then the data on disk. The daemon must exit
    /// afterwards; see [`Self::left`]. Returns whether a leader has confirmed the removal. With `force`, it is proposed only once.
    pub async fn leave(&self, force: bool) -> Result<bool, ControllerError> {
        self.cluster.leave_with_guard((), force).await
    }

    /// Waits until this node has left the cluster.
    pub async fn left(&self) {
        self.cluster.left().await;
    }

    /// Restores the state, the MAC address, the addresses and the routes of the interface of an endpoint of this node.
    pub async fn repair_endpoint(
        &self,
        network: &str,
        endpoint: &str,
    ) -> Result<EndpointView, ControllerError> {
        self.sandboxes.repair(network, endpoint).await
    }

    /// Returns a summary of the node's state.
    pub async fn status(&self) -> Result<StatusView, ControllerError> {
        self.reporter.status().await
    }

    /// Runs all checks of this node.
    pub async fn diagnose(&self) -> Result<Diagnosis, ControllerError> {
        self.diagnosis.doctor.diagnose().await
    }

    /// Asks all members for their findings.
    pub async fn cluster_status(&self) -> Result<ClusterStatus, ControllerError> {
        self.diagnosis.survey.cluster_status().await
    }

    /// Follows a connection. If the destination has several containers, returns the first path that fails. A source of the form
    /// `[NODE]:PORT` is a published port, and needs no destination.
    pub async fn trace(
        &self,
        source: &str,
        destination: &str,
        port: Option<Port>,
    ) -> Result<Result<Trace, SourceError>, ControllerError> {
        self.diagnosis.tracer.trace(source, destination, port).await
    }

    /// The same with the position of the step for the policy.
    pub async fn trace_with_policy(
        &self,
        source: &str,
        destination: &str,
        port: Option<Port>,
    ) -> Result<Result<PolicyTrace, SourceError>, ControllerError> {
        self.diagnosis
            .tracer
            .trace_with_policy(source, destination, port)
            .await
    }

    /// Removes a node with a host that is off, and frees its addresses at once. Fails if any member sees that the host runs.
    #[doc(hidden)]
    pub async fn remove_powered_off(
        &self,
        which: &str,
        keep_token: bool,
    ) -> Result<RemovedMember, ControllerError> {
        self.context.require_member_table().await?;
        let (node, _name) = self.trust.removal.find_member(which).await?;
        if self.diagnosis.are_containers_answering(node).await? {
            let text = format!(
                "the containers of node {which} still answer: power its host off, and repeat the command"
            );
            return Err(refused_as_powered_off(which, text));
        }
        self.trust.removal.remove_as(which, keep_token, true).await
    }

    /// Compares all nodes.
    pub async fn verify(&self) -> Result<Verification, ControllerError> {
        self.diagnosis.verifier.verify().await
    }

    /// Lists the denied flows of one network, or of all.
    pub async fn denials(&self, network: Option<&str>) -> Result<DenialReport, ControllerError> {
        self.diagnosis.denied.denials(network).await
    }

    /// Asks all nodes for their recent changes, and lets them continue to record.
    pub async fn arrivals(&self) -> Result<Vec<ChangeSpread>, ControllerError> {
        self.diagnosis.arrivals.arrivals().await
    }

    /// Starts to watch.
    pub fn watch_cluster(&self) -> ClusterChanges {
        self.cluster.changes.watch_cluster()
    }
}
