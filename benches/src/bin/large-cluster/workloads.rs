//! The workloads on one cluster. Each prints its figures as lines of JSON.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    net::IpAddr,
    process::Stdio,
    time::Duration,
};

use anyhow::{Context, ensure};
use clap::ValueEnum;
use futures_util::future::try_join_all;
use nix::sys::signal::Signal;
use report::{Figure, median};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::{
    process::ChildStdout,
    task::JoinSet,
    time::{Instant, sleep, sleep_until},
};
use weft_lab::local::launcher::{self, NodeProcess};

use crate::{
    Run,
    cost::{self, Cost, Mark},
    hosts::{self, Host, Hosts},
    observations::{Item, Observations},
    system::{self, NETWORK, System, call},
    traffic::Mesh,
};

/// The time between two writes, and the number of these intervals in which the idle cost is measured.
const WRITE_EVERY: Duration = Duration::from_millis(300);
const IDLE_INTERVALS: u32 = 20;
/// A slower write has probably waited for a digest or for a timer of TCP.
const SLOW_WRITE: Duration = Duration::from_millis(400);
const KILLS: usize = 3;
/// Duration of the measurement of idle nodes, and the pause before it.
const IDLE: Duration = Duration::from_secs(20);
const PARTITION: Duration = Duration::from_secs(30);
/// Time limit for a request that is repeated until it succeeds.
const REPEATED_FOR: Duration = Duration::from_secs(120);

/// The workloads, in the order in which they run. Serf runs `idle`, `write` and `kill`.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
pub(crate) enum Workload {
    /// Twenty seconds without work
    Idle,
    /// Each node creates an endpoint at the same time, twice; only with tokens
    Endpoints,
    /// Single writes, without and with packet loss
    Write,
    /// Three nodes are killed, one after the other
    Kill,
    /// All nodes stop and start at the same time
    Restart,
    /// Two halves are separated for half a minute
    Partition,
}

/// Runs the join and the selected workloads.
pub(crate) async fn run(run: Run) -> anyhow::Result<()> {
    let mut cluster = MeasuredCluster {
        hosts: Hosts::create(run.nodes)?,
        run,
        token: String::new(),
        daemons: BTreeMap::new(),
        seen: Observations::default(),
        entries: Vec::new(),
        mesh: Mesh::default(),
    };
    cluster.join().await?;
    if cluster.is_weft() {
        cluster.write_own_entries().await?;
    }
    for workload in Workload::value_variants() {
        let selected = &cluster.run.workloads;
        if !selected.is_empty() && !selected.contains(workload) {
            continue;
        }
        match (workload, cluster.is_weft()) {
            (Workload::Endpoints, _) if cluster.run.system.has_tokens() => {
                cluster.endpoints().await?;
            }
            (Workload::Write, _) => cluster.write().await?,
            (Workload::Kill, _) => cluster.kill().await?,
            (Workload::Idle, _) => cluster.idle().await?,
            (Workload::Restart, true) => cluster.restart().await?,
            (Workload::Partition, true) => cluster.partition().await?,
            (Workload::Endpoints, _) | (_, false) => {}
        }
    }
    Ok(())
}

struct MeasuredCluster {
    run: Run,
    hosts: Hosts,
    token: String,
    /// The running daemons, and the tasks that observe them.
    daemons: BTreeMap<Host, (NodeProcess, JoinSet<()>)>,
    seen: Observations,
    /// Two entries of each node.
    entries: Vec<Item>,
    mesh: Mesh,
}

impl MeasuredCluster {
    async fn join(&mut self) -> anyhow::Result<()> {
        let founded = self.start(&[1]).await?;
        self.seen
            .until_shown(&[Item::Member(1)], 1, founded.at)
            .await?;
        if self.run.system.has_tokens() {
            let (answer, _) = repeated(1, "GET", "token", Value::Null).await?;
            self.token = answer["token"].as_str().context("no token")?.to_owned();
        }
        let others: Vec<Host> = self.hosts.all().skip(1).collect();
        let mark = self.start(&others).await?;
        let took = self.until_whole(mark.at).await?;
        Figure::print(
            "all start at once: until all see all, s",
            took.as_secs_f64(),
        );
        self.finish("all start at once", &mark).await?;
        for (kind, bytes) in cost::sent_by_kind(&self.hosts).await {
            Figure::print(
                &format!("all start at once: of that {kind}, MB"),
                bytes / 1e6,
            );
        }
        Ok(())
    }

