//! The host as the agent of a daemon sees it.

use std::{io, net::SocketAddr, sync::Arc};

use futures_util::future::BoxFuture;
use weft_agent::{
    address::{AddressSettings, HostPort, OwnAddress},
    host::Host,
};

use crate::config::{Advertise, Config, Seed};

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

pub(super) fn host_ports(seeds: &[Seed]) -> Vec<HostPort> {
    seeds.iter().map(Seed::host_port).collect()
}

pub(super) fn address_settings(config: &Config) -> AddressSettings {
    let fixed = config
        .advertise
        .map(|Advertise { ip, port }| OwnAddress::Fixed { ip, port });
    AddressSettings {
        advertise: fixed.or_else(|| config.advertise_name.clone().map(OwnAddress::Name)),
        seeds: host_ports(&config.join),
        host: Arc::new(DaemonHost),
    }
}
