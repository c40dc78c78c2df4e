//! Requests about services, their backends, and this host as a member of networks.

use std::time::Duration;

use hyper::Method;
use weft_controller::PodmanReport;

use super::{
    Client, ClientError, NO_BODY,
    uri::{endpoint_uri, network_uri, service_uri, with_wait},
};
use crate::http::{
    services::{CreateService, DrainedEndpoint, JoinHost, JoinedHost, Service, UpdateEndpoint},
    types::Endpoint,
};

impl Client {
    /// Requests the services of one network, or of all.
    pub async fn services(&self, network: Option<&str>) -> Result<Vec<Service>, ClientError> {
        match network {
            Some(network) => self.get(&network_uri(network, "/services")).await,
            None => self.get("/v1/services").await,
        }
    }

    /// Requests one service.
    pub async fn service(&self, network: &str, name: &str) -> Result<Service, ClientError> {
        self.get(&service_uri(network, name)).await
    }

    /// Creates a service, and waits until it works on all live nodes.
    pub async fn service_create(
        &self,
        network: &str,
        requested: &CreateService,
    ) -> Result<Service, ClientError> {
        self.send(
            Method::POST,
            &network_uri(network, "/services"),
            Some(requested),
        )
        .await
    }

    /// Removes a service.
    pub async fn service_remove(&self, network: &str, name: &str) -> Result<(), ClientError> {
        self.send_without_reply(Method::DELETE, &service_uri(network, name), NO_BODY)
            .await
    }

    /// Lets all live nodes try the ports of a service again, and waits until it works.
    pub async fn service_retry(&self, network: &str, name: &str) -> Result<Service, ClientError> {
        let uri = service_uri(network, name) + "/retry";
        self.send(Method::POST, &uri, NO_BODY).await
    }

    /// Changes the labels or the readiness of an endpoint of this node.
    pub async fn endpoint_update(
        &self,
        network: &str,
        endpoint: &str,
        requested: &UpdateEndpoint,
    ) -> Result<Endpoint, ClientError> {
        self.send(
            Method::PATCH,
            &endpoint_uri(network, endpoint, ""),
            Some(requested),
        )
        .await
    }

    /// Reports the Podman container of an endpoint of this node.
    #[doc(hidden)]
    pub async fn endpoint_report_podman(
        &self,
        network: &str,
        endpoint: &str,
        report: &PodmanReport,
    ) -> Result<(), ClientError> {
        let uri = endpoint_uri(network, endpoint, "/podman");
        self.send_without_reply(Method::PUT, &uri, Some(report))
            .await
    }

    /// Stops new connections to an endpoint of this node, and waits up to `wait` until it has no open ones.
    pub async fn endpoint_drain(
        &self,
        network: &str,
        endpoint: &str,
        wait: Duration,
    ) -> Result<DrainedEndpoint, ClientError> {
        let uri = with_wait(endpoint_uri(network, endpoint, "/drain"), wait);
        self.with_longer_deadline(wait)
            .send(Method::POST, &uri, NO_BODY)
            .await
    }

    /// Joins the host of this node to a network.
    pub async fn host_join(
        &self,
        network: &str,
        requested: &JoinHost,
    ) -> Result<JoinedHost, ClientError> {
        self.send(Method::PUT, &network_uri(network, "/host"), Some(requested))
            .await
    }

    /// Removes it from a network.
    pub async fn host_leave(&self, network: &str) -> Result<(), ClientError> {
        self.send_without_reply(Method::DELETE, &network_uri(network, "/host"), NO_BODY)
            .await
    }
}