    async fn write_own_entries(&mut self) -> anyhow::Result<()> {
        if self.run.system.has_tokens() {
            self.create_network().await?;
        }
        let network = self.run.system.network();
        for (host, (_, tasks)) in &mut self.daemons {
            tasks.spawn(system::follow_entries(*host, network, self.seen.clone()));
        }
        for (title, prefix) in [("all write for the first time", "n"), ("all write", "m")] {
            self.calm().await?;
            let mark = self.mark().await?;
            let keys = Vec::from_iter(self.hosts.all().map(|host| format!("{prefix}{host}")));
            let writes = self.hosts.all().zip(&keys);
            try_join_all(writes.map(|(host, key)| self.run.system.write(host, key))).await?;
            self.entries.extend(keys.into_iter().map(Item::Entry));
            self.until_whole(mark.at).await?;
            self.finish(title, &mark).await?;
        }
        Ok(())
    }

    async fn endpoints(&mut self) -> anyhow::Result<()> {
        let titles = [
            "each node creates its first endpoint",
            "each node creates an endpoint",
        ];
        for (title, prefix) in titles.into_iter().zip(["a", "b"]) {
            self.create_endpoints(title, NETWORK, prefix).await?;
        }
        Ok(())
    }

    async fn write(&mut self) -> anyhow::Result<()> {
        let failures = self.seen.state().false_failures;
        let mark = Mark::now(&mut self.hosts).await?;
        sleep(WRITE_EVERY * IDLE_INTERVALS).await;
        let idle = mark.cost(&mut self.hosts).await?;
        for loss in self.run.loss.clone() {
            let mark = Mark::now(&mut self.hosts).await?;
            let lossy = (loss > 0).then(|| format!("numgen random mod 100 < {loss}"));
            hosts::drop_packets(lossy.as_slice())?;
            let this = &*self;
            let writes = (0..this.run.writes).map(|number| async move {
                sleep(WRITE_EVERY * number).await;
                let host = Host::try_from(number * 7 % u32::from(this.run.nodes))? + 1;
                let (key, start) = (format!("loss-{loss}-{number}"), Instant::now());
                this.run.system.write(host, &key).await?;
                let items = [Item::Entry(key)];
                let shown = this.seen.until_shown(&items, this.size(), start);
                // Serf does not repeat an event that a node has missed.
                let shown = tokio::time::timeout(Duration::from_secs(10), shown).await;
                anyhow::Ok(shown.unwrap_or(Ok(Duration::MAX))?)
            });
            let took = try_join_all(writes).await?;
            sleep_until(mark.at + WRITE_EVERY * self.run.writes).await;
            let cost = mark.cost(&mut self.hosts).await?;
            self.print_cost_of_write(loss, &cost, &idle);
            let slowest = took.iter().filter(|took| **took != Duration::MAX).max();
            let title = format!("slowest write, {loss} % loss, ms");
            Figure::print(&title, slowest.map_or(0.0, Duration::as_secs_f64) * 1e3);
            let late = took.iter().filter(|took| **took == Duration::MAX).count();
            let title = format!("one write until all show it, {loss} % loss, ms");
            Figure::print(&title, median(took.iter().map(Duration::as_secs_f64)) * 1e3);
            let slow = took.iter().filter(|took| **took > SLOW_WRITE).count();
            let title = format!("writes that take more than {SLOW_WRITE:?}, {loss} % loss");
            Figure::print(&title, slow as f64);
            let title = format!("writes that take more than 10 s, {loss} % loss");
            Figure::print(&title, late as f64);
        }
        hosts::drop_packets(&[])?;
        self.until_whole(Instant::now()).await?;
        let failures = self.seen.state().false_failures - failures;
        Figure::print("writes: healthy members reported as down", failures.into());
        self.calm().await
    }

