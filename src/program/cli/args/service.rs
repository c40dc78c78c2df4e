//! Arguments of `weft service` and `weft host`.

use std::net::IpAddr;

use clap::Subcommand;
use weft_core::{
    model::{Name, Port},
    services::ports::MappingRange,
};

#[derive(Debug, Subcommand)]
pub(crate) enum ServiceCommand {
    /// Create a service: one address for all containers with its name or alias
    #[command(after_help = "\
Waits until the service works on all live nodes. Exits 5 without a change if its name, address or port is in use, if the \
setting publish-ports of all live nodes excludes a port, or if a live node cannot apply it.

PORT and TARGET may be ranges, as in 7000-7009:8000-8009. If you use --port, it must include the targets of the published \
ports.

Examples:
  weft service create app web
  weft service create app web --port 80:8080 --sticky
  weft service create app web --publish 8080:80
  weft service create app rtp --publish 7000-7099/udp
  weft service create app dns --publish 53/udp --publish 53 --on 192.0.2.10")]
    Create {
        /// Name or id of the network
        network: String,
        /// Name of the service, and name or alias of its containers
        name: Name,
        /// Accept only this port or range at the service's address (repeatable) [default: all ports]
        #[arg(long = "port", value_name = "PORT[:TARGET][/udp]")]
        ports: Vec<MappingRange>,
        /// Open this port or range on every node (repeatable)
        #[arg(long, short, value_name = "PORT[:TARGET][/udp]")]
        publish: Vec<MappingRange>,
        /// Open the published ports only at this address of a host (repeatable) [default: all addresses]
        #[arg(long, value_name = "IP", requires = "publish")]
        on: Vec<IpAddr>,
        /// Send all connections of a client to the same container
        #[arg(long)]
        sticky: bool,
        /// Address of the service; repeat it for a network with IPv4 and IPv6 [default: a free address of each]
        #[arg(long = "address", value_name = "IP")]
        addresses: Vec<IpAddr>,
    },
    /// List the services of one network, or of all
    #[command(visible_alias = "list")]
    #[command(after_help = "\
Examples:
  weft service ls
  weft service ls app")]
    Ls {
        /// Name or id of the network
        network: Option<String>,
    },
    /// Show a service and its containers
    #[command(after_help = "\
Examples:
  weft service inspect app web")]
    Inspect(ServiceNames),
    /// Try again to publish ports that another program was using
    #[command(after_help = "\
A node that has found a port in use does not open it later by itself, because the other program may only be restarting. This \
command lets all live nodes try again, also for labels that were refused. Exits 5 if the service then does not work on a \
live node.

Examples:
  weft service retry app web")]
    Retry(ServiceNames),
    /// Remove a service, and wait until the live nodes have closed its ports; its containers keep running
    #[command(aliases = ["remove", "delete"])]
    #[command(after_help = "\
Examples:
  weft service rm app web")]
    Rm(ServiceNames),
}

#[derive(Debug, clap::Args)]
pub(crate) struct ServiceNames {
    /// Name or id of the network
    pub(crate) network: String,
    /// Names of the services
    #[arg(required = true, value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum HostCommand {
    /// Let the programs of this host reach the containers of a network, by address and by name
    #[command(after_help = "\
The host stays in the network after a reboot. Containers of the host that are not in the network get no access to the network. \
Repeat the command to replace the list of allowed ports.

Examples:
  weft host join app && curl http://web.app.weft.internal
  weft host join app --allow tcp/9100")]
    Join {
        /// Name or id of the network
        network: String,
        /// Let containers connect to this port of the host (repeatable, up to 16000 ports) [default: none]
        #[arg(long, value_name = "[udp/]PORT")]
        allow: Vec<Port>,
        /// Address of the host; repeat it for a network with IPv4 and IPv6 [default: a free address of each]
        #[arg(long = "address", value_name = "IP")]
        addresses: Vec<IpAddr>,
    },
    /// Remove this host from a network
    #[command(after_help = "\
Exits 5 if the host is not in the network, or must stay in it, for example because of the option weft.hosts.

Examples:
  weft host leave app")]
    Leave {
        /// Name or id of the network
        network: String,
    },
}
