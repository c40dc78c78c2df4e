//! Requests that look for faults.

use bytes::Bytes;
use hyper::Method;
use weft_plugin::ResponseStream;

use super::{Client, ClientError, NO_BODY, request, uri::trace_uri};
use crate::http::{
    diagnosis::{ClusterStatus, Diagnosis, PolicyTrace, Trace, TraceQuery, Verification},
    types::Status,
};

impl Client {
    /// Like [`Self::status`], with the faults of the host as warnings.
    pub async fn status_with_host(&self) -> Result<Status, ClientError> {
        self.get("/v1/status?host=true").await
    }

    /// Runs all checks of the node.
    pub async fn diagnosis(&self) -> Result<Diagnosis, ClientError> {
        self.get("/v1/diagnosis").await
    }

    /// Requests the findings of all members.
    pub async fn cluster_status(&self) -> Result<ClusterStatus, ClientError> {
        self.get("/v1/cluster/status").await
    }

    /// Follows a connection between two containers.
    pub async fn trace(&self, query: &TraceQuery) -> Result<Trace, ClientError> {
        self.get(&trace_uri(query)).await
    }

    /// The same with the position of the step for the policy.
    pub async fn trace_with_policy(&self, query: &TraceQuery) -> Result<PolicyTrace, ClientError> {
        self.get(&trace_uri(query)).await
    }

    /// Compares the replicas and the kernels of all members.
    pub async fn verify(&self) -> Result<Verification, ClientError> {
        self.get("/v1/cluster/verification").await
    }

    /// Requests a route, and returns the body unchanged.
    #[doc(hidden)]
    pub async fn get_bytes(&self, uri: &str) -> Result<Bytes, ClientError> {
        self.exchange(request(Method::GET, uri, NO_BODY)?).await
    }

    /// Requests a route. The body is not read yet, and may be an error.
    #[doc(hidden)]
    pub async fn get_stream(&self, uri: &str) -> Result<ResponseStream, ClientError> {
        let opened = self.open(request(Method::GET, uri, NO_BODY)?);
        self.with_timeout("the daemon", opened).await
    }
}
