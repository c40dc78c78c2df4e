//! The host as the agent of a daemon sees it.

use std::{io, net::SocketAddr};

use futures_util::future::BoxFuture;
use weft_agent::{host::Host, search};

use crate::config::Seed;

/// The system, with a lookup of names that is safe in the static program.
pub struct DaemonHost;

impl Host for DaemonHost {
    fn lookup<'a>(
        &'a self,
        name: &'a str,
        port: u16,
    ) -> BoxFuture<'a, io::Result<Vec<SocketAddr>>> {
        Box::pin(weft_lookup::lookup(name, port))
    }
}

/// Returns the addresses of a host.
pub async fn lookup_seed(seed: &Seed) -> io::Result<Vec<SocketAddr>> {
    search::lookup_seed(&DaemonHost, &seed.host_port()).await
}
