//! The host as the agent of a daemon sees it.

use std::{io, net::SocketAddr};

use futures_util::future::BoxFuture;
use weft_agent::{host::Host, search};
use weft_core::front_end::FrontEnd;

use crate::config::Seed;

/// The system, with a lookup of names that is safe in the static program.
pub struct DaemonHost(pub &'static FrontEnd);

impl Host for DaemonHost {
    fn front_end(&self) -> &'static FrontEnd {
        self.0
    }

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
    search::lookup_seed(&DaemonHost(FrontEnd::PROGRAM), &seed.host_port()).await
}
