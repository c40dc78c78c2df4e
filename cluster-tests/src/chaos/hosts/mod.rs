//! Random operations on the hosts of a cluster, as in operation: new addresses, interfaces and routes, closed UDP ports,
//! wrong clocks, power failures, failing disks, daemons that are away, and nodes that leave and join again.
//!
//! After each operation, the state is checked from outside. Within [`WITHIN`], every node lists every other one as alive
//! together with its endpoint, or `status` reports the reason on both nodes. All hosts can reach each other over TCP, so
//! each node can reach a majority. The endpoints of nodes that list each other must also resolve and reach each other, in a plain and
//! in an encrypted network.
//!
//! These endpoints have open connections and send queries from before each operation until after its check. A lost packet or a wrong
//! answer is a violation, unless the operation turns off, renumbers or removes one of the two hosts.
//! In particular, none is lost while daemons are stopped, killed or frozen.
//!
//! The status must agree with real traffic: every node is healthy after the recovery, and while a link is cut, `status --check` fails
//! on exactly the nodes with endpoints that do not reach each other.

mod decisions;
mod links;

use std::{
    collections::BTreeMap, net::Ipv6Addr, ops::RangeInclusive, path::PathBuf, time::Duration,
};

use anyhow::{Context, ensure};
use clap::ValueEnum;
use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom, seq::SliceRandom};
use serde::Serialize;
use tokio::time::{Instant, sleep};
use weft::{
    api::http::{
        members::MemberState,
        types::{Endpoint, EndpointState, Member, Status},
    },
    core::model::NodeId,
};

use super::spread;
use crate::cluster::{
    Cluster, FakeClock, Load, Observation, Outage, Sandbox, Strace, Underlay, inside, until_within,
};

/// Time limit for the recovery after an operation.
pub const WITHIN: Duration = Duration::from_secs(60);
/// Pause between two checks.
const CHECK_EVERY: Duration = Duration::from_millis(500);
/// Longest pause between the starts of two hosts after a power failure, in milliseconds.
const BOOT_DELAY: u64 = 3_000;
/// Longest time during which the disk of a host fails, in milliseconds.
const DISK_FAILS_FOR: u64 = 10_000;
/// The validity of a certificate, three weeks.
const FAR_HOURS: i64 = 21 * 24;
/// The port of all nodes.
const PORT: u16 = 9338;
/// The network with one endpoint on each node.
const NETWORK: &str = "app";
/// An encrypted network with one endpoint on each node.
const ENCRYPTED: &str = "secure";
/// Time for which the load continues after a check: nodes may detect the effects of an operation only later.
const LOAD_AFTER_CHECK: Duration = Duration::from_secs(4);
/// Maximum number of losses in the message of a violation.
const SHOWN_MAX: usize = 20;
/// The first three bytes of the addresses.
const SUBNET: &str = "192.0.2";
/// The last bytes of new addresses. The gateway has the next one.
const NEW_ADDRESSES: RangeInclusive<u8> = 100..=253;

/// A type of operations.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum HostOperation {
    /// A host gets another address while its daemon runs.
    Address,
    /// Two hosts are off and return with each other's address.
    Exchange,
    /// A host gets or loses a second interface, which has the default route.
    Interface,
    /// A firewall drops UDP datagrams to a host: from all others or from one, or no longer.
    Udp,
    /// The clock of a host is set.
    Clock,
    /// Hosts lose power and start in any order.
    Reboot,
    /// The disk of a host reports errors for each sync, while the node has to store a change.
    Disk,
    /// A node leaves, and its host joins again.
    Leave,
    /// The daemon of one host, or those of all hosts, are stopped, killed or frozen.
    Daemon,
    /// The interface of a host gets another MTU, for a while one that is too small for IPv6.
    Mtu,
    /// A node leaves, and joins again through the IPv6 address of a member.
    Family,
    /// A host starts with only a default route on another interface, and gets its address later.
    Late,
    /// The link between two hosts drops all packets for a while, or only those of tunnels.
    Cut,
    /// A host is behind address translation for a while.
    Nat,
    /// A network is encrypted just after a daemon has stopped.
    Encrypt,
    /// All voters lose their disks, and one is restored from a backup.
    Restore,
}

