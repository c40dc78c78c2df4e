//! A cluster of local processes.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    ops::{Index, IndexMut},
    path::{Path, PathBuf},
    sync::atomic::{AtomicU8, Ordering},
};

use anyhow::{Context, ensure};
use tempfile::TempDir;
use weft::{
    api::{
        client::ClientError,
        http::{
            Exit,
            cluster::{VoterWait, WaitCondition},
            types::{CreateEndpoint, CreateNetwork, Endpoint, Network, Status},
        },
    },
    core::model::{EndpointId, Name, NodeId},
};

use super::{
    SECRET,
    node::{Node, OnDisk},
    sites::SiteNetwork,
    underlay::{Underlay, inside},
    until::{Observation, until},
};

/// Number of voters in a cluster with enough nodes.
const VOTERS: usize = 3;
/// Maximum number of nodes with an address of their own, and a spare one to move to. Further nodes on loopback share addresses.
const NODES_MAX: usize = 7;
/// The table with the peers of the overlay driver.
const PEERS: &str = "overlay_peers";
/// Log texts that always indicate a defect.
const NEVER_LOGGED: [&str; 2] = ["panicked at", "ERROR"];

/// The failure detector profile of the nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Profile {
    /// A failed node is detected within two seconds.
    Lan,
    /// A failed node is detected after many seconds: for tests in which it must not be detected.
    Wan,
}

/// A cluster of local processes. A successful test calls [`Self::end`]; otherwise the logs are printed on drop.
#[derive(Debug)]
pub struct Cluster {
    nodes: Vec<Node>,
    program: PathBuf,
    profile: Profile,
    /// The first three bytes of the loopback addresses, and the last byte before the first node's.
    net: ([u8; 3], u8),
    place: TempDir,
    underlay: Option<Underlay>,
    /// Environment variables of all nodes.
    settings: Vec<(&'static str, &'static str)>,
    /// Content and size of the separate disks of new nodes.
    disks: Option<(OnDisk, u64)>,
    /// Whether nodes in network namespaces have a data plane.
    carries: bool,
    content: bool,
}

impl Cluster {
    /// Creates a cluster without nodes.
    pub fn empty(program: &str, profile: Profile) -> anyhow::Result<Self> {
        // The path of a unix socket is limited to 107 bytes, so the names are short.
        let place = tempfile::Builder::new().prefix("weft").tempdir()?;
        Ok(Self {
            nodes: Vec::new(),
            program: PathBuf::from(program),
            profile,
            net: loopback_net(),
            place,
            underlay: None,
            settings: Vec::new(),
            disks: None,
            carries: true,
            content: false,
        })
    }

    /// Creates a cluster without nodes. New nodes run on these hosts, without a data plane.
    pub fn on(program: &str, profile: Profile, underlay: Underlay) -> anyhow::Result<Self> {
        let mut cluster = Self::empty(program, profile)?;
        (cluster.underlay, cluster.carries) = (Some(underlay), false);
        Ok(cluster)
    }

    /// Creates a cluster without nodes. New nodes run on these hosts, with a data plane.
    pub fn empty_on(program: &str, underlay: Underlay) -> anyhow::Result<Self> {
        let mut cluster = Self::empty(program, Profile::Lan)?;
        cluster.underlay = Some(underlay);
        Ok(cluster)
    }

    /// Lets the nodes that are added from now on form the cluster from a secret. The first one starts the allocator.
    pub fn use_secret(&mut self) {
        self.settings.push(("WEFT_SECRET", SECRET));
    }

    fn has_secret(&self) -> bool {
        self.settings.contains(&("WEFT_SECRET", SECRET))
    }

    /// Sets the profile of the nodes that are added from now on.
    pub fn set_profile(&mut self, profile: Profile) {
        self.profile = profile;
    }

    /// Starts a cluster with one node on each host, and waits until all are members and follow a leader.
    pub async fn start_on(program: &str, underlay: Underlay, count: usize) -> anyhow::Result<Self> {
        Self::start_on_with(program, underlay, count, Profile::Lan).await
    }

    /// As [`Self::start_on`], from a secret and with an allocator.
    pub async fn start_with_secret_on(
        program: &str,
        underlay: Underlay,
        count: usize,
    ) -> anyhow::Result<Self> {
        let mut cluster = Self::empty_on(program, underlay)?;
        cluster.use_secret();
        cluster.fill(count).await?;
        Ok(cluster)
    }

