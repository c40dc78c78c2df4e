//! Network IO of a node: the event loop, UDP datagrams, TLS streams, certificates, clocks and the join handshake.
//!
//! One task owns the [`Node`](crate::core::node::Node) and its UDP socket. Other tasks send requests to it through a
//! [`Handle`]. Streams carry requests and responses over TCP and TLS on the same port number.

use weft_protocol as core;

pub mod backoff;
pub mod clock;
mod conditions;
mod event_loop;
mod gossip;
mod handle;
pub mod host_address;
pub mod join;
mod lists;
mod members;
mod os;
mod path_sockets;
mod paths;
mod private_link;
mod retry_log;
mod seeds;
mod sockets;
mod stale;
pub mod streams;
mod tables;
#[doc(hidden)]
pub mod tasks;
pub mod trust;
mod waiting_reads;
mod watcher;

pub use backoff::Backoff;
#[doc(hidden)]
pub use conditions::SyncProgress;
pub use handle::{Handle, NodeStatus, PutError, Stopped, SyncStates};
pub use members::{MemberView, MembershipView, TransitionView};
pub use retry_log::RetryLog;
pub use sockets::{BindError, Sockets, listen_tcp};
#[doc(hidden)]
pub use sockets::{DatagramSocket, datagram_socket, listen_in_tunnels};
pub use stale::EchoExchange;
pub use tables::{RowEvent, TableWatcher};
pub use waiting_reads::ReadChanges;
pub use watcher::{ChangeReader, Watcher, WatcherEvent};

use tokio::{net::UdpSocket, task::JoinHandle};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use self::{clock::Clock, event_loop::EventLoop, streams::Dialer};
use crate::core::node;

/// Starts the event loop of the node as a task of `tasks`. It runs until `stop` is cancelled.
pub fn start(
    config: node::NodeConfig,
    socket: UdpSocket,
    dialer: Dialer,
    tasks: &TaskTracker,
    stop: CancellationToken,
) -> (Handle, JoinHandle<()>) {
    start_with(
        config,
        datagram_socket(socket),
        dialer,
        Clock::start(),
        tasks,
        stop,
    )
}

/// As [`start`], with any carrier of datagrams and any clock.
#[doc(hidden)]
pub fn start_with(
    config: node::NodeConfig,
    socket: Box<dyn DatagramSocket>,
    dialer: Dialer,
    clock: Clock,
    tasks: &TaskTracker,
    stop: CancellationToken,
) -> (Handle, JoinHandle<()>) {
    let (event_loop, handle) = EventLoop::new(config, socket, dialer, clock);
    (handle, tasks.spawn(tasks::scheduled(event_loop.run(stop))))
}