/// The parameters of a run.
#[derive(Clone, Debug)]
pub struct HostPlan {
    /// The daemon to test.
    pub program: PathBuf,
    /// Number of hosts.
    pub hosts: u8,
    /// Seed of the random decisions.
    pub seed: u64,
    /// No operation starts after this time.
    pub time: Duration,
    /// Maximum number of operations.
    pub count: usize,
    /// The types of operations to run; all if empty.
    pub only: Vec<HostOperation>,
}

/// The result of a run.
#[derive(Clone, Debug, Default, Serialize)]
pub struct HostReport {
    /// The seed.
    pub seed: u64,
    /// The operations, in their order.
    pub operations: Vec<String>,
    /// Time until the state was correct after each operation: median and maximum, in milliseconds.
    pub recovered_ms: (u64, u64),
    /// Number of datagrams between endpoints that had to arrive.
    pub packets: usize,
    /// Number of DNS queries that had to have the right answer.
    pub queries: usize,
    /// The violation that ended the run.
    pub violation: Option<String>,
    /// Directory with the nodes' logs, if there was a violation.
    pub logs: Option<PathBuf>,
}

/// Executes a run. Needs root.
pub async fn run_on_hosts(plan: &HostPlan) -> anyhow::Result<HostReport> {
    let underlay = Underlay::create(plan.hosts)?;
    let program = plan.program.to_string_lossy();
    let mut hosts = Hosts::start(Cluster::empty_on(&program, underlay)?, plan).await?;
    let mut report = HostReport {
        seed: plan.seed,
        ..HostReport::default()
    };
    let (began, mut times) = (Instant::now(), Vec::new());
    while began.elapsed() < plan.time && report.operations.len() < plan.count {
        if let Err(error) = hosts.step(&mut report, &mut times).await {
            report.violation = Some(format!("{error:#}"));
            report.logs = Some(hosts.cluster.keep_logs()?);
            break;
        }
    }
    report.recovered_ms = spread(times);
    hosts.cluster.stop_quietly();
    Ok(report)
}

/// The hosts of a cluster, and their changed properties.
struct Hosts {
    cluster: Cluster,
    rng: StdRng,
    allowed: Vec<HostOperation>,
    /// The types that have not occurred in this round.
    round: Vec<HostOperation>,
    clocks: BTreeMap<usize, FakeClock>,
    /// The error of each clock that was set.
    clock_hours: BTreeMap<usize, i64>,
    /// The last byte of each host's address.
    addresses: Vec<u8>,
    next_address: u8,
    has_second_interface: Vec<bool>,
    is_closed: Vec<bool>,
    /// The endpoints of each host, one in each network. Empty after a power failure, until the next check.
    sandboxes: Vec<Vec<Sandbox>>,
    /// The pairs of hosts that were connected at the last check.
    connected: Vec<[usize; 2]>,
    /// The running load of these pairs.
    loads: BTreeMap<[usize; 2], Load>,
}