    /// As [`Self::start_on`], with the given failure detector profile.
    pub async fn start_on_with(
        program: &str,
        underlay: Underlay,
        count: usize,
        profile: Profile,
    ) -> anyhow::Result<Self> {
        let mut cluster = Self::empty_on(program, underlay)?;
        cluster.profile = profile;
        cluster.fill(count).await?;
        Ok(cluster)
    }

    /// As [`Self::start_on`], but without a data plane and optionally with separate disks.
    pub async fn start_without_dataplane_on(
        program: &str,
        (underlay, disks): (Underlay, Option<(OnDisk, u64)>),
        count: usize,
    ) -> anyhow::Result<Self> {
        let mut cluster = Self::empty(program, Profile::Lan)?;
        (cluster.underlay, cluster.carries) = (Some(underlay), false);
        cluster.disks = disks;
        cluster.fill(count).await?;
        Ok(cluster)
    }

    /// Starts a cluster, and waits until all nodes are members and follow a leader.
    pub async fn start(program: &str, count: usize) -> anyhow::Result<Self> {
        Self::start_with(program, count, Profile::Lan).await
    }

    /// Starts a cluster with the given failure detector profile.
    pub async fn start_with(program: &str, count: usize, profile: Profile) -> anyhow::Result<Self> {
        let mut cluster = Self::empty(program, profile)?;
        cluster.fill(count).await?;
        Ok(cluster)
    }

    /// Starts a cluster with additional environment variables for all nodes.
    pub async fn start_with_env(
        program: &str,
        count: usize,
        settings: &[(&'static str, &'static str)],
    ) -> anyhow::Result<Self> {
        let mut cluster = Self::empty(program, Profile::Lan)?;
        cluster.settings = settings.to_vec();
        cluster.fill(count).await?;
        Ok(cluster)
    }

    /// Starts a cluster whose nodes have separate disks. Needs root.
    pub async fn start_on_disks(
        program: &str,
        count: usize,
        (holds, bytes): (OnDisk, u64),
    ) -> anyhow::Result<Self> {
        ensure!(
            nix::unistd::geteuid().is_root(),
            "only root can mount disks"
        );
        let mut cluster = Self::empty(program, Profile::Lan)?;
        cluster.disks = Some((holds, bytes));
        cluster.fill(count).await?;
        Ok(cluster)
    }

    async fn fill(&mut self, count: usize) -> anyhow::Result<()> {
        self.init_node().await?;
        for _ in 1..count {
            self.join().await?;
        }
        self.until_members(count).await?;
        self.until_leader().await?;
        Ok(())
    }

    /// Returns the hosts of the nodes.
    pub fn underlay(&self) -> anyhow::Result<&Underlay> {
        self.underlay.as_ref().context("the nodes have no hosts")
    }

    /// Ends all processes of a node's host, and removes the state of its data plane from the kernel. The caller removes the sandboxes.
    pub async fn power_off(&mut self, at: usize) -> anyhow::Result<()> {
        self.nodes[at].kill().await?;
        let host = self.underlay()?.host(at);
        host.kill_processes()?;
        self.nodes[at].kill_helpers();
        self.nodes[at].remove_volatile_files();
        // The interface exists only with an encrypted network, and may end with its process.
        let _ = host.ip(&["link", "del", "weft-wg"]);
        let tables = inside(&host.path(), &["nft", "list", "tables"])?;
        for table in tables.lines().filter(|table| table.contains("weft")) {
            inside(&host.path(), &["nft", "delete", table])?;
        }
        Ok(())
    }

    /// Adds a node that initialises the cluster.
    pub async fn init_node(&mut self) -> anyhow::Result<()> {
        let at = self.add()?;
        self.init_at(at).await
    }

    /// Starts an added node that initialises the cluster.
    pub async fn init_at(&mut self, at: usize) -> anyhow::Result<()> {
        let mut up = self.nodes[at].up();
        up.args((!self.has_secret()).then_some("--init"));
        self.nodes[at].start_as(up)?;
        self.nodes[at].until_ready().await?;
        if self.has_secret() {
            self.nodes[at]
                .run_line("cluster start-allocator --force")
                .await?
                .done()?;
        }
        Ok(())
    }

    /// Adds a node that joins through the first one.
    pub async fn join(&mut self) -> anyhow::Result<()> {
        self.join_through(0).await
    }

