//! The compared systems, each as a cluster of nodes in this process with real loopback sockets.

mod chitchat;
mod memberlist;
mod weft;

use std::{fmt, sync::Arc, time::Duration};

use crate::arrivals::Arrivals;

pub use self::{chitchat::ChitchatCluster, memberlist::MemberlistCluster, weft::WeftCluster};

/// A running cluster of one system.
///
/// Every node reports received writes to [`Arrivals`] with the notifications of its system: a watch, a subscription or a
/// delegate. There is no polling.
#[expect(async_fn_in_trait, reason = "only the main task calls it")]
pub trait Cluster: Sized {
    /// Starts `nodes` nodes that join through the first one.
    async fn start(
        settings: Settings,
        nodes: usize,
        arrivals: &Arc<Arrivals>,
    ) -> anyhow::Result<Self>;

    /// Returns whether every node knows all others and is ready for writes.
    async fn has_converged(&self) -> anyhow::Result<bool>;

    /// Writes a value on one node.
    async fn write(&self, node: usize, payload: String) -> anyhow::Result<()>;

    /// Returns the number of bytes that all nodes have sent to their sockets.
    async fn sent(&self) -> anyhow::Result<u64>;

    /// Stops all nodes.
    async fn stop(self) -> anyhow::Result<()>;
}

/// A compared system.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum System {
    /// This project.
    Weft,
    /// Quickwit's chitchat: scuttlebutt anti-entropy.
    Chitchat,
    /// A Rust implementation of HashiCorp's memberlist: SWIM with piggybacked messages.
    Memberlist,
}

impl fmt::Display for System {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Weft => "weft",
            Self::Chitchat => "chitchat",
            Self::Memberlist => "memberlist",
        })
    }
}

/// The configuration of a system.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Settings {
    /// Its defaults for a local network.
    Default,
    /// The defaults with another gossip interval, and for memberlist with another number of target nodes.
    Fast {
        /// The interval.
        every: Duration,
        /// Number of target nodes; chitchat's cannot be configured.
        to: usize,
    },
}

/// A system with its configuration.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Contender {
    /// The system.
    pub system: System,
    /// The configuration.
    pub settings: Settings,
}

impl fmt::Display for Contender {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let system = self.system;
        match (system, self.settings) {
            (System::Weft, _) => write!(f, "{system}"),
            (System::Chitchat, Settings::Default) => write!(f, "{system} 1 s (default)"),
            (System::Memberlist, Settings::Default) => write!(f, "{system} lan (default)"),
            (System::Chitchat, Settings::Fast { every, .. }) => {
                write!(f, "{system} {} ms", every.as_millis())
            }
            (System::Memberlist, Settings::Fast { every, to }) => {
                write!(f, "{system} {} ms × {to}", every.as_millis())
            }
        }
    }
}

/// Number of nodes from which chitchat uses an interval of 50 ms instead of 20 ms: 64 nodes already need more than one
/// core.
const CHITCHAT_LARGE: usize = 32;

/// Returns the compared systems for a number of nodes: each one with its defaults, and the others also with their fastest
/// useful configuration.
pub fn contenders(nodes: usize) -> Vec<Contender> {
    let chitchat_every = if nodes < CHITCHAT_LARGE { 20 } else { 50 };
    let fast = |every, to| Settings::Fast {
        every: Duration::from_millis(every),
        to,
    };
    [
        (System::Weft, Settings::Default),
        (System::Chitchat, Settings::Default),
        (System::Chitchat, fast(chitchat_every, 3)),
        (System::Memberlist, Settings::Default),
        (System::Memberlist, fast(20, 4)),
    ]
    .into_iter()
    .map(|(system, settings)| Contender { system, settings })
    .collect()
}
