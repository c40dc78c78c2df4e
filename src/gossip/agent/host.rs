//! What a node takes from its host: datagrams, stream calls, clocks, randomness and the addresses of names.
//!
//! The defaults are those of the system. A simulation replaces them, and runs the same node in virtual time.

use std::{io, net::SocketAddr, sync::Arc};

use futures_util::future::BoxFuture;
use rand::rngs::StdRng;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use weft_protocol::front_end::FrontEnd;
use weft_transport::{
    BindError, DatagramSocket, Sockets,
    clock::{self, Clock},
    datagram_socket,
    streams::{self, Dialer, Handler, Limits, Tls},
};

use crate::threads::ProtocolThreads;

/// Passes the calls that arrive at a port to a handler, until the token is cancelled.
pub type CallServer =
    Box<dyn FnOnce(Arc<dyn Handler>, CancellationToken) -> BoxFuture<'static, ()> + Send>;

/// The port of one start of a node. Dropping its parts closes it.
pub struct NodePort {
    /// With the actual port number.
    pub address: SocketAddr,
    pub datagrams: Box<dyn DatagramSocket>,
    pub dialer: Dialer,
    pub server: CallServer,
}

pub trait Host: Send + Sync {
    /// Returns the addresses of a host name, at least one. A name without any fails with `NotFound`. The caller sets the deadline.
    fn lookup<'a>(&'a self, name: &'a str, port: u16)
    -> BoxFuture<'a, io::Result<Vec<SocketAddr>>>;

    /// Returns how remedies name the settings of the node.
    fn front_end(&self) -> &'static FrontEnd;

    fn start_clock(&self) -> Clock {
        Clock::start()
    }

    /// Returns a new generator for ids and for the choices of the protocols. The keys of TLS never come from it.
    fn entropy(&self) -> StdRng {
        clock::entropy()
    }

    /// Opens the port of the node that has these credentials.
    fn open_port(
        &self,
        listen: SocketAddr,
        tls: Tls,
        threads: &ProtocolThreads,
    ) -> Result<NodePort, BindError> {
        let Sockets { udp, tcp, addr } = threads.gossip.adopt(|| Sockets::bind(listen))?;
        let tcp = threads
            .streams
            .adopt(|| TcpListener::from_std(tcp.into_std()?));
        let tcp = tcp.map_err(|source| BindError::Refused {
            addr,
            protocol: "TCP",
            source,
        })?;
        Ok(NodePort {
            address: addr,
            datagrams: datagram_socket(udp),
            dialer: threads
                .streams
                .adopt(|| Dialer::new(tls.clone(), &Limits::default())),
            server: Box::new(|handler, stop| Box::pin(streams::serve(tcp, tls, handler, stop))),
        })
    }
}