    /// Adds a node that joins through `seed`.
    pub async fn join_through(&mut self, seed: usize) -> anyhow::Result<()> {
        let at = self.add()?;
        self.join_at(at, seed).await
    }

    /// Starts an added node that joins through `seed`.
    pub async fn join_at(&mut self, at: usize, seed: usize) -> anyhow::Result<()> {
        self.begin_join(at, seed).await?;
        self.nodes[at].until_ready().await?;
        Ok(())
    }

    /// As [`Self::join_at`], without waiting for the result.
    pub async fn begin_join(&mut self, at: usize, seed: usize) -> anyhow::Result<()> {
        let underlay = self.underlay.as_ref();
        let public = underlay.and_then(|underlay| underlay.remote_address(seed, at));
        let ip = public.unwrap_or(self.nodes[seed].address().ip());
        self.begin_join_through(at, seed, ip).await
    }

    /// As [`Self::begin_join`], at this address of the seed.
    pub async fn begin_join_through(
        &mut self,
        at: usize,
        seed: usize,
        ip: IpAddr,
    ) -> anyhow::Result<()> {
        let address = SocketAddr::new(ip, self.nodes[seed].address().port());
        if self.has_secret() {
            self.nodes[at].set("WEFT_JOIN", &address.to_string());
            return self.nodes[at].start();
        }
        let token = self.nodes[seed].client().token().await?.token;
        let mut up = self.nodes[at].up();
        up.args(["--join", &address.to_string()])
            .env("WEFT_TOKEN", token);
        self.nodes[at].start_as(up)
    }

    /// Adds a node without starting it, and returns its index.
    pub fn add(&mut self) -> anyhow::Result<usize> {
        let at = self.nodes.len();
        let number = at + 1;
        let address = match &self.underlay {
            Some(underlay) => underlay.address(at),
            None => self.address(at % NODES_MAX + 1).into(),
        };
        let profile = match self.profile {
            Profile::Lan => "lan",
            Profile::Wan => "wan",
        };
        self.nodes.push(Node::new(
            &self.program,
            self.place.path(),
            (format!("n{number}"), address),
            profile,
        )?);
        for (variable, value) in &self.settings {
            self.nodes[at].set(variable, value);
        }
        if let Some((holds, bytes)) = self.disks {
            self.nodes[at].mount_disk(holds, bytes)?;
        }
        if let Some(underlay) = &self.underlay {
            self.nodes[at].run_on(underlay.host(at).path(), self.carries);
            if underlay
                .site(at)
                .is_some_and(SiteNetwork::advertises_private_network)
            {
                self.nodes[at].set("WEFT_ADVERTISE", &address.to_string());
            }
        }
        Ok(at)
    }

    /// Returns an unused address to which a node may move.
    pub fn spare_address(&self, at: usize) -> IpAddr {
        self.address(NODES_MAX + 1 + at).into()
    }

    fn address(&self, number: usize) -> Ipv4Addr {
        let ([a, b, c], before) = self.net;
        let last = u8::try_from(number).expect("there are fewer than sixteen nodes");
        Ipv4Addr::new(a, b, c, before + last)
    }

    /// Returns the directory with all files of the nodes.
    pub fn place(&self) -> &Path {
        self.place.path()
    }

    /// Returns the indexes of the running nodes.
    pub fn running(&self) -> Vec<usize> {
        let runs = |at: &usize| self.nodes[*at].pid().is_some();
        (0..self.nodes.len()).filter(runs).collect()
    }

    /// Returns the indexes of the running nodes, except one.
    pub fn others(&self, but: usize) -> Vec<usize> {
        let mut running = self.running();
        running.retain(|at| *at != but);
        running
    }

    /// Repeats `check` until it succeeds on all of these nodes in the same pass.
    pub async fn until_on(
        &self,
        nodes: &[usize],
        what: &str,
        check: impl AsyncFn(&Node) -> anyhow::Result<Observation<()>>,
    ) -> anyhow::Result<()> {
        until(what, async || {
            for at in nodes {
                let node = &self.nodes[*at];
                let on = || format!("on {}", node.name());
                if let Observation::NotYet(other) = check(node).await.with_context(on)? {
                    return Ok(Observation::NotYet(format!("{}, {other}", on())));
                }
            }
            Ok(Observation::Satisfied(()))
        })
        .await
    }