    /// Prints what one write costs in addition to an idle cluster.
    fn print_cost_of_write(&self, loss: u8, cost: &Cost, idle: &Cost) {
        let share = cost.took.div_duration_f64(idle.took);
        let print_added = |what: &str, nodes: usize, of: &dyn Fn(&Cost) -> Option<f64>| {
            if let Some((total, idle)) = of(cost).zip(of(idle)) {
                let added = (total - idle * share) / f64::from(self.run.writes) / nodes as f64;
                Figure::print(&format!("one write, {loss} % loss: {what}"), added);
            }
        };
        let receivers = self.size() - 1;
        print_added("processor time per receiver, ms", receivers, &|cost| {
            Some(cost.processor.as_secs_f64() * 1e3)
        });
        print_added("wake-ups per receiver", receivers, &|cost| {
            Some(cost.wake_ups)
        });
        print_added("datagrams per receiver", receivers, &|cost| {
            cost.counter(cost::DATAGRAMS)
        });
        print_added("syncs", 1, &|cost| cost.counter(cost::SYNCS));
    }

    async fn kill(&mut self) -> anyhow::Result<()> {
        let (mut took, mut failures) = (Vec::new(), 0);
        for victim in self.hosts.all().rev().take(KILLS) {
            self.seen.state().separated = [victim].into();
            self.seen.state().false_failures = 0;
            let start = Instant::now();
            self.stop(&[victim], Signal::SIGKILL).await?;
            let item = match self.is_weft() {
                true => Item::Entry(format!("n{victim}")),
                false => Item::Member(victim),
            };
            took.push(self.seen.until_shown(&[item], 0, start).await?);
            failures += self.seen.state().false_failures;
            let restarted = self.start(&[victim]).await?;
            self.until_whole(restarted.at).await?;
            self.calm().await?;
            failures += self.seen.state().false_failures;
        }
        self.seen.state().separated.clear();
        Figure::print("kill -9: healthy members reported as down", failures.into());
        Figure::print(
            "kill -9 until hidden everywhere, s",
            median(took.iter().map(Duration::as_secs_f64)),
        );
        Ok(())
    }

    async fn idle(&mut self) -> anyhow::Result<()> {
        sleep(IDLE).await;
        let mark = self.mark().await?;
        sleep(IDLE).await;
        let cost = mark.cost(&mut self.hosts).await?;
        let seconds = cost.took.as_secs_f64();
        let node_seconds = seconds * self.size() as f64;
        let share = cost.processor.as_secs_f64() / node_seconds;
        Figure::print("idle: processor time per node, % of a core", share * 1e2);
        Figure::print(
            "idle: wake-ups per node and second",
            cost.wake_ups / node_seconds,
        );
        Figure::print(
            "idle: sent per node, B/s",
            median(cost.sent.iter().map(|sent| *sent as f64)) / seconds,
        );
        let resident = self.hosts.resident()? as f64 / self.size() as f64;
        Figure::print("idle: resident memory per node, MB", resident / 1e6);
        Ok(())
    }

    async fn restart(&mut self) -> anyhow::Result<()> {
        let all: Vec<Host> = self.hosts.all().collect();
        self.stop(&all, Signal::SIGTERM).await?;
        let mark = self.start(&all).await?;
        let took = self.until_whole(mark.at).await?;
        Figure::print(
            "all restart: until all entries are back, s",
            took.as_secs_f64(),
        );
        self.finish("all restart", &mark).await?;
        if self.run.system.has_tokens() {
            repeated(self.run.nodes, "POST", "cluster/confirm", Value::Null).await?;
        }
        self.mesh.check().await
    }

    async fn partition(&mut self) -> anyhow::Result<()> {
        let half = self.run.nodes / 2;
        let (low, high) = (
            format!("10.1.0.1-10.1.0.{half}"),
            format!("10.1.0.{}-10.1.0.255", half + 1),
        );
        self.seen.state().separated = (1..=half).collect();
        let mark = self.mark().await?;
        let directions = [(&low, &high), (&high, &low)];
        hosts::drop_packets(
            &directions.map(|(from, to)| format!("ip saddr {from} ip daddr {to}")),
        )?;
        let members: Vec<Item> = (1..=half).map(Item::Member).collect();
        let hidden = self
            .seen
            .until_shown(&members, half.into(), mark.at)
            .await?;
        Figure::print(
            "partition: until the other half is hidden, s",
            hidden.as_secs_f64(),
        );
        sleep_until(mark.at + PARTITION).await;
        self.finish("partition", &mark).await?;
        let mark = self.mark().await?;
        hosts::drop_packets(&[])?;
        let took = self.until_whole(mark.at).await?;
        self.seen.state().separated.clear();
        Figure::print("healing: until all entries are back, s", took.as_secs_f64());
        self.finish("healing", &mark).await?;
        self.mesh.check().await
    }

