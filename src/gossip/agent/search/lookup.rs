//! The addresses of seeds.

use std::{collections::BTreeSet, io, net::SocketAddr, time::Duration};

use futures_util::future::{BoxFuture, join_all};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use weft_transport::RetryLog;

use crate::{address::HostPort, host::Host};

/// Time limit for the lookup of a seed's name.
const RESOLVED_WITHIN: Duration = Duration::from_secs(5);
/// For how long a start waits for further names once a seed has an address.
const OTHERS_WITHIN: Duration = Duration::from_millis(500);

/// Returns the addresses of the seeds. Names that cannot be resolved in time are logged and skipped. `log` suppresses repeated
/// warnings across retries.
pub fn resolve<'a>(
    host: &'a dyn Host,
    seeds: &'a [HostPort],
    log: &'a RetryLog,
) -> BoxFuture<'a, Vec<SocketAddr>> {
    resolve_within(host, seeds, log, RESOLVED_WITHIN)
}

/// As [`resolve`], but skips slow names if another seed has an address. So a silent name server does not delay a start.
pub fn resolve_for_start<'a>(
    host: &'a dyn Host,
    seeds: &'a [HostPort],
    log: &'a RetryLog,
) -> BoxFuture<'a, Vec<SocketAddr>> {
    resolve_within(host, seeds, log, OTHERS_WITHIN)
}

/// The limit begins with the first address.
fn resolve_within<'a>(
    host: &'a dyn Host,
    seeds: &'a [HostPort],
    log: &'a RetryLog,
    limit: Duration,
) -> BoxFuture<'a, Vec<SocketAddr>> {
    Box::pin(async move {
        let has_address = CancellationToken::new();
        let looked_up = seeds.iter().map(async |seed| {
            let too_late = async {
                has_address.cancelled().await;
                sleep(limit).await;
            };
            tokio::select! {
                biased;
                found = lookup_seed(host, seed) => Some(found.inspect(|_| has_address.cancel())),
                () = too_late => None,
            }
        });
        let mut found = Vec::new();
        for (seed, addresses) in seeds.iter().zip(join_all(Vec::from_iter(looked_up)).await) {
            match addresses {
                Some(Ok(addresses)) => found.extend(addresses),
                Some(Err(error)) if log.is_new(format_args!("{seed}: {error}")) => {
                    tracing::warn!(%seed, %error, "cannot resolve the host, retrying");
                }
                Some(Err(_)) | None => {}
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
