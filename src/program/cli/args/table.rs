//! Arguments of `weft table`.

use std::{num::NonZeroUsize, time::Duration};

use clap::Subcommand;
use weft_core::model::parse_duration;

use super::wait::WaitArgs;

#[derive(Debug, Subcommand)]
pub(crate) enum TableCommand {
    /// List the tables of a network, or the entries of one table
    #[command(visible_alias = "list")]
    #[command(after_help = "\
Examples:
  weft table ls app
  weft table ls app services
  weft table ls app services --prefix web- --limit 100 --after web-0099")]
    Ls {
        /// Name or id of the network
        network: String,
        /// Name of the table
        table: Option<String>,
        /// Only keys with this prefix
        #[arg(long, value_name = "TEXT", requires = "table")]
        prefix: Option<String>,
        /// Only keys after this one, such as the last key of the previous page
        #[arg(long, value_name = "KEY", requires = "table")]
        after: Option<String>,
        /// Only the first N entries
        #[arg(long, value_name = "N", requires = "table")]
        limit: Option<NonZeroUsize>,
        /// The values of --prefix and --after are encoded in base64
        #[arg(long, requires = "table")]
        base64: bool,
    },
    /// Write the value of an entry to standard output, unchanged
    #[command(after_help = "\
Examples:
  weft table get app services web
  weft table get app blobs AAEC --base64      key and value in base64, for binary data")]
    Get(TableKey),
    /// Write an entry; it is removed when this node leaves or fails
    #[command(after_help = "\
You cannot write to the tables of the network's driver, to `endpoints`, `names` and `weft.dns-names`, or to tables whose \
names begin with `weft-7c1e94b2.`.

Examples:
  weft table put app services web 10.0.0.7:80
  weft table put app services web 10.0.0.7:80 --endpoint web
  weft table put app workers w1 idle --ttl 10s
  weft table put app shards 7 busy --claim
  weft table put app certs web - < cert.pem
  weft table put app blobs AAEC /wA= --base64
  weft table put app services web 10.0.0.7:80 --wait --min-nodes 2")]
    Put {
        #[command(flatten)]
        at: TableKey,
        /// Value; `-` reads it from standard input, unchanged
        value: String,
        /// Fail if this node shows the key. This is not a lock: it can succeed on several nodes at once
        #[arg(long, conflicts_with = "update")]
        create: bool,
        /// Fail unless the key exists
        #[arg(long)]
        update: bool,
        /// Take the key from any owner. This node deletes the entry when it shows a later one. This is not a lock
        #[arg(long, conflicts_with_all = ["create", "update"])]
        claim: bool,
        /// Remove the entry unless it is written again within this time: 500ms, 10s, 2h
        #[arg(long, value_name = "TIME", value_parser = ttl)]
        ttl: Option<Duration>,
        /// Remove the entry when this endpoint or container of this node leaves the network
        #[arg(long, value_name = "NAME")]
        endpoint: Option<String>,
        #[command(flatten)]
        wait: ReplicationArgs,
    },
    /// Remove an entry of this node
    #[command(aliases = ["remove", "delete"])]
    #[command(after_help = "\
Examples:
  weft table rm app services web")]
    Rm {
        #[command(flatten)]
        at: TableKey,
        #[command(flatten)]
        wait: ReplicationArgs,
    },
    /// List the entries of a network's tables, then print every change until interrupted
    #[command(after_help = "\
Each change has a revision, its position in this node's history. --from resumes an interrupted watch after the last revision \
that it printed. If the revision is too old, or from another node or start, the watch reports this and lists all entries again.

Each change is printed with the time of its arrival (`received_ms` in JSON). A new value from another node also shows its \
age, which is only correct if the clocks of both hosts are synchronised.

Examples:
  weft table watch app
  weft table watch app services --prefix web- --json
  weft table watch app services --json --from 5876424117223425")]
    Watch {
        /// Name or id of the network
        network: String,
        /// Name of the table [default: all tables]
        table: Option<String>,
        /// Only keys with this prefix
        #[arg(long, value_name = "TEXT")]
        prefix: Option<String>,
        /// The prefix is encoded in base64
        #[arg(long, requires = "prefix")]
        base64: bool,
        /// Resume after this revision instead of listing the entries first
        #[arg(long, value_name = "REVISION")]
        from: Option<u64>,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct TableKey {
    /// Name or id of the network
    pub(crate) network: String,
    /// Name of the table
    pub(crate) table: String,
    /// Key of the entry
    pub(crate) key: String,
    /// Key and value are encoded in base64
    #[arg(long)]
    pub(crate) base64: bool,
}

#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct ReplicationArgs {
    #[command(flatten)]
    pub(crate) all: WaitArgs,
    /// With --wait: exit 6 unless at least N other nodes confirm the change
    #[arg(long, value_name = "N", default_value_t = 0, requires = "wait")]
    pub(crate) min_nodes: usize,
}

fn ttl(text: &str) -> Result<Duration, &'static str> {
    parse_duration(text).ok_or("expected a number with ms, s, m, h or d, for example 10s")
}
