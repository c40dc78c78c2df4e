//! Arguments of `weft driver` and `weft plugin`.

use clap::Subcommand;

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
