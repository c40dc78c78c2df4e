//! Arguments of `weft cni`.

use std::path::PathBuf;

use clap::Subcommand;
use ipnet::Ipv4Net;
use weft_core::model::Name;

#[derive(Debug, Subcommand)]
pub(crate) enum CniCommand {
    /// Write a CNI configuration for a network, and link this program into the runtime's plugin directory
    #[command(after_help = "\
Containers get an interface in the network, and an uplink with the default route and published ports. The uplink needs \
the CNI plugins `bridge`, `firewall` and `portmap` (package containernetworking-plugins).

Examples:
  weft cni install app
  ctr run --cni --detach docker.io/library/nginx:latest web")]
    Install {
        /// Name of the network
        network: Name,
        /// Plugin directory of the runtime
        #[arg(long, value_name = "DIR", default_value = "/opt/cni/bin")]
        plugin_dir: PathBuf,
        /// Directory with the runtime's network configurations
        #[arg(long, value_name = "DIR", default_value = "/etc/cni/net.d")]
        config_dir: PathBuf,
        /// Subnet of the uplinks on this host [default: that of the other networks, else a free one]
        #[arg(long, value_name = "PREFIX")]
        uplink_subnet: Option<Ipv4Net>,
    },
}
