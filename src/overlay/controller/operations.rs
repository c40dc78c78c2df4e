//! The public methods of [`Controller`] that its private parts implement.

use std::{net::SocketAddr, path::PathBuf, sync::Arc};

use weft_core::model::{NetworkId, Port};
use weft_rules::{
    diagnosis::{
        Diagnosis,
        cluster::ClusterStatus,
        replicas::Verification,
        trace::{SourceError, Trace},
    },
    overlay::ComparedItem,
};

use crate::{
    AddMemberError, AddedMember, ChangeSpread, ClusterChanges, Controller, ControllerError,
    DaemonListeners, DenialReport, EndpointView, NamedMember, PolicyTrace, RemovedMember,
    StatusView, trust::node_removal::refused_as_powered_off,
};

impl Controller {
    /// Restores the state, the MAC address, the addresses and the routes of the interface of an endpoint of this node.
    pub async fn repair_endpoint(
        &self,
        network: &str,
        endpoint: &str,
    ) -> Result<EndpointView, ControllerError> {
        self.endpoints.repair(network, endpoint).await
    }

    /// Compares the rules of a network's features with the kernel, and starts a repair if they differ.
    #[doc(hidden)]
    pub async fn compare_features(
        &self,
        network: NetworkId,
    ) -> Result<Vec<ComparedItem>, ControllerError> {
        self.features.compare(network).await
    }

    /// Returns a summary of the node's state.
    pub async fn status(&self) -> Result<StatusView, ControllerError> {
        self.reporter.status().await
    }

    /// As [`Self::status`], with the members that it has read.
    #[doc(hidden)]
    pub async fn status_with_members(
        &self,
    ) -> Result<(StatusView, Vec<NamedMember>), ControllerError> {
        self.reporter.status_with_members().await
    }

    /// Returns why this node cannot serve current data or start containers, apart from the faults in its disk and data plane states.
    #[doc(hidden)]
    pub async fn start_problem(&self) -> Result<Option<String>, ControllerError> {
        self.reporter.start_problem().await
    }

    /// Asks the leader whether it has a majority. Returns the problem if this node knows a leader and gets no such answer.
    #[doc(hidden)]
    pub async fn check_leader(&self) -> Result<Option<String>, ControllerError> {
        self.reporter.check_leader().await
    }

    /// Admits the host that waits at one of these addresses, and waits until it is a working member.
    #[doc(hidden)]
    pub async fn add_member(
        &self,
        addresses: &[SocketAddr],
    ) -> Result<AddedMember, AddMemberError> {
        self.context.require_tokens()?;
        self.invitations
            .add_member(addresses, Arc::new(self.clone()))
            .await
    }

    /// Must be called before the node answers requests.
    #[doc(hidden)]
    pub fn set_listeners(&self, listeners: DaemonListeners) {
        self.diagnosis.host.set_listeners(listeners);
    }

    /// Runs the checks of the host, which `weft status` needs on top of [`Self::status`].
    #[doc(hidden)]
    pub async fn check_own_host(&self) -> Result<Diagnosis, ControllerError> {
        self.diagnosis.host.check_own_host().await
    }

    /// Sets the files of the sockets that container runtimes need.
    #[doc(hidden)]
    pub fn set_socket_files(&self, sockets: Vec<PathBuf>) {
        self.diagnosis.doctor.set_socket_files(sockets);
    }

    /// Runs all checks of this node.
    pub async fn diagnose(&self) -> Result<Diagnosis, ControllerError> {
        self.diagnosis.doctor.diagnose().await
    }

    /// Sends probes through all tunnels. Returns the problem if a node does not respond.
    #[doc(hidden)]
    pub async fn check_tunnels(&self) -> Result<Option<String>, ControllerError> {
        self.diagnosis.doctor.check_tunnels().await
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
        self.diagnosis.changes.arrivals().await
    }

    /// Starts to watch.
    pub fn watch_cluster(&self) -> ClusterChanges {
        self.diagnosis.changes.watch_cluster()
    }
}
