//! Arguments of `weft docker`.

use std::{net::IpAddr, path::PathBuf};

use clap::Subcommand;
use weft_daemon::config::DnsListen;

use super::trimmed;

#[derive(Debug, Subcommand)]
pub(crate) enum DockerCommand {
    /// Deprecated: add Weft's DNS server to `dns` in the configuration of the Docker engine
    #[command(after_help = "\
Containers resolve names without this command on Linux 5.12 or later. On an older kernel, set `dns` in the engine's daemon.json \
yourself, as docs/reference/dns.md describes.

Without --yes the change is only shown. The other settings in the file are kept. Existing DNS servers stay in the list after \
Weft's, and answer while the Weft daemon is stopped. Restart the engine to apply the change.

Examples:
  weft docker setup
  weft docker setup --yes
  weft docker setup --dns 172.17.0.1 --yes
  weft docker setup --revert --yes")]
    Setup {
        /// Address of Weft's DNS server [default: `dns` in the configuration of the daemon]
        #[arg(long, env = "WEFT_DNS", hide_env_values = true, value_name = "IP", value_parser = trimmed::<DnsListen>)]
        dns: Option<DnsListen>,
        /// DNS server for the time while the Weft daemon is stopped, if the engine has none yet [default: that of this host]
        #[arg(long, value_name = "IP")]
        second: Option<IpAddr>,
        /// Configuration of the Weft daemon [default: /etc/weft.toml]
        #[arg(long, env = "WEFT_CONFIG", hide_env_values = true, value_name = "FILE")]
        config: Option<PathBuf>,
        /// Configuration of the Docker engine [default: /etc/docker/daemon.json, or that of the snap]
        #[arg(long, value_name = "FILE")]
        file: Option<PathBuf>,
        /// Restore the DNS servers from before the first change
        #[arg(long)]
        revert: bool,
        /// Write the file
        #[arg(long)]
        yes: bool,
    },
}