    /// Waits until every running node sees this number of live members and no suspect ones.
    pub async fn until_members(&self, alive: usize) -> anyhow::Result<()> {
        let what = format!("{alive} members are alive");
        self.until_on(&self.running(), &what, async |node| {
            let members = node.client().status().await?.members;
            let good = members.alive == alive as u64 && members.suspect == 0;
            Ok(Observation::when(good, || format!("{members:?}")))
        })
        .await
    }

    /// Waits until all running nodes follow one of them as leader and the cluster has the expected number of voters. All
    /// voters must have the log up to the entry that was the last one when this leader was first seen, because clients
    /// may append entries continuously.
    ///
    /// The cluster then tolerates the failure of any one voter. Returns the index of the leader.
    pub async fn until_leader(&self) -> anyhow::Result<usize> {
        let running = self.running();
        let mut seen = None;
        until("all nodes follow one leader", async || {
            let mut statuses = Vec::new();
            for at in &running {
                let asked = self.nodes[*at].client().status().await;
                statuses.push(asked.with_context(|| self.nodes[*at].name().to_owned())?);
            }
            // Two voters tolerate no more failures than one.
            let voters = if running.len() < VOTERS { 1 } else { VOTERS };
            let leads = statuses.iter().find(|status| status.raft.role == "leader");
            seen = leads.map(|now| match seen {
                Some((term, log)) if term == now.raft.term => (term, log),
                _ => (now.raft.term, now.raft.last_log),
            });
            let log = seen.map_or(0, |(_, log)| log);
            let found = settled(&statuses, voters, log);
            Ok(match found {
                Ok(place) => Observation::Satisfied(running[place]),
                Err(why) => Observation::NotYet(why),
            })
        })
        .await
    }

    /// Creates a network through a node, with retries while the cluster has no leader. Returns when all running nodes
    /// list it.
    pub async fn create_network(&self, asked: usize, called: &str) -> anyhow::Result<Network> {
        let requested = CreateNetwork::overlay(Name::new(called)?);
        let client = self.nodes[asked].client();
        let what = format!("network {called} is created");
        let created = until(&what, async || {
            let listed = client.networks().await?;
            if let Some(found) = listed
                .into_iter()
                .find(|network| network.name == requested.name)
            {
                // An earlier attempt succeeded, but its response was lost.
                return Ok(Observation::Satisfied(Ok(found)));
            }
            Ok(match client.network_create(&requested).await {
                Ok(network) => Observation::Satisfied(Ok(network)),
                Err(error) if is_transient(&error) => Observation::NotYet(error.to_string()),
                Err(error) => Observation::Satisfied(Err(error)),
            })
        });
        let network = created.await??;
        self.until_on(&self.running(), "the network is listed", async |node| {
            let listed = node.client().networks().await?;
            Ok(Observation::when(listed.contains(&network), || {
                format!("{listed:?}")
            }))
        })
        .await?;
        Ok(network)
    }

    /// Creates an endpoint on a node and joins it.
    pub async fn create_endpoint(
        &self,
        at: usize,
        network: &str,
        called: &str,
    ) -> anyhow::Result<Endpoint> {
        let requested = CreateEndpoint::new(Name::new(called)?);
        let client = self.nodes[at].client();
        client.endpoint_create(network, &requested).await?;
        Ok(client.endpoint_join(network, called).await?)
    }

    /// Waits until an endpoint exists, or does not exist, in both the overlay driver and the table on each of these
    /// nodes.
    pub async fn until_peer(
        &self,
        nodes: &[usize],
        network: &str,
        endpoint: EndpointId,
        there: bool,
    ) -> anyhow::Result<()> {
        let what = format!("the entry of endpoint {endpoint} exists: {there}");
        self.until_on(nodes, &what, async |node| {
            let detail = node.client().network(network).await?;
            let peers = detail.driver_state["peers"].as_array();
            let mut peers = peers.into_iter().flatten();
            let in_driver = peers.any(|peer| peer["endpoint"] == endpoint.to_string());
            let entries = node.client().entries(network, PEERS).await?;
            let key = endpoint.0.to_be_bytes();
            let in_table = entries.iter().any(|entry| *entry.key.0 == key);
            Ok(Observation::when(
                in_driver == there && in_table == there,
                || format!("in the driver: {in_driver}, in the table: {in_table}"),
            ))
        })
        .await
    }

    /// Stops all nodes, and checks their exit codes and logs.
    pub async fn end(mut self) -> anyhow::Result<()> {
        self.stop().await?;
        self.content = true;
        Ok(())
    }

