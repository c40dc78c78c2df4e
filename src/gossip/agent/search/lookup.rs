//! The addresses of seeds.

use std::{collections::BTreeSet, io, net::SocketAddr, time::Duration};

use futures_util::{future::BoxFuture, future::join_all};
use tokio::time::timeout;
use weft_transport::RetryLog;

use crate::{address::HostPort, host::Host};

/// Time limit for the lookup of a seed's name.
const RESOLVED_WITHIN: Duration = Duration::from_secs(5);

/// Returns the addresses of the seeds. Names that cannot be resolved in time are logged and skipped. `log` suppresses repeated
/// warnings across retries.
pub fn resolve<'a>(
    host: &'a dyn Host,
    seeds: &'a [HostPort],
    log: &'a RetryLog,
) -> BoxFuture<'a, Vec<SocketAddr>> {
    Box::pin(async move {
        let looked_up = seeds.iter().map(|seed| lookup_seed(host, seed));
        let mut found = Vec::new();
        for (seed, addresses) in seeds.iter().zip(join_all(looked_up).await) {
            match addresses {
                Ok(addresses) => found.extend(addresses),
                Err(error) if log.is_new(format_args!("{seed}: {error}")) => {
                    tracing::warn!(%seed, %error, "cannot resolve the host, retrying");
                }
                Err(_logged) => {}
            }
        }
        // Two names may belong to one host.
        let mut seen = BTreeSet::new();
        found.retain(|address| seen.insert(*address));
        found
    })
}

/// Returns the addresses of a host, at least one.
pub fn lookup_seed<'a>(
    host: &'a dyn Host,
    seed: &'a HostPort,
) -> BoxFuture<'a, io::Result<Vec<SocketAddr>>> {
    Box::pin(async move {
        if let Ok(ip) = seed.host.parse() {
            return Ok(vec![SocketAddr::new(ip, seed.port)]);
        }
        let addresses = timeout(RESOLVED_WITHIN, host.lookup(&seed.host, seed.port)).await;
        addresses.unwrap_or_else(|_elapsed| Err(io::ErrorKind::TimedOut.into()))
    })
}