    async fn create_network(&mut self) -> anyhow::Result<()> {
        let mark = self.mark().await?;
        let network = json!({ "name": NETWORK, "subnets": [{ "prefix": "10.64.0.0/16" }] });
        repeated(1, "POST", "networks", network).await?;
        let path = format!("networks/{NETWORK}?wait_ms=30000");
        let hosts = self.hosts.all();
        try_join_all(hosts.map(|host| repeated(host, "GET", &path, Value::Null))).await?;
        let took = mark.at.elapsed().as_secs_f64();
        Figure::print("create a network: until it is synced everywhere, s", took);
        self.finish("create a network", &mark).await
    }

    /// Creates and joins one endpoint on each node at the same time, and checks the traffic between them.
    async fn create_endpoints(
        &mut self,
        title: &str,
        network: &'static str,
        prefix: &str,
    ) -> anyhow::Result<()> {
        let hosts = self.hosts.all();
        let namespaces = hosts.clone().map(|it| format!("netns add {prefix}{it}\n"));
        hosts::run("ip -batch -", &namespaces.collect::<String>())?;
        let (peers, mut watches) = (Observations::default(), JoinSet::new());
        for host in hosts.clone() {
            watches.spawn(system::follow_peers(host, network, peers.clone()));
        }
        self.calm().await?;
        let before = peers.state().peers().len();
        let mark = self.mark().await?;
        let path = &format!("networks/{network}/endpoints");
        let created = try_join_all(hosts.map(|host| async move {
            let (name, netns) = (
                format!("{prefix}{host}"),
                format!("/run/netns/{prefix}{host}"),
            );
            let (_, refused) = repeated(host, "POST", path, json!({ "name": name })).await?;
            let path = format!("{path}/{name}/join?netns={netns}");
            let (joined, failed) = repeated(host, "POST", &path, Value::Null).await?;
            let address = joined["address"]
                .as_str()
                .and_then(|it| it.split('/').next());
            let address: IpAddr = address.context("no address")?.parse()?;
            anyhow::Ok((host, netns, address, refused + failed))
        }))
        .await?;
        while peers.state().peers().len() < before + self.size() {
            ensure!(mark.at.elapsed() < REPEATED_FOR, "an endpoint is missing");
            sleep(Duration::from_millis(50)).await;
        }
        let items = peers.state().peers();
        let took = peers.until_shown(&items, self.size(), mark.at).await?;
        Figure::print(
            &format!("{title}: until all show all, s"),
            took.as_secs_f64(),
        );
        let refused: u32 = created.iter().map(|(.., refused)| refused).sum();
        Figure::print(&format!("{title}: refused requests"), refused.into());
        self.finish(title, &mark).await?;
        let mut addresses = BTreeSet::new();
        for (host, netns, address, _) in created {
            ensure!(addresses.insert(address), "{address} was assigned twice");
            self.mesh.insert(host, &netns, address)?;
        }
        self.mesh.check().await
    }