impl Hosts {
    /// Starts a cluster with an endpoint on each node.
    async fn start(mut cluster: Cluster, plan: &HostPlan) -> anyhow::Result<Self> {
        let count = usize::from(plan.hosts);
        let mut clocks = BTreeMap::new();
        for at in 0..count {
            let host = cluster.underlay()?.host(at);
            let gateway = format!("{SUBNET}.254");
            host.ip(&["route", "add", "default", "via", &gateway])?;
            cluster.add()?;
            cluster[at].listen_at((Ipv6Addr::UNSPECIFIED, PORT).into());
            clocks.insert(at, FakeClock::install(&mut cluster[at])?);
        }
        let mut allowed = plan.only.clone();
        if allowed.is_empty() {
            allowed = HostOperation::value_variants().to_vec();
        }
        let mut hosts = Self {
            cluster,
            rng: StdRng::seed_from_u64(plan.seed),
            allowed,
            round: Vec::new(),
            clocks,
            clock_hours: BTreeMap::new(),
            addresses: (1..=plan.hosts).collect(),
            next_address: *NEW_ADDRESSES.start(),
            has_second_interface: vec![false; count],
            is_closed: vec![false; count],
            sandboxes: (0..count).map(|_| Vec::new()).collect(),
            connected: Vec::new(),
            loads: BTreeMap::new(),
        };
        let mut first = hosts.cluster[0].up();
        first.arg("--init");
        hosts.cluster[0].start_as(first)?;
        hosts.cluster[0].until_ready().await?;
        hosts.cluster[0]
            .run(&["network", "create", NETWORK, "--ipv6"])
            .await?
            .done()?;
        let create = ["network", "create", ENCRYPTED, "--encrypted"];
        hosts.cluster[0].run(&create).await?.done()?;
        for at in 1..count {
            hosts.join(at, 0).await?;
        }
        hosts.check().await.context("before the first operation")?;
        Ok(hosts)
    }

    /// Joins the cluster through a member.
    async fn join(&mut self, at: usize, seed: usize) -> anyhow::Result<()> {
        self.join_at(at, seed, &self.address(seed)).await
    }

    fn address(&self, at: usize) -> String {
        format!("{SUBNET}.{}", self.addresses[at])
    }

    async fn join_at(&mut self, at: usize, seed: usize, address: &str) -> anyhow::Result<()> {
        // The member may be restarting because its address has changed.
        let token = until_within(WITHIN, "the token", async || {
            Ok(match self.cluster[seed].client().token().await {
                Ok(shown) => Observation::Satisfied(shown.token),
                Err(error) => Observation::NotYet(error.to_string()),
            })
        })
        .await?;
        let mut up = self.cluster[at].up();
        up.args(["--join", address]).env("WEFT_TOKEN", token);
        self.cluster[at].start_as(up)?;
        self.cluster[at].until_ready().await.map(drop)
    }

    /// Executes an operation under load, and checks the state after it. Adds the time of the recovery to `times`.
    async fn step(
        &mut self,
        report: &mut HostReport,
        times: &mut Vec<Duration>,
    ) -> anyhow::Result<()> {
        for pair @ [one, other] in self.connected.iter().copied() {
            let load = self.loads.entry(pair).or_default();
            for (from, to) in self.sandboxes[one].iter().zip(&self.sandboxes[other]) {
                from.add_load(to, load).await?;
            }
        }
        let before = report.operations.len();
        self.change(&mut report.operations).await?;
        if report.operations.len() > before {
            let done = Instant::now();
            self.check().await?;
            times.push(done.elapsed());
            sleep(LOAD_AFTER_CHECK).await;
        }
        let mut losses = Vec::new();
        for load in std::mem::take(&mut self.loads).into_values() {
            let ended = load.end().await;
            report.packets += ended.packets;
            report.queries += ended.queries;
            losses.extend(ended.lost.into_iter().chain(ended.failed));
        }
        let shown = losses[..losses.len().min(SHOWN_MAX)].join("; ");
        ensure!(losses.is_empty(), "{} losses: {shown}", losses.len());
        Ok(())
    }

    /// Cancels the load of a host that legitimately loses packets in this operation.
    fn cancel_load(&mut self, at: usize) {
        self.loads.retain(|pair, _| !pair.contains(&at));
    }

    async fn power_off(&mut self, at: usize) -> anyhow::Result<()> {
        self.cancel_load(at);
        self.cluster.power_off(at).await?;
        self.sandboxes[at].clear();
        Ok(())
    }

