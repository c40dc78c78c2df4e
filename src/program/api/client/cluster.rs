//! Requests about Raft voters, default pools and the certificate authority.

use std::time::Duration;

use hyper::Method;

use super::{Client, ClientError, NO_BODY, uri::with_wait};
use crate::http::{
    authority::{Authority, RotateAuthority},
    cluster::{ClusterBackup, Freshness, StartAllocator, StartedAllocator, Voters},
    pools::{PoolInUse, SetPools},
};

/// Maximum time for the daemon to finish a CA rotation, including the election of a leader.
const CA_ROTATION_TIMEOUT: Duration = Duration::from_secs(45);

/// Time for the search for seeds, for a concurrent start, and for the leader.
const START_MAX: Duration = Duration::from_secs(45);

impl Client {
    /// Requests the voters, with the reason for each role.
    pub async fn voters(&self) -> Result<Voters, ClientError> {
        self.get("/v1/cluster/voters").await
    }

    /// Starts the allocator in a cluster with a secret, unless it has one.
    #[doc(hidden)]
    pub async fn start_allocator(
        &self,
        request: &StartAllocator,
    ) -> Result<StartedAllocator, ClientError> {
        self.with_longer_deadline(START_MAX)
            .send(Method::POST, "/v1/cluster/allocator", Some(request))
            .await
    }

    /// Requests the state of the cluster, for `weft cluster restore`.
    pub async fn backup(&self) -> Result<ClusterBackup, ClientError> {
        self.get("/v1/cluster/backup").await
    }

    /// Waits up to `wait` until the node has applied all changes that are committed now. Later reads include them.
    pub async fn confirm(&self, wait: Duration) -> Result<Freshness, ClientError> {
        let uri = with_wait("/v1/cluster/confirm".to_owned(), wait);
        self.with_longer_deadline(wait)
            .send(Method::POST, &uri, NO_BODY)
            .await
    }

    /// Requests the default address pools.
    pub async fn default_pools(&self) -> Result<Vec<PoolInUse>, ClientError> {
        self.get("/v1/ipam/pools").await
    }

    /// Replaces the default address pools of the cluster.
    pub async fn set_default_pools(&self, requested: &SetPools) -> Result<(), ClientError> {
        self.send_without_reply(Method::PUT, "/v1/ipam/pools", Some(requested))
            .await
    }

    /// Requests the active CA and the progress of a rotation.
    pub async fn authority(&self) -> Result<Authority, ClientError> {
        self.get("/v1/cluster/authority").await
    }

    /// Starts or continues a CA rotation. `now` does not wait for unresponsive members.
    pub async fn authority_rotate(&self, now: bool) -> Result<Authority, ClientError> {
        let requested = RotateAuthority { now };
        self.with_longer_deadline(CA_ROTATION_TIMEOUT)
            .send(
                Method::POST,
                "/v1/cluster/authority/rotate",
                Some(&requested),
            )
            .await
    }
}
