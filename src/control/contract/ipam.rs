//! The contract between Weft and an IPAM driver, which allocates pools and addresses instead of the leader.

use std::{collections::BTreeMap, net::IpAddr};

use futures_util::future::BoxFuture;
use serde::Serialize;
use tokio_util::sync::CancellationToken;

use super::DriverError;
use crate::core::model::{Mac, Prefix};

/// Maximum number of pools to request if they overlap existing prefixes.
const TRIES_MAX: usize = 32;

/// The requirements of an IPAM driver.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize)]
pub struct IpamCapability {
    /// Each address request must contain the endpoint's MAC address.
    pub requires_mac: bool,
    /// After a restart of the driver, the requests for used pools and addresses must be repeated.
    pub requires_replay: bool,
}

/// The names of a driver's address spaces.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
pub struct Spaces {
    /// For networks on one node.
    pub local: String,
    /// For networks of the cluster.
    pub global: String,
}

/// A request for a pool.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PoolRequest {
    /// The address space.
    pub space: String,
    /// The requested prefix. `None` lets the driver choose.
    pub pool: Option<Prefix>,
    /// The part of the pool from which to assign addresses. `None` for the whole pool.
    pub range: Option<Prefix>,
    /// Options for the driver.
    pub options: BTreeMap<String, String>,
    /// Whether to return an IPv6 pool.
    pub v6: bool,
}

/// An allocated pool.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Pool {
    /// The id that the driver has assigned.
    pub id: String,
    /// The prefix.
    pub prefix: Prefix,
    /// The gateway, if the driver has chosen one.
    pub gateway: Option<IpAddr>,
}

/// A request for an address.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct AddressRequest {
    /// The requested address. `None` lets the driver choose.
    pub address: Option<IpAddr>,
    /// Whether the address is for the gateway.
    pub is_gateway: bool,
    /// The MAC address of the endpoint.
    pub mac: Option<Mac>,
}

/// Error of a request. No pool or address remains allocated.
#[derive(Debug, thiserror::Error)]
pub enum IpamError {
    /// The call of the driver failed.
    #[error("IPAM {0}")]
    Driver(#[from] DriverError),
    /// The pool has no free address.
    #[error("IPAM driver {driver} returned no address of pool {pool}")]
    NoAddress {
        /// The driver.
        driver: String,
        /// The pool.
        pool: String,
    },
    /// All offered pools overlap existing prefixes. The user must specify a pool, or remove networks.
    #[error("each of the {tried} pools that the IPAM driver offered overlaps an existing network")]
    Overlap {
        /// The number of offered pools.
        tried: usize,
    },
}

/// An IPAM driver.
pub trait IpamDriver: Send + Sync {
    /// Returns the requirements of the driver.
    fn capability(&self) -> IpamCapability;

    /// Returns the address of the plugin, or `None` for a built-in driver.
    fn address(&self) -> Option<String> {
        None
    }

    /// Returns the names of its address spaces.
    fn spaces(&self) -> Spaces;

    /// Allocates a pool. If the request specifies a prefix, the driver must return it or fail.
    fn request_pool<'a>(
        &'a self,
        request: &'a PoolRequest,
    ) -> BoxFuture<'a, Result<Pool, IpamError>>;

    /// Releases a pool.
    fn release_pool<'a>(&'a self, pool: &'a str) -> BoxFuture<'a, Result<(), IpamError>>;

    /// Allocates an address of a pool.
    fn request_address<'a>(
        &'a self,
        pool: &'a Pool,
        request: AddressRequest,
    ) -> BoxFuture<'a, Result<IpAddr, IpamError>>;

    /// Releases an address.
    fn release_address<'a>(
        &'a self,
        pool: &'a str,
        address: IpAddr,
    ) -> BoxFuture<'a, Result<(), IpamError>>;

    /// Returns whether this instance has allocated the pool.
    fn holds(&self, pool: &str) -> bool;

    /// Returns a token that is cancelled when the plugin has ended or restarted, so that its state is lost. The
    /// registry then provides a new instance.
    #[expect(deprecated, reason = "a driver may implement the former name")]
    fn session(&self) -> CancellationToken {
        self.life()
    }

    /// Former name of [`Self::session`].
    #[deprecated(note = "renamed to `session`")]
    fn life(&self) -> CancellationToken {
        CancellationToken::new()
    }

    /// Checks whether the plugin was restarted, and cancels the token of [`Self::session`] if it was.
    fn look(&self) -> BoxFuture<'_, ()>;

    /// Checks the driver's plugin, and returns why it does not work. Called every few seconds while a network uses the driver.
    fn check_health(&self) -> BoxFuture<'_, Option<String>> {
        Box::pin(std::future::ready(None))
    }
}

/// Requests a pool that does not overlap the prefixes in `taken`.
///
/// The driver does not know these prefixes. So overlapping pools stay allocated until the end of the search; otherwise
/// the driver would return them again. A pool that the request specifies is not checked.
pub async fn pick_pool(
    driver: &dyn IpamDriver,
    request: &PoolRequest,
    taken: &[Prefix],
) -> Result<Pool, IpamError> {
    let mut rejected = Vec::new();
    let outcome = loop {
        match driver.request_pool(request).await {
            Ok(pool) if request.pool.is_some() || is_free(pool.prefix, taken) => break Ok(pool),
            Ok(pool) => rejected.push(pool),
            Err(error) => break Err(error),
        }
        if rejected.len() == TRIES_MAX {
            let tried = rejected.len();
            break Err(IpamError::Overlap { tried });
        }
    };
    for pool in rejected {
        if let Err(error) = driver.release_pool(&pool.id).await {
            tracing::warn!(pool = pool.id, %error, "cannot release an overlapping pool of an IPAM driver");
        }
    }
    outcome
}

/// Returns whether a pool overlaps no used prefix. A pool of length 0 means "any address" and is not checked.
fn is_free(prefix: Prefix, taken: &[Prefix]) -> bool {
    let overlaps = |existing: &Prefix| {
        existing.0.contains(&prefix.0.network()) || prefix.0.contains(&existing.0.network())
    };
    prefix.0.prefix_len() == 0 || !taken.iter().any(overlaps)
}
