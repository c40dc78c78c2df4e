//! Resets the TCP connections from the containers of this host to lost backends.
//!
//! A client accepts only a reset with the next sequence number, which the kernel does not reveal. So the service's address sends a SYN.
//! The client acknowledges its old connection, and the namespace answers that with the reset (RFC 9293 §3.5.1).

use std::{
    collections::BTreeSet,
    io,
    net::{IpAddr, SocketAddr},
};

use nix::{
    libc,
    sys::socket::{setsockopt, sockopt::IpTransparent},
};
use socket2::{Domain, Socket, Type};
use weft_core::services::flows::Flow;

use super::{KernelBalancer, families_of, routes};
use crate::{
    core::model::{Family, PortProtocol},
    linux::kernel::{namespace, sockets},
};

impl KernelBalancer {
    /// Returns the servers of the open TCP connections.
    #[doc(hidden)]
    pub async fn connected_servers(&self) -> io::Result<BTreeSet<IpAddr>> {
        let mut servers = BTreeSet::new();
        for family in [Family::V4, Family::V6] {
            let listed = self.connections(family, PortProtocol::Tcp).await?;
            let open = listed.iter().filter(|found| found.is_open());
            servers.extend(open.map(|found| found.flow.server));
        }
        Ok(servers)
    }

    /// Returns the addresses of the installed services.
    #[doc(hidden)]
    pub async fn service_addresses(&self) -> io::Result<BTreeSet<IpAddr>> {
        routes::list_services(&self.netlink).await
    }

    /// Aborts the connections of all processes `weft-ports` to these backends. The processes then reset those of the clients.
    #[doc(hidden)]
    pub async fn abort_published(&self, backends: BTreeSet<IpAddr>) -> io::Result<()> {
        namespace::inside(self.namespace.try_clone()?, move || {
            sockets::abort(&backends)
        })
        .await
    }

    /// Resets some of the connections that the installed services have passed to backends.
    #[doc(hidden)]
    pub async fn reset_connections(&self, is_lost: impl Fn(&Flow) -> bool) -> io::Result<()> {
        let mut ended = Vec::new();
        for family in families_of(&self.service_addresses().await?) {
            for found in self.connections(family, PortProtocol::Tcp).await? {
                let flow = found.flow;
                if found.is_open() && is_lost(&flow) && flow.server != flow.destination {
                    found.delete(self.table(family)).await?;
                    ended.push((SocketAddr::new(flow.destination, flow.port), found.client));
                }
            }
        }
        namespace::inside(self.namespace.try_clone()?, move || {
            for (service, client) in ended {
                if let Err(error) = send_syn(service, client) {
                    tracing::debug!(%client, %error, "cannot reset a connection before its next segment");
                }
            }
            Ok(())
        })
        .await
    }
}

fn send_syn(from: SocketAddr, to: SocketAddr) -> io::Result<()> {
    let socket = Socket::new(Domain::for_address(to), Type::STREAM.nonblocking(), None)?;
    // A service has a local route, but no address of an interface.
    setsockopt(&socket, IpTransparent, &true)?;
    socket.bind(&from.into())?;
    match socket.connect(&to.into()) {
        Err(error) if error.raw_os_error() != Some(libc::EINPROGRESS) => Err(error),
        Ok(()) | Err(_) => Ok(()),
    }
}
