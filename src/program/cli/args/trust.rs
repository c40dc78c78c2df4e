//! Arguments of `weft keys` and `weft node`.

use clap::Subcommand;
use weft_core::model::LabelChange;

#[derive(Debug, Subcommand)]
pub(crate) enum KeysCommand {
    /// Show the ids of the active key and of the previous keys that this node still accepts; never the keys themselves
    #[command(visible_alias = "list")]
    #[command(after_help = "\
Examples:
  weft keys ls")]
    Ls,
    /// Replace the active key on all nodes, without losing datagrams
    #[command(after_help = "\
The leader rotates the key every 12 hours (`weft up --key-rotation`). An unreachable node fetches the new key when it returns.

Examples:
  weft keys rotate
  weft keys rotate --retire     a key may be compromised")]
    Rotate {
        /// Reject datagrams that were encrypted with previous keys, once all live nodes have the new one
        #[arg(long)]
        retire: bool,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum NodeCommand {
    /// List the nodes of the cluster, the same as `weft members`
    #[command(visible_alias = "list")]
    #[command(after_help = "\
Examples:
  weft node ls")]
    Ls {
        /// Print only the ids
        #[arg(long, short)]
        quiet: bool,
    },
    /// Show nodes with their history, the same as `weft debug member`
    #[command(after_help = "\
Examples:
  weft node inspect n3
  weft node inspect self")]
    Inspect {
        /// Names or ids of the nodes; `self` is this one
        #[arg(required = true, value_name = "NODE")]
        nodes: Vec<String>,
    },
    /// Let a public host join a cluster that it cannot reach, because the members are behind NAT
    #[command(after_help = "\
The host must wait in `weft up --token TOKEN`, without --join. This node opens the connection over which it joins. The \
command returns when the host is a member.

Examples:
  weft node add vps.example")]
    Add {
        /// Name or address of the host [default port: 9338]
        #[arg(value_name = "HOST[:PORT]")]
        host: weft_daemon::config::Seed,
    },
    /// Show, set and remove labels of this node
    #[command(after_help = "\
`weft members` shows the labels of all nodes. The leader spreads the voters over the nodes' `zone` labels. A label that is set \
here is kept on disk; labels from `weft up --label` or the configuration file are set again at the next start.

A node can have 32 labels. A key has 1 to 63 letters, digits and characters of `_./-`, with a letter or digit at both ends. \
A value has up to 63 letters, digits and characters of `_./:+@-`.

Examples:
  weft node label                     show this node's labels
  weft node label zone=a rack=7       set two
  weft node label rack-               remove one")]
    Label {
        /// KEY=VALUE sets a label, KEY- removes one
        #[arg(value_name = "KEY=VALUE|KEY-")]
        changes: Vec<LabelChange>,
    },
    /// Remove a node permanently: its addresses are released, and with join tokens its certificate and keys are revoked
    #[command(after_help = "\
For a node that is lost or no longer trusted; on a node that still works, use `weft leave`. With join tokens, the node's \
certificate is rejected immediately, the datagram keys that it has are retired, and the token is replaced. With a secret, the \
command needs an allocator, and revokes nothing. If the command is interrupted, for \
example because there is no leader, run it again with the node's id.

Examples:
  weft node rm n3
  weft node rm 4c43ea8839f18ff9
  weft node rm n3 --powered-off    its containers with fixed addresses can start elsewhere at once
  weft node rm n3 --keep-token     the host is lost, and its disk cannot be read by others")]
    #[command(aliases = ["remove", "delete"])]
    Rm {
        /// Names or ids of the nodes
        #[arg(required = true, value_name = "NODE")]
        nodes: Vec<String>,
        /// Do not replace the join token. Use this only if no other person can read the disk of the removed node
        #[arg(long)]
        keep_token: bool,
        /// The host is off, so free its addresses at once. Without this, they stay blocked for five minutes
        #[arg(long)]
        powered_off: bool,
    },
}