    /// Executes a random operation, and adds its description to `log`.
    async fn change(&mut self, log: &mut Vec<String>) -> anyhow::Result<()> {
        let count = self.addresses.len();
        // Each type of operation occurs once in each round.
        if self.round.is_empty() {
            self.round.clone_from(&self.allowed);
            self.round.shuffle(&mut self.rng);
        }
        let operation = self.round.pop().context("no operation is allowed")?;
        let at = self.rng.random_range(0..count);
        let other = (at + self.rng.random_range(1..count)) % count;
        let (n, m) = (at + 1, other + 1);
        let mut note = |text: String| {
            tracing::info!("{text}");
            log.push(text);
        };
        match operation {
            HostOperation::Address if self.has_far_clock(at) => return Ok(()),
            HostOperation::Exchange if self.has_far_clock(at) || self.has_far_clock(other) => {
                return Ok(());
            }
            HostOperation::Address => {
                let address = self.free_address();
                note(format!("n{n}: new address {SUBNET}.{address}"));
                self.cancel_load(at);
                self.set_address(at, address)?;
            }
            HostOperation::Exchange => {
                note(format!("n{n} and n{m}: exchange addresses while off"));
                self.exchange_addresses(at, other).await?;
            }
            HostOperation::Interface => {
                let has = self.has_second_interface[at];
                note(format!("n{n}: second interface: {}", !has));
                self.set_second_interface(at, !has)?;
            }
            HostOperation::Udp if (0..count).any(|host| self.has_far_clock(host)) => return Ok(()),
            HostOperation::Udp => {
                let from = self.rng.random_bool(0.5).then_some(other);
                note(format!("n{n}: UDP port {}", self.next_firewall(at, from)));
                self.set_firewall(at, from)?;
            }
            HostOperation::Clock => {
                let hours = self.draw_clock(at);
                note(format!("n{n}: clock {hours:+} h"));
                if let Some(clock) = self.clocks.get(&at) {
                    clock.set(hours * 3_600)?;
                }
            }
            HostOperation::Reboot => {
                let mut rebooted: Vec<usize> = (0..count).collect();
                rebooted.shuffle(&mut self.rng);
                rebooted.truncate(self.rng.random_range(1..=count));
                let names: Vec<String> = rebooted.iter().map(|at| format!("n{}", at + 1)).collect();
                note(format!("power failure, then start of {}", names.join(", ")));
                self.reboot(rebooted).await?;
            }
            HostOperation::Disk => {
                let time = Duration::from_millis(self.rng.random_range(0..DISK_FAILS_FOR));
                note(format!("n{n}: syncs fail for {time:?}"));
                self.fail_syncs(at, time).await?;
            }
            // A node cannot join before its clock is corrected, and no node can join through it unless most other clocks agree.
            HostOperation::Leave if self.has_far_clock(at) || self.has_far_clock(other) => {
                return Ok(());
            }
            HostOperation::Leave => {
                note(format!("n{n}: leaves and joins through n{m}"));
                self.leave(at).await?;
                self.join(at, other).await?;
            }
            HostOperation::Mtu => {
                let mtu = if self.rng.random_bool(0.5) {
                    1_500
                } else {
                    1_440
                };
                note(format!("n{n}: MTU 1300, then {mtu}"));
                self.set_mtu(at, mtu).await?;
            }
            HostOperation::Family
            | HostOperation::Late
            | HostOperation::Cut
            | HostOperation::Nat
            | HostOperation::Encrypt
            | HostOperation::Restore
                if (0..count).any(|host| self.has_far_clock(host)) => {}
            // With more blocked paths, the two nodes may be down for each other.
            HostOperation::Cut if self.is_closed.contains(&true) => {}
            HostOperation::Family => {
                note(format!("n{n}: leaves and joins through n{m} over IPv6"));
                self.rejoin_over_ipv6(at, other).await?;
            }
            HostOperation::Late => {
                note(format!("n{n}: power failure, and its address comes late"));
                self.start_before_address(at).await?;
            }
            HostOperation::Cut => {
                let only_tunnels = self.rng.random_bool(0.3);
                note(format!(
                    "n{n} and n{m}: link cut; only tunnels: {only_tunnels}"
                ));
                self.cut_link([at, other], only_tunnels).await?;
            }
            HostOperation::Nat => {
                note(format!("n{n}: behind NAT"));
                self.translate_address(at).await?;
            }
            HostOperation::Encrypt => {
                note(format!("n{n}: encrypts a network while n{m} restarts"));
                self.encrypt([at, other]).await?;
            }
            HostOperation::Restore => {
                note("the voters lose their disks, and a backup is restored".to_owned());
                self.restore().await?;
            }
            HostOperation::Daemon => {
                let (hosts, names) = match self.rng.random_bool(0.4) {
                    true => (0..count, "all hosts".to_owned()),
                    false => (at..at + 1, format!("n{n}")),
                };
                let outage = Outage::ALL[self.rng.random_range(0..Outage::ALL.len())];
                let time = Outage::choose_time(&mut self.rng);
                note(format!("{names}: daemon {outage} for {time:.1?}"));
                for host in hosts.clone() {
                    self.cluster[host].begin_outage(outage).await?;
                }
                sleep(time).await;
                for host in hosts {
                    self.cluster[host].end_outage(outage)?;
                }
            }
        }
        Ok(())
    }