    /// Starts daemons at the same moment: their shells wait for the end of their input.
    async fn start(&mut self, hosts: &[Host]) -> anyhow::Result<Mark> {
        let mut inputs = Vec::new();
        for &host in hosts {
            let logs = self.run.logs.clone();
            let logs = logs.unwrap_or_else(|| hosts::files(host).directory().to_owned());
            fs::create_dir_all(&logs)?;
            let mut command = hosts::command(host).into_std();
            launcher::log_to(&mut command, &logs.join(format!("n{host}.log")))?;
            command.args(["sh", "-c", r#"read _; exec "$@""#, "sh"]);
            self.run.system.add_daemon(&mut command, host, &self.token);
            if !self.is_weft() {
                command.stdout(Stdio::piped());
            }
            let mut child = NodeProcess::spawn(command.stdin(Stdio::piped()))?;
            inputs.push(child.take_stdin());
            let mut tasks = JoinSet::new();
            let seen = self.seen.clone();
            match child.take_stdout().map(ChildStdout::from_std).transpose()? {
                Some(log) => tasks.spawn(system::follow_serf(host, log, seen)),
                None => tasks.spawn(system::follow_members(host, seen)),
            };
            if !self.entries.is_empty() {
                let network = self.run.system.network();
                tasks.spawn(system::follow_entries(host, network, self.seen.clone()));
            }
            self.daemons.insert(host, (child, tasks));
        }
        sleep(Duration::from_millis(100 + 3 * hosts.len() as u64)).await;
        self.mark().await
    }

    async fn stop(&mut self, hosts: &[Host], signal: Signal) -> anyhow::Result<()> {
        self.hosts.usage()?;
        let mut children = Vec::new();
        for host in hosts {
            let (child, _aborted) = self.daemons.remove(host).context("no such daemon")?;
            child.signal(signal)?;
            self.seen.forget(*host);
            children.push(child);
        }
        for mut child in children {
            child.until_exited().await?;
        }
        Ok(())
    }

    /// Waits until all nodes show all members and entries.
    async fn until_whole(&self, start: Instant) -> anyhow::Result<Duration> {
        let members = self.hosts.all().map(Item::Member);
        let items: Vec<Item> = members.chain(self.entries.clone()).collect();
        self.seen.until_shown(&items, self.size(), start).await
    }

    /// Waits for half a second in which the daemons use at most 1 % of a core each, for 30 s at most.
    async fn calm(&mut self) -> anyhow::Result<()> {
        let (step, limit) = (Duration::from_millis(500), self.size().max(20) as u32);
        for _ in 0..60 {
            let before = self.hosts.processor_time()?;
            sleep(step).await;
            if self.hosts.processor_time()? - before < step * limit / 100 {
                break;
            }
        }
        Ok(())
    }

    async fn mark(&mut self) -> anyhow::Result<Mark> {
        self.seen.state().false_failures = 0;
        Mark::now(&mut self.hosts).await
    }

    /// Prints the cost of a workload, including the work that follows its visible end.
    async fn finish(&mut self, title: &str, mark: &Mark) -> anyhow::Result<()> {
        self.calm().await?;
        let failures = self.seen.state().false_failures;
        let cost = mark.cost(&mut self.hosts).await?;
        Figure::print(
            &format!("{title}: processor time, s"),
            cost.processor.as_secs_f64(),
        );
        let sent: u64 = cost.sent.iter().sum();
        Figure::print(&format!("{title}: sent, MB"), sent as f64 / 1e6);
        let pairs = (self.size() * (self.size() - 1)) as f64;
        for (what, count, divisor) in [
            ("wake-ups per pair", Some(cost.wake_ups), pairs),
            ("datagrams per pair", cost.counter(cost::DATAGRAMS), pairs),
            (
                "signature checks per pair",
                cost.counter(cost::SIGNATURE_CHECKS),
                pairs,
            ),
            ("syncs", cost.counter(cost::SYNCS), 1.0),
            ("TLS connections", cost.counter(cost::CONNECTIONS), 1.0),
        ] {
            if let Some(count) = count {
                Figure::print(&format!("{title}: {what}"), count / divisor);
            }
        }
        Figure::print(
            &format!("{title}: healthy members reported as down"),
            failures.into(),
        );
        Ok(())
    }

    fn size(&self) -> usize {
        self.run.nodes.into()
    }

    fn is_weft(&self) -> bool {
        self.run.system != System::Serf
    }
}

/// Repeats a request until it succeeds. Returns the answer and the number of failures.
pub(crate) async fn repeated(
    host: Host,
    method: &str,
    path: &str,
    body: Value,
) -> anyhow::Result<(Value, u32)> {
    let (start, mut failures) = (Instant::now(), 0);
    loop {
        match call(host, method, path, body.clone()).await {
            Ok(answer) => return Ok((answer, failures)),
            // The request that timed out has created it.
            Err(error) if failures > 0 && error.to_string().contains("network_exists") => {
                return Ok((Value::Null, failures));
            }
            Err(error) if start.elapsed() > REPEATED_FOR => return Err(error),
            Err(error) => {
                failures += 1;
                if method == "POST" && failures == 1 {
                    eprintln!("repeating {error}");
                }
            }
        }
        sleep(Duration::from_millis(250)).await;
    }
}
