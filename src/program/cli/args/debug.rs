//! Arguments of `weft debug`.

use std::path::PathBuf;

use clap::Subcommand;

#[derive(Debug, Subcommand)]
pub(crate) enum DebugCommand {
    /// Compare the desired with the actual kernel state of this node; exit 1 if they differ
    #[command(after_help = "\
Shows the desired and the actual links, gateway addresses, forwarding entries, neighbours and nftables objects of the \
networks on this node, and the time, reason and result of the last reconciliation. The daemon repairs differences by itself, \
and this command triggers the repair of the rules of services and of the host. If the kernel rejects a change, the error is \
shown. A backend whose own rules divert its replies remains a difference until those rules change; `weft status` names it.

With --clean, kernel state that a stopped daemon has left is removed. This needs root, and disconnects endpoints that are \
still attached.

Examples:
  weft debug dataplane
  weft debug dataplane app --json
  weft debug dataplane --clean")]
    Dataplane {
        /// The network's name or id [default: all]
        network: Option<String>,
        /// Remove all kernel state that a stopped daemon has left; no daemon with a data plane may be running
        #[arg(long, conflicts_with = "network")]
        clean: bool,
        /// With --clean, also disconnect the containers of Docker, and remove Weft's networks from it
        #[arg(long, requires = "clean")]
        docker_networks: bool,
        /// With --docker-networks, keep second names and those with running containers; exit 1 if there are any
        #[arg(long, requires = "docker_networks")]
        keep_used: bool,
    },
    /// Compare the replicas and the kernels of all nodes; exit 1 if they differ, 6 if a member does not answer
    #[command(after_help = "\
Examples:
  weft debug verify")]
    Verify,
    /// Write an archive for a bug report, without keys, tokens, users' tables, and the values of options and labels
    #[command(after_help = "\
Examples:
  weft debug bundle
  weft debug bundle report.tar.gz")]
    Bundle {
        /// The new file, or - for standard output [default: weft-bundle-TIME.tar.gz]
        file: Option<PathBuf>,
    },
    /// Show a member and the history of its state, as recorded by this node
    #[command(after_help = "\
Lists suspicions with their reason, refutations, failures, returns, restarts and address changes. The last 64 of each member are \
kept. Nodes may have recorded different histories, so ask the node whose view is unexpected.

Examples:
  weft debug member n3
  weft debug member 4c43ea8839f18ff9 --json")]
    Member {
        /// The member's name or id
        member: String,
    },
    /// Show the settings of failure detection, with their limits
    #[command(after_help = "\
Change a setting with `weft up --membership NAME=VALUE`, or in the table [membership] of the configuration file. All nodes of a \
cluster should have the same values.

Examples:
  weft debug membership")]
    Membership,
}
