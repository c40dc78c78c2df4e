//! Arguments of `weft driver` and `weft plugin`.

use std::{ffi::OsString, time::Duration};

use clap::Subcommand;
use weft_core::model::Name;
use weft_lab::{conformance::DriverRule, parse_time};

use super::network::pair;

#[derive(Debug, Subcommand)]
pub(crate) enum DriverCommand {
    /// List the drivers of this node: network drivers, IPAM drivers and network allocators, built in or from active plugins
    #[command(visible_alias = "list")]
    #[command(after_help = "\
Examples:
  weft driver ls")]
    Ls,
    /// Show the drivers with this name; a plugin that is not active yet is activated
    #[command(after_help = "\
Examples:
  weft driver inspect overlay
  weft driver inspect wire        checks whether a plugin of that name works")]
    Inspect {
        /// Name of the driver
        driver: String,
    },
    /// Test a plugin against the contract of drivers, in a local cluster of its own
    #[command(after_help = "\
Needs no root and no daemon. Each of three nodes gets its own process of the plugin, in its own network namespace. It must listen at \
{socket}, or at /run/docker/plugins/NAME.sock, which is private. {address} is the address of its node. Exits 1 if a rule is broken, \
and 7 if the check itself fails.

Examples:
  weft driver check ./routed.py                 runs ./routed.py {socket}
  weft driver check wire -- python3 wire.py {socket}
  weft driver check lan --ipam-driver null -- ./lan.py {socket}")]
    Check(CheckArgs),
}

#[derive(Debug, clap::Args)]
pub(crate) struct CheckArgs {
    /// Name of the driver; without a command, the path of a program that takes its socket as argument
    pub(crate) name: String,
    /// Option of each network (repeatable)
    #[arg(long, short, value_name = "NAME=VALUE", value_parser = pair)]
    pub(crate) option: Vec<(String, String)>,
    /// The option that the rule `update` sets [default: com.example.check=1; if the plugin refuses it, the rule is skipped]
    #[arg(long, value_name = "NAME=VALUE", value_parser = pair)]
    pub(crate) update: Option<(String, String)>,
    /// IPAM driver of each network, such as null [default: the plugin if it is an IPAM driver, else a subnet that Weft manages]
    #[arg(long, value_name = "NAME")]
    pub(crate) ipam_driver: Option<Name>,
    /// Do not check this rule, for example traffic; activation and order-of-calls cannot be skipped (repeatable)
    #[arg(long, value_name = "RULE", value_delimiter = ',')]
    pub(crate) skip: Vec<DriverRule>,
    /// Time that the plugin has for each step
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = parse_time)]
    pub(crate) timeout: Duration,
    /// The command that starts the plugin
    #[arg(last = true, value_name = "COMMAND")]
    pub(crate) command: Vec<OsString>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum PluginCommand {
    /// List the plugins of this host with their state
    #[command(visible_alias = "list")]
    #[command(after_help = "\
Examples:
  weft plugin ls")]
    Ls,
    /// Show a plugin
    #[command(after_help = "\
Examples:
  weft plugin inspect wire")]
    Inspect {
        /// Name of the plugin, as `weft plugin ls` shows it
        plugin: String,
    },
}
