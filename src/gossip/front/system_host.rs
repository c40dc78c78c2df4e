//! The host of a program: its sockets, its clocks and its resolver.

use std::{
    collections::BTreeMap,
    io,
    net::SocketAddr,
    sync::{Arc, PoisonError, Weak},
    thread,
};

use dns_lookup::{LookupError, LookupErrorKind};
use futures_util::future::BoxFuture;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit, oneshot};
use tracing_mutex::stdsync::Mutex;
use weft_agent::host::Host;
use weft_protocol::front_end::FrontEnd;

/// Limits the lookups of the process. Further ones wait within their deadline.
static LOOKUPS: Semaphore = Semaphore::const_new(512);
/// The same for each name. Otherwise many nodes with a name that gets no answer would keep the others from resolving theirs.
static LOOKUPS_OF_NAMES: Mutex<BTreeMap<String, Weak<Semaphore>>> = Mutex::new(BTreeMap::new());
const LOOKUPS_PER_NAME: usize = 32;

/// Remedies name the methods of the builder.
pub const LIBRARY: &FrontEnd = &FrontEnd {
    join: "`join`",
    join_with_token: "`join`",
    listen: "`listen`",
    advertise: "`advertise`",
    name: "`name`",
    replace: "`replace`",
    data_dir: "`data_dir`",
    socket: "`control_socket`",
    start_allocator: "call `start_allocator`",
    force_allocator: "`force_start_allocator`",
    is_daemon: false,
};

pub(crate) struct SystemHost;

impl Host for SystemHost {
    fn front_end(&self) -> &'static FrontEnd {
        LIBRARY
    }

    /// `getaddrinfo` cannot be cancelled. It gets a thread of its own, because a runtime would delay the stop of the node for it.
    fn lookup<'a>(
        &'a self,
        name: &'a str,
        port: u16,
    ) -> BoxFuture<'a, io::Result<Vec<SocketAddr>>> {
        Box::pin(async move {
            let permit = until_permitted(name).await?;
            let (sender, result) = oneshot::channel();
            let name = name.to_owned();
            thread::Builder::new()
                .name("weft-lookup".to_owned())
                .spawn(move || {
                    let _permit = permit;
                    // The caller may have stopped waiting.
                    let _ = sender.send(lookup_blocking(&name, port));
                })?;
            result.await.map_err(io::Error::other)?
        })
    }
}

async fn until_permitted(
    name: &str,
) -> io::Result<(OwnedSemaphorePermit, SemaphorePermit<'static>)> {
    let of_name = lookups_of(name).acquire_owned().await;
    let of_name = of_name.map_err(io::Error::other)?;
    Ok((of_name, LOOKUPS.acquire().await.map_err(io::Error::other)?))
}

fn lookups_of(name: &str) -> Arc<Semaphore> {
    // Each change is a single insert or removal.
    let mut names = LOOKUPS_OF_NAMES
        .lock()
        .unwrap_or_else(PoisonError::into_inner);
    names.retain(|_, permits| permits.strong_count() > 0);
    names.get(name).and_then(Weak::upgrade).unwrap_or_else(|| {
        let permits = Arc::new(Semaphore::new(LOOKUPS_PER_NAME));
        names.insert(name.to_owned(), Arc::downgrade(&permits));
        permits
    })
}

fn lookup_blocking(name: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    let is_unknown = |error: &LookupError| {
        matches!(
            error.kind(),
            LookupErrorKind::NoName | LookupErrorKind::NoData
        )
    };
    let mut addresses = match dns_lookup::lookup_host(name) {
        Ok(found) => Vec::from_iter(found.map(|ip| SocketAddr::new(ip.to_canonical(), port))),
        Err(error) if is_unknown(&error) => Vec::new(),
        Err(error) => return Err(io::Error::other(io::Error::from(error))),
    };
    addresses.sort_unstable();
    addresses.dedup();
    if addresses.is_empty() {
        let message = format!("no address found for the name {name}");
        return Err(io::Error::new(io::ErrorKind::NotFound, message));
    }
    Ok(addresses)
}

/// Returns the name of the host, or an empty text.
pub(crate) fn host_name() -> String {
    dns_lookup::get_hostname().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn lookups_that_hang_do_not_delay_those_of_another_name() {
        let hanging = (0..1_000).filter_map(|_| until_permitted("silent.invalid").now_or_never());
        let hanging = Vec::from_iter(hanging);

        assert_eq!(hanging.len(), LOOKUPS_PER_NAME);
        assert!(until_permitted("other.invalid").now_or_never().is_some());
    }
}
