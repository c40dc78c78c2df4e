//! Checks that each endpoint reaches each other one.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    net::{IpAddr, UdpSocket},
    thread,
    time::Duration,
};

use anyhow::{anyhow, bail};
use nix::{
    sched::{CloneFlags, setns},
    sys::socket::{setsockopt, sockopt},
};
use tokio::time::sleep;

use crate::hosts::Host;

const PORT: u16 = 7000;
/// Number of attempts for each pair, and the pause after each round of them.
const ROUNDS: usize = 100;
const PAUSE: Duration = Duration::from_millis(300);

/// One endpoint on each host, with a socket inside it.
#[derive(Default)]
pub(crate) struct Mesh {
    endpoints: BTreeMap<Host, (IpAddr, UdpSocket)>,
    /// Number of checks so far. Datagrams of earlier ones are ignored.
    checks: u8,
}

impl Mesh {
    pub(crate) fn insert(
        &mut self,
        host: Host,
        netns: &str,
        address: IpAddr,
    ) -> anyhow::Result<()> {
        let netns = File::open(netns)?;
        let opened = thread::spawn(move || {
            setns(netns, CloneFlags::CLONE_NEWNET)?;
            anyhow::Ok(UdpSocket::bind(("0.0.0.0", PORT))?)
        });
        let socket = opened.join().map_err(|_panic| anyhow!("no socket"))??;
        socket.set_nonblocking(true)?;
        setsockopt(&socket, sockopt::RcvBufForce, &(1 << 20))?;
        self.endpoints.insert(host, (address, socket));
        Ok(())
    }

    /// Sends one datagram for each pair, and repeats those that did not arrive.
    pub(crate) async fn check(&mut self) -> anyhow::Result<()> {
        self.checks += 1;
        let hosts = || self.endpoints.keys().copied();
        let pairs = hosts().flat_map(|from| hosts().map(move |to| (from, to)));
        let mut missing: BTreeSet<_> = pairs.filter(|(from, to)| from != to).collect();
        for _ in 0..ROUNDS {
            for (number, (from, to)) in missing.iter().enumerate() {
                let (socket, address) = (&self.endpoints[from].1, self.endpoints[to].0);
                let _lost = socket.send_to(&[self.checks, *from], (address, PORT));
                if number % 100 == 0 {
                    sleep(Duration::from_millis(4)).await;
                }
            }
            sleep(PAUSE).await;
            for (to, (_, socket)) in &self.endpoints {
                let mut datagram = [0; 2];
                while socket.recv(&mut datagram).is_ok() {
                    if datagram[0] == self.checks {
                        missing.remove(&(datagram[1], *to));
                    }
                }
            }
            if missing.is_empty() {
                return Ok(());
            }
        }
        let (count, first) = (missing.len(), missing.first());
        bail!("{count} pairs of endpoints exchange no packets, such as {first:?}")
    }
}