    /// Returns whether a host rejects the certificates of the others until it has received their time in datagrams. These are sent to
    /// its last known address, so it must keep that.
    fn has_far_clock(&self, at: usize) -> bool {
        let hours = self.clock_hours.get(&at);
        hours.is_some_and(|hours| hours.abs() > FAR_HOURS)
    }

    /// Returns an address that no host has. Addresses are reused as late as possible.
    fn free_address(&mut self) -> u8 {
        loop {
            let address = self.next_address;
            self.next_address = match address == *NEW_ADDRESSES.end() {
                true => *NEW_ADDRESSES.start(),
                false => address + 1,
            };
            if !self.addresses.contains(&address) {
                return address;
            }
        }
    }

    async fn exchange_addresses(&mut self, at: usize, other: usize) -> anyhow::Result<()> {
        for host in [at, other] {
            self.power_off(host).await?;
        }
        let (first, second) = (self.addresses[at], self.addresses[other]);
        let free = self.free_address();
        self.set_address(at, free)?;
        self.set_address(other, first)?;
        self.set_address(at, second)?;
        self.cluster[at].start()?;
        self.cluster[other].start()
    }

    /// Stops the hosts at the same time, and starts them one after the other.
    async fn reboot(&mut self, hosts: Vec<usize>) -> anyhow::Result<()> {
        for host in &hosts {
            self.power_off(*host).await?;
        }
        for host in hosts {
            let delay = self.rng.random_range(0..BOOT_DELAY);
            sleep(Duration::from_millis(delay)).await;
            self.cluster[host].start()?;
        }
        Ok(())
    }

    /// Lets the disk of a node fail while the node has to store its changed labels. They must be stored afterwards.
    async fn fail_syncs(&mut self, at: usize, time: Duration) -> anyhow::Result<()> {
        let label = format!("disk={}", time.as_millis());
        let node = &mut self.cluster[at];
        let syncs = Strace::failing_syncs(node).await?;
        let change = ["node", "label", &label];
        let failing = async {
            sleep(time).await;
            syncs.end().await
        };
        let (_refused, ended) = tokio::join!(node.run(&change), failing);
        ended?;
        until_within(WITHIN, "the node stores its labels", async || {
            // A daemon that restarts with a new address exits if it cannot open its data.
            node.restart_after_error()?;
            let changed = node.run(&change).await?;
            Ok(Observation::when(changed.code == Some(0), || {
                changed.stderr
            }))
        })
        .await
    }

