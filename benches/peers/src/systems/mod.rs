//! The compared systems.

mod chitchat;
mod memberlist;
mod weft;

use std::{fmt, net::SocketAddr, sync::Arc, time::Duration};

use serde::{Deserialize, Serialize};

pub use self::{chitchat::ChitchatPeer, memberlist::MemberlistPeer, weft::WeftPeer};
use crate::arrivals::Arrivals;

/// With its key in Weft, the entry that each node has from its start has 30 bytes. Memberlist has no entries.
const FIRST_VALUE: &str = "has-just-begun";
/// The ports are below those that the kernel assigns to outgoing connections.
const FIRST_PORT: u16 = 20_000;

/// A running node of one system.
///
/// It reports received writes to [`Arrivals`] with the notifications of its system: a watch, a subscription or a delegate. There is
/// no polling.
#[expect(async_fn_in_trait, reason = "only the main task calls it")]
pub trait Peer: Sized {
    /// Starts a node. The first `seeds` nodes are its seeds.
    async fn start(
        settings: Settings,
        number: u16,
        seeds: u16,
        arrivals: &Arc<Arrivals>,
    ) -> anyhow::Result<Self>;

    /// Returns the number of live members, including this one. With Weft, each counts once its entry is visible.
    async fn known(&self) -> usize;

    /// Writes a value.
    async fn write(&self, payload: String) -> anyhow::Result<()>;

    /// Returns how often a member or its entry has disappeared; `None` if that is not observed.
    fn removals(&self) -> Option<usize> {
        None
    }

    /// Returns the system's own counts of its traffic, with their titles.
    async fn counts(&self) -> anyhow::Result<Vec<(String, f64)>> {
        Ok(Vec::new())
    }
}

fn address(number: u16) -> SocketAddr {
    ([127, 0, 0, 1], FIRST_PORT + number).into()
}

/// A compared system.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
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
            Self::Weft => "Weft",
            Self::Chitchat => "chitchat",
            Self::Memberlist => "memberlist",
        })
    }
}

/// The configuration of a system.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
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
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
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

/// Each system with its defaults, and the others also with a short gossip interval.
pub const CONTENDERS: [Contender; 5] = [
    Contender::new(System::Weft, Settings::Default),
    Contender::new(System::Chitchat, Settings::Default),
    Contender::new(System::Chitchat, Settings::fast(3)),
    Contender::new(System::Memberlist, Settings::Default),
    Contender::new(System::Memberlist, Settings::fast(4)),
];

impl Contender {
    const fn new(system: System, settings: Settings) -> Self {
        Self { system, settings }
    }
}

impl Settings {
    const fn fast(to: usize) -> Self {
        let every = Duration::from_millis(20);
        Self::Fast { every, to }
    }
}
