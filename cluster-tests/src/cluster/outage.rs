//! The ways in which a daemon can be away while its host keeps running.

use std::{fmt, os::unix::net::UnixStream, path::Path, time::Duration};

use anyhow::Context;
use nix::{
    sys::{
        signal::Signal,
        socket::{getsockopt, sockopt::PeerCredentials},
    },
    unistd::Pid,
};
use rand::{RngExt, rngs::StdRng};

use super::{EngineHost, Node};

/// The cause of a daemon's absence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outage {
    /// SIGTERM.
    Stop,
    /// SIGKILL.
    Kill,
    /// SIGSTOP.
    Freeze,
}

impl Outage {
    /// All causes.
    pub const ALL: [Self; 3] = [Self::Stop, Self::Kill, Self::Freeze];

    /// Chooses a duration. Most outages last longer than the failure detection and the time limit of the echoes together; the others
    /// end at any point before that.
    pub fn choose_time(rng: &mut StdRng) -> Duration {
        let milliseconds = match rng.random_bool(0.7) {
            true => 6_000..15_000,
            false => 0..6_000,
        };
        Duration::from_millis(rng.random_range(milliseconds))
    }
}

impl fmt::Display for Outage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Stop => "stopped",
            Self::Kill => "killed",
            Self::Freeze => "frozen",
        })
    }
}

impl Node {
    /// Stops, kills or freezes the daemon.
    pub async fn begin_outage(&mut self, outage: Outage) -> anyhow::Result<()> {
        match outage {
            Outage::Stop => self.stop().await,
            Outage::Kill => self.kill().await,
            Outage::Freeze => self.signal(Signal::SIGSTOP),
        }
    }

    /// Starts or continues the daemon, without waiting until it is ready.
    pub fn end_outage(&mut self, outage: Outage) -> anyhow::Result<()> {
        match outage {
            Outage::Stop | Outage::Kill => self.start(),
            Outage::Freeze => self.signal(Signal::SIGCONT),
        }
    }
}

impl EngineHost {
    /// Stops, kills or freezes the daemon.
    pub fn begin_outage(&mut self, outage: Outage) -> anyhow::Result<()> {
        match outage {
            Outage::Stop => self.stop_weft(),
            Outage::Kill => self.kill_weft(),
            Outage::Freeze => self.signal_weft(Signal::SIGSTOP),
        }
    }

    /// Starts or continues the daemon, without waiting until it is ready.
    pub fn end_outage(&mut self, outage: Outage) -> anyhow::Result<()> {
        match outage {
            Outage::Stop | Outage::Kill => self.start_weft(&[]),
            Outage::Freeze => self.signal_weft(Signal::SIGCONT),
        }
    }

    /// Returns the process ids of the daemon and of `weft-dns`, which runs only from the first container on.
    pub fn weft_pids(&self) -> anyhow::Result<Vec<u32>> {
        let daemon = self.weft_pid().context("the daemon does not run")?;
        Ok([daemon].into_iter().chain(self.dns_pid()).collect())
    }

    /// Returns the process id of `weft-dns`, if it runs.
    pub fn dns_pid(&self) -> Option<u32> {
        dns_process(self.directory())?.as_raw().try_into().ok()
    }
}

/// Returns the process `weft-dns` of the node with its control socket in this directory, if it runs.
pub(super) fn dns_process(directory: &Path) -> Option<Pid> {
    process_at(&directory.join("dns.sock"))
}

/// Returns the process that listens at a socket.
pub(super) fn process_at(socket: &Path) -> Option<Pid> {
    let stream = UnixStream::connect(socket).ok()?;
    let pid = getsockopt(&stream, PeerCredentials).ok()?.pid();
    // A process in another PID namespace has the id 0, which `kill` takes for the caller's group.
    (pid > 0).then(|| Pid::from_raw(pid))
}