    /// Makes a node leave.
    async fn leave(&mut self, at: usize) -> anyhow::Result<()> {
        self.cancel_load(at);
        until_within(WITHIN, "the node leaves", async || {
            self.cluster[at].client().leave(false).await?;
            Ok(Observation::Satisfied(()))
        })
        .await?;
        self.cluster[at].until_ended().await?;
        self.sandboxes[at].clear();
        Ok(())
    }

    /// Draws the error of a host's clock in hours. If one clock differs by more than the validity of a certificate, all others are
    /// right: its host needs a majority that shows the right time. It receives this time in datagrams.
    fn draw_clock(&mut self, at: usize) -> i64 {
        let others = self.clock_hours.iter().filter(|(host, _)| **host != at);
        let largest = others.map(|(_, hours)| hours.abs()).max().unwrap_or(0);
        let hours: &[i64] = if largest > FAR_HOURS {
            &[0]
        } else if largest > 0 || self.is_closed.contains(&true) {
            &[0, 2, -2]
        } else {
            &[0, 2, -2, 2 * FAR_HOURS, -2 * FAR_HOURS]
        };
        let hours = hours.choose(&mut self.rng).copied().unwrap_or_default();
        self.clock_hours.insert(at, hours);
        hours
    }

    fn set_address(&mut self, at: usize, address: u8) -> anyhow::Result<()> {
        let host = self.cluster.underlay()?.host(at);
        let text = |address: u8| format!("{SUBNET}.{address}/24");
        host.ip(&["address", "del", &text(self.addresses[at]), "dev", "u0"])?;
        host.ip(&["address", "add", &text(address), "dev", "u0"])?;
        if !self.has_second_interface[at] {
            // Linux has removed the route together with the address.
            let gateway = format!("{SUBNET}.254");
            host.ip(&["route", "replace", "default", "via", &gateway])?;
        }
        self.addresses[at] = address;
        // Network managers announce a new address, so that no host sends packets for it to its former owner.
        for other in 0..self.addresses.len() {
            let host = self.cluster.underlay()?.host(other);
            host.ip(&["neigh", "flush", "dev", "u0"])?;
        }
        Ok(())
    }

    fn set_second_interface(&mut self, at: usize, is_there: bool) -> anyhow::Result<()> {
        let host = self.cluster.underlay()?.host(at);
        if is_there {
            let address = format!("198.51.100.{}/24", at + 1);
            host.ip(&["link", "add", "u1", "type", "bridge"])?;
            host.ip(&["address", "add", &address, "dev", "u1"])?;
            host.ip(&["link", "set", "u1", "up"])?;
            host.ip(&["route", "replace", "default", "via", "198.51.100.254"])?;
        } else {
            host.ip(&["link", "del", "u1"])?;
            let gateway = format!("{SUBNET}.254");
            host.ip(&["route", "replace", "default", "via", &gateway])?;
        }
        self.has_second_interface[at] = is_there;
        Ok(())
    }

    /// Describes what [`Self::set_firewall`] will do.
    fn next_firewall(&self, at: usize, from: Option<usize>) -> String {
        match (self.is_closed[at], from) {
            (true, _) => "open".to_owned(),
            (false, None) => "closed".to_owned(),
            (false, Some(from)) => format!("closed for n{}", from + 1),
        }
    }

    /// Closes the UDP port of a host, for one sender or for all; or opens it if it is closed.
    fn set_firewall(&mut self, at: usize, from: Option<usize>) -> anyhow::Result<()> {
        let host = self.cluster.underlay()?.host(at).path();
        if self.is_closed[at] {
            inside(&host, &["nft", "delete table inet closed"])?;
        } else {
            let sender = from.map_or_else(String::new, |from| {
                format!("ip saddr {SUBNET}.{} ", self.addresses[from])
            });
            let rule = format!("{sender}udp dport {PORT} drop");
            let table = format!(
                "table inet closed {{ chain input {{ type filter hook input priority 0; {rule}; }}; }}"
            );
            inside(&host, &["nft", &table])?;
        }
        self.is_closed[at] = !self.is_closed[at];
        Ok(())
    }

