//! Arguments of `weft trace` and `weft web`.

use std::{net::SocketAddr, path::PathBuf};

use weft_core::model::Port;

pub(super) const TRACE_EXAMPLES: &str = "\
Works on any node. A container is NAME[.NETWORK][@NODE], an alias, the id of its endpoint, or its address. With a TCP port, the \
source opens a connection and closes it without data; otherwise it sends pings. A source of the form [NODE]:PORT is a published \
port, which is followed to its backends.

Examples:
  weft trace web db --port 5432
  weft trace web@n2 10.0.1.7
  weft trace web dns --port 53/udp
  weft trace n2:8080";

#[derive(Debug, clap::Args)]
pub(crate) struct TraceArgs {
    /// The container that connects, or a published port
    pub(crate) source: String,
    /// The container or service that it connects to
    pub(crate) destination: Option<String>,
    /// The port of the destination
    #[arg(long, value_name = "PORT[/udp]")]
    pub(crate) port: Option<Port>,
}

#[derive(Debug, Default, clap::Args)]
pub(crate) struct WebArgs {
    /// A loopback address to listen on [default: 127.0.0.1, with a free port]
    #[arg(long, value_name = "IP:PORT")]
    pub(crate) listen: Option<SocketAddr>,
    /// File with a permanent token for the page: 16 to 256 letters, digits, `-` or `_` [default: a random token, which is
    /// printed]
    #[arg(long, value_name = "FILE")]
    pub(crate) token_file: Option<PathBuf>,
}