    /// As [`Self::end`], but the caller can still read the logs, which are printed on drop.
    pub async fn stop(&mut self) -> anyhow::Result<()> {
        let running = self.running();
        for at in &running {
            self.nodes[*at].signal(nix::sys::signal::Signal::SIGTERM)?;
        }
        for at in &running {
            let status = self.nodes[*at].until_ended().await?;
            let name = self.nodes[*at].name();
            ensure!(status.success(), "{name} stopped with {status}");
        }
        for node in &self.nodes {
            let logged = node.logged();
            let never = |line: &&str| NEVER_LOGGED.iter().any(|never| line.contains(never));
            if let Some(line) = logged.lines().find(never) {
                anyhow::bail!("{} logged: {line}", node.name());
            }
        }
        Ok(())
    }

    /// Stops the nodes without printing their logs.
    pub fn stop_quietly(mut self) {
        self.content = true;
    }

    /// Copies the nodes' logs to a permanent directory and returns its path.
    pub fn keep_logs(&mut self) -> anyhow::Result<PathBuf> {
        let kept = tempfile::Builder::new().prefix("weft-logs").tempdir()?;
        for node in &self.nodes {
            let log = kept.path().join(format!("{}.log", node.name()));
            std::fs::copy(node.log(), &log)
                .with_context(|| format!("cannot copy the log to {}", log.display()))?;
        }
        Ok(kept.keep())
    }
}

impl Index<usize> for Cluster {
    type Output = Node;

    fn index(&self, at: usize) -> &Node {
        &self.nodes[at]
    }
}

impl IndexMut<usize> for Cluster {
    fn index_mut(&mut self, at: usize) -> &mut Node {
        &mut self.nodes[at]
    }
}

impl Drop for Cluster {
    #[expect(
        clippy::print_stderr,
        reason = "the test harness prints it when a test fails"
    )]
    fn drop(&mut self) {
        if !self.content {
            for node in &self.nodes {
                eprintln!("{}", node.log_tail());
            }
        }
    }
}

/// Returns the index of the leader if all nodes follow it, all voters have the log up to `log`, and one voter may fail.
fn settled(statuses: &[Status], voters: usize, log: u64) -> Result<usize, String> {
    let leader: NodeId = match statuses.first().and_then(|status| status.leader) {
        Some(leader) => leader,
        None => return Err("the first node knows no leader".to_owned()),
    };
    for status in statuses {
        let raft = &status.raft;
        let votes = raft.voters.contains(&status.node);
        if status.leader != Some(leader) {
            return Err(format!("{} follows {:?}", status.name, status.leader));
        }
        if votes && (raft.voters.len() != voters || raft.applied < log) {
            return Err(format!("{}: {raft:?}", status.name));
        }
    }
    let place = statuses.iter().position(|status| status.node == leader);
    let place = place.ok_or_else(|| format!("the leader {leader} is not running"))?;
    let raft = &statuses[place].raft;
    let live = |voter: &NodeId| statuses.iter().any(|status| status.node == *voter);
    // During a change of voters, a majority of the previous voters is needed too.
    let is_over =
        |waits: &VoterWait| matches!(waits.what, WaitCondition::Nothing | WaitCondition::Nodes);
    let is_whole = raft.waits.as_ref().is_some_and(is_over)
        && raft.voters.len() == voters
        && raft.voters.iter().all(live);
    if raft.role != "leader" || !is_whole {
        return Err(format!("the leader is not ready: {raft:?}"));
    }
    Ok(place)
}

/// Returns whether the error is temporary, so that a retry may succeed.
fn is_transient(error: &ClientError) -> bool {
    match error {
        ClientError::Refused(failure) => failure.code.exit() == Exit::Unavailable,
        ClientError::TimedOut { .. } => true,
        ClientError::NoDaemon { .. }
        | ClientError::Denied { .. }
        | ClientError::Broken { .. }
        | ClientError::Foreign { .. } => false,
    }
}

/// Returns loopback addresses that no other cluster of this or another process uses.
///
/// A node can therefore restart on the same port, and each VTEP belongs to only one node.
fn loopback_net() -> ([u8; 3], u8) {
    static CLUSTERS: AtomicU8 = AtomicU8::new(0);
    let cluster = CLUSTERS.fetch_add(1, Ordering::Relaxed);
    let [.., high, low] = std::process::id().to_be_bytes();
    ([127, high % 255 + 1, low], (cluster % 15) * 16)
}
