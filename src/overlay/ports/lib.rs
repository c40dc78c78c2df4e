//! Published ports as ordinary sockets of the host.
//!
//! ```text
//! client ─► socket in the host's namespace ─► weft-ports ─► socket in the network's namespace, with the client's address ─► backend
//! ```
//!
//! The daemon binds the [sockets](PortSocket), and passes them to one [process](PortsProcess) for each network. That process runs in the
//! namespace of its network without privileges on the host, and outlives the daemon. A restarted daemon gets the sockets back from it.
//! A daemon of another program starts its own process, and the former one ends with its last connection.

mod control;
mod limits;
mod process;
mod protocol;
mod socket;

pub use self::{
    control::{PortsProcess, ProcessPlace},
    limits::PortLimit,
    process::{ARGUMENT, run},
    protocol::{PortsConfig, PortsRequest, SocketTarget},
    socket::{PortSocket, SocketKey},
};

/// The name of the process that serves the ports, as the kernel shows it.
pub const PROCESS_NAME: &std::ffi::CStr = c"weft-ports";