    /// Joins the missing endpoints. Waits until every node sees and reaches every other one, or both report the reason.
    async fn check(&mut self) -> anyhow::Result<()> {
        until_within(WITHIN, "all nodes see each other", async || {
            let mut views = Vec::new();
            for at in 0..self.addresses.len() {
                for network in &[NETWORK, ENCRYPTED][self.sandboxes[at].len()..] {
                    let joined =
                        Sandbox::join(&self.cluster[at], network, &endpoint_name(at)).await;
                    self.sandboxes[at].push(joined.with_context(|| format!("n{}", at + 1))?);
                }
                let view = ReportedCluster::of(&self.cluster, at).await;
                views.push(view.with_context(|| format!("n{}", at + 1))?);
            }
            let faults = faults(&views);
            if !faults.is_empty() {
                sleep(CHECK_EVERY).await;
                return Ok(Observation::NotYet(faults.join("; ")));
            }
            let sees =
                |at: usize, of: usize| views[at].sees(views[of].status.node, &endpoint_name(of));
            let pairs = (0..views.len()).flat_map(|one| (0..one).map(move |other| [other, one]));
            self.connected = pairs.filter(|&[a, b]| sees(a, b) && sees(b, a)).collect();
            for [one, other] in &self.connected {
                for (from, to) in self.sandboxes[*one].iter().zip(&self.sandboxes[*other]) {
                    from.check(to).await?;
                }
            }
            for at in 0..views.len() {
                let is_healthy = self.cluster[at].client().healthy().await;
                is_healthy.with_context(|| format!("n{} is not healthy", at + 1))?;
            }
            Ok(Observation::Satisfied(()))
        })
        .await
    }
}

/// The state of the cluster as one node reports it.
struct ReportedCluster {
    status: Status,
    members: Vec<Member>,
    endpoints: Vec<Endpoint>,
}

impl ReportedCluster {
    async fn of(cluster: &Cluster, at: usize) -> anyhow::Result<Self> {
        let client = cluster[at].client();
        Ok(Self {
            status: client.status().await?,
            members: client.members().await?,
            endpoints: client.endpoints(Some(NETWORK)).await?,
        })
    }

    fn sees(&self, node: NodeId, endpoint: &str) -> bool {
        let is_alive = |member: &Member| member.node == node && member.state == MemberState::Alive;
        self.members.iter().any(is_alive)
            && self.endpoints.iter().any(|it| it.name.as_str() == endpoint)
    }

    /// Returns whether the node reports a fault that separates it from others. Closed UDP ports and wrong clocks must not.
    fn reports_separation(&self) -> bool {
        let harmless = |problem: &String| {
            problem.contains("UDP datagrams") || problem.starts_with("the clock of")
        };
        self.status
            .problems
            .iter()
            .any(|problem| !harmless(problem))
    }
}

/// Returns the nodes without a joined endpoint, and the pairs of nodes that do not see each other without a report.
fn faults(views: &[ReportedCluster]) -> Vec<String> {
    let mut faults = Vec::new();
    for (of, subject) in views.iter().enumerate() {
        // A report of a separation does not explain this.
        let is_joined =
            |it: &Endpoint| it.node == subject.status.node && it.state == EndpointState::Joined;
        if !subject.endpoints.iter().any(is_joined) {
            faults.push(format!("the endpoint of {} has left", subject.status.name));
        }
        for view in views {
            let is_seen = view.sees(subject.status.node, &endpoint_name(of));
            let is_reported = view.reports_separation() && subject.reports_separation();
            if !is_seen && !is_reported {
                faults.push(format!(
                    "{} does not see {}",
                    view.status.name, subject.status.name
                ));
            }
        }
    }
    faults
}

fn endpoint_name(at: usize) -> String {
    format!("e{}", at + 1)
}
