//! Arguments of `weft policy`.

use clap::Subcommand;

#[derive(Debug, Subcommand)]
pub(crate) enum PolicyCommand {
    /// List which containers and hosts may reach each container
    #[command(visible_alias = "list")]
    #[command(after_help = "\
Examples:
  weft policy ls
  weft policy ls app")]
    Ls {
        /// Name or id of the network
        network: Option<String>,
    },
    /// List the flows of all nodes that lack a permission, and the labels that would permit them
    #[command(after_help = "\
A flow is no longer listed when it has a permission. Exits 6 if a node does not answer.

Examples:
  weft policy denied
  weft policy denied app --watch")]
    Denied {
        /// Name or id of the network
        network: Option<String>,
        /// Keep running, and print a line whenever a flow has new packets
        #[arg(long, short)]
        watch: bool,
    },
}
