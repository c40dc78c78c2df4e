//! Arguments of `weft cluster`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use weft_api::http::pools::DefaultPool;

#[derive(Debug, Subcommand)]
pub(crate) enum ClusterCommand {
    /// Start the allocator in a cluster with a secret, which then has a leader, networks and addresses
    #[command(after_help = "\
Run it once, on one member with a data directory. No node restarts. If the cluster has an allocator, the command waits for its \
leader and changes nothing. It refuses while a seed or a member with a data directory does not answer, because that node may have an \
allocator. The nodes of two allocators stay apart, and `weft status` reports them.

Examples:
  weft cluster start-allocator
  weft cluster start-allocator --encrypted")]
    StartAllocator {
        /// Start although seeds or members do not answer
        #[arg(long)]
        force: bool,
        /// Default address pool of the cluster and the prefix length of its subnets (repeatable). See `weft ipam pools`
        #[arg(long, value_name = "base=PREFIX,size=LENGTH[,space=local]")]
        default_address_pool: Vec<DefaultPool>,
        /// Encrypt all overlay networks, except those that are created with -o encrypted=false
        #[arg(long)]
        encrypted: bool,
    },
    /// List the voters, the reason for each node's role, and pending changes
    #[command(
        visible_alias = "ls",
        after_help = "\
The leader keeps three voters, spread over the nodes' `zone` labels. A node becomes a voter once it has the Raft \
log and has been up for a while; it replaces a voter that has been down for a minute. Two voters tolerate no more failures \
than one, so the second node of a cluster receives the log without a vote.

Examples:
  weft cluster voters
  weft cluster voters --json"
    )]
    Voters,
    /// Show the CA that signs the nodes' certificates, and the progress of a rotation
    #[command(after_help = "\
Examples:
  weft cluster authority")]
    Authority,
    /// Replace the CA that signs the nodes' certificates, while the cluster runs
    #[command(after_help = "\
The leader creates a new CA. Once all live members trust both, the new one signs, and every member renews its certificate. The \
old CA is removed when every member has a new certificate. The rotation waits for an unreachable member until it returns, is \
removed with `weft node rm`, or its certificate expires. It continues without this command, also under another leader; run this \
command again, or `weft cluster authority`, to see the progress. Join tokens contain the CA's fingerprint: tokens from before the \
rotation are rejected once the new CA signs.

Examples:
  weft cluster rotate-ca
  weft cluster rotate-ca --now     the CA's key may be compromised")]
    RotateCa {
        /// Wait at most ten seconds at each step: members that do not respond must join again, with a new token
        #[arg(long)]
        now: bool,
    },
    /// Write the state of the cluster to a file, while the daemon runs
    #[command(after_help = "\
Run it on a voter, or on either host of a cluster of two. The file has the networks, members and leases. With join tokens it also has the \
keys and the private key of the CA: store it as a secret. Make a new backup after `weft cluster rotate-ca`.

Examples:
  weft cluster backup /root/weft.backup")]
    Backup {
        /// The file, or - for standard output. Only an earlier backup or an empty file is replaced
        file: PathBuf,
    },
    /// Create the only voter from a backup, after the data of all voters was lost
    #[command(after_help = "\
Run it on any host, with an empty data directory, and then start the daemon. The new node replaces the one that made the backup, \
and has its name. The other voters of the backup are removed from the cluster, unless --keep names them. All other nodes stay \
members, also those that joined later, and report what the backup lacks. Networks that were created later are lost. If a voter \
still has its data, use `weft cluster recover` there instead. Without --yes the command only prints what it would do.

Examples:
  weft cluster restore /root/weft.backup
  weft cluster restore /root/weft.backup --yes")]
    Restore {
        /// The file that `weft cluster backup` wrote, or - for standard input
        file: PathBuf,
        #[command(flatten)]
        recovery: RecoveryArgs,
    },
    /// Recover from permanent loss of quorum: make this node the only voter
    #[command(after_help = "\
Run it while no daemon uses the data directory, on a voter or a node that has the Raft log. Everything committed on this node is \
kept: networks, leases, members. The join token is replaced. The other voters are removed from the cluster, unless --keep names \
them; a removed voter that starts again with its old data reports this and exits. Networks that only the lost voters had committed \
are lost. Without --yes the command only prints what it would do, and the term and entry at which this node's log ends. Of \
several survivors choose the one with the greatest term, and of equal terms the greatest entry: a longer log of an older term can \
lack committed changes. docs/guides/operations.md describes the complete procedure.

Examples:
  weft cluster recover --data-dir /var/lib/weft
  weft cluster recover --yes
  weft cluster recover --keep n2 --yes      n2 survives too, and receives the log from this node")]
    Recover(RecoveryArgs),
}

#[derive(Debug, Args)]
pub(crate) struct RecoveryArgs {
    /// Data directory of the node [default: /var/lib/weft; if you are not root, ~/.local/state/weft]
    #[arg(
        long,
        env = "WEFT_DATA_DIR",
        hide_env_values = true,
        value_name = "DIR"
    )]
    pub(crate) data_dir: Option<PathBuf>,
    /// Read the data directory from this TOML file [default: /etc/weft.toml]
    #[arg(long, env = "WEFT_CONFIG", hide_env_values = true, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    /// A surviving voter, by name or id, that stays a member (repeatable)
    #[arg(long, value_name = "NODE")]
    pub(crate) keep: Vec<String>,
    /// Apply the changes; without it they are only printed
    #[arg(long)]
    pub(crate) yes: bool,
}
