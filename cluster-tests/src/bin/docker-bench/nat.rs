//! Hosts behind NAT: the join, the change to a direct path, the loss of a relay, a new address, and idle traffic.
//!
//! Each round has a new cluster with two public hosts and three homes. The containers are network namespaces.

use std::time::Duration;

use anyhow::Context;
use cluster_tests::cluster::{
    Cluster, DEADLINE, Observation, Profile, Sandbox, Site, udp_in, until,
};
use tokio::time::{Instant, interval, sleep, timeout};

use crate::{
    Args,
    report::{Distribution, Goal, Line, Report, Statistic},
};

/// The homes. The second one has random ports, so it needs a relay to the others.
const HOME: usize = 2;
const RELAYED: usize = 3;
const PUNCHED: usize = 4;
/// Interval of the packets that find the end of an interruption.
const PACE: Duration = Duration::from_millis(10);
/// Duration of the measurement of idle hosts.
const IDLE_FOR: Duration = Duration::from_mins(2);
/// Number of hosts of the idle cluster, and the time until the streams of their joins are closed.
const IDLE_HOSTS: usize = 20;
const STREAMS_CLOSED_AFTER: Duration = Duration::from_secs(100);

#[derive(Default)]
struct Samples {
    joined: Vec<f64>,
    punched: Vec<f64>,
    relay_lost: Vec<f64>,
    others_down: Vec<f64>,
    new_address: Vec<f64>,
}

pub(crate) async fn measure(program: &str, args: &Args, report: &mut Report) -> anyhow::Result<()> {
    let mut samples = Samples::default();
    for _ in 0..args.cuts {
        samples.add_round(program).await?;
    }
    samples.report(report);
    Ok(())
}

/// Measures the traffic of idle homes. The maximum is that of a voter.
pub(crate) async fn measure_idle(program: &str, report: &mut Report) -> anyhow::Result<()> {
    for (name, profile) in [("lan", Profile::Lan), ("wan", Profile::Wan)] {
        report.add(Line {
            what: format!("idle home among 20 hosts, both directions, profile {name}"),
            unit: "B/s",
            weft: Distribution::of(measure_idle_homes(program, profile).await?),
            swarm: None,
            beside: None,
            goal: Goal::at_most(Statistic::Every, 2_500.0),
        });
    }
    Ok(())
}

impl Samples {
    async fn add_round(&mut self, program: &str) -> anyhow::Result<()> {
        let sites = [
            Site::Public,
            Site::Public,
            Site::keeping_ports(1),
            Site::with_random_ports(2),
            Site::keeping_ports(3),
        ];
        let mut cluster = Cluster::start_in(program, &sites, HOME + 1).await?;
        cluster.create_network(0, "app").await?;
        let home = start_container(&cluster, HOME).await?;

        let relayed = self.join(&mut cluster, &home).await?;
        cluster.until_path(HOME, RELAYED, "relayed").await?;
        let start = Instant::now();
        let _punched = self.join(&mut cluster, &home).await?;
        cluster.until_path(HOME, PUNCHED, "punched").await?;
        self.punched.push(start.elapsed().as_secs_f64());

        cluster.site(RELAYED)?.change_address()?;
        self.new_address
            .push(until_answered(&home, &relayed).await?);
        // Lets the pair register the new address with both relays.
        sleep(Duration::from_secs(5)).await;
        cluster.until_members(sites.len()).await?;
        self.lose_relay(&mut cluster, &home, &relayed).await?;
        cluster.end().await
    }

    /// Starts the next node with a container, which must reach that of another home.
    async fn join(&mut self, cluster: &mut Cluster, other: &Sandbox) -> anyhow::Result<Sandbox> {
        let at = cluster.add()?;
        cluster[at].listen_by_default();
        let start = Instant::now();
        cluster.join_at(at, 0).await?;
        let container = start_container(cluster, at).await?;
        until_answered(&container, other).await?;
        until("the status is green", async || {
            cluster[at].run_line("status --check").await?.done()?;
            Ok(Observation::Satisfied(()))
        })
        .await?;
        self.joined.push(start.elapsed().as_secs_f64());
        Ok(container)
    }

    async fn lose_relay(
        &mut self,
        cluster: &mut Cluster,
        home: &Sandbox,
        relayed: &Sandbox,
    ) -> anyhow::Result<()> {
        let relay = cluster.relay(HOME, RELAYED).await?.context("no relay")?;
        let others = cluster.others(relay);
        let before = cluster.rejoins(&others).await?;
        cluster.site(relay)?.block("")?;
        self.relay_lost.push(until_answered(home, relayed).await?);
        cluster.power_off(relay).await?;
        cluster.until_members(others.len()).await?;
        let after = cluster.rejoins(&others).await?;
        self.others_down.push((after - before) as f64);
        Ok(())
    }

    fn report(self, report: &mut Report) {
        let at_most = |limit| Goal::at_most(Statistic::Every, limit);
        let mut add = |what: &str, unit, values, goal| {
            report.add(Line {
                what: what.to_owned(),
                unit,
                weft: Distribution::of(values),
                swarm: None,
                beside: None,
                goal,
            });
        };
        let what = "`weft up` until traffic flows, with a green status";
        add(what, "s", self.joined, at_most(3.0));
        let what = "`weft up` until the path is direct";
        add(what, "s", self.punched, at_most(5.0));
        let what = "the relay's host fails, until traffic flows";
        add(what, "s", self.relay_lost, at_most(2.0));
        let what = "other members that are down after that";
        add(what, "", self.others_down, at_most(0.0));
        let what = "new public address, until traffic flows";
        add(what, "s", self.new_address, at_most(5.0));
    }
}

/// Returns the bytes per second of each host behind NAT in an idle cluster with one public host. Two of them are voters.
async fn measure_idle_homes(program: &str, profile: Profile) -> anyhow::Result<Vec<f64>> {
    let mut sites = vec![Site::Public];
    sites.extend((1..=11).map(Site::keeping_ports));
    // The underlay has at most 16 sites, so four homes have two hosts.
    for mut site in (12..=15).map(Site::with_random_ports) {
        if let Site::Home { hosts, .. } = &mut site {
            *hosts = 2;
        }
        sites.push(site);
    }
    let cluster = Cluster::start_in_with(program, &sites, IDLE_HOSTS, profile).await?;
    cluster.create_network(0, "app").await?;
    let mut containers = Vec::new();
    for at in 0..IDLE_HOSTS {
        containers.push(start_container(&cluster, at).await?);
    }
    for other in &containers[1..] {
        until_answered(&containers[0], other).await?;
    }
    sleep(STREAMS_CLOSED_AFTER).await;
    let before = uplink_bytes(&cluster)?;
    sleep(IDLE_FOR).await;
    let after = uplink_bytes(&cluster)?;
    cluster.end().await?;
    let rates = after
        .iter()
        .zip(&before)
        .map(|(after, before)| (after - before) / IDLE_FOR.as_secs_f64());
    Ok(rates.collect())
}

/// Returns the bytes that each host behind NAT has sent and received, with Ethernet headers.
fn uplink_bytes(cluster: &Cluster) -> anyhow::Result<Vec<f64>> {
    let script = "awk '/ u0:/ { print $2 + $10 }' /proc/net/dev";
    (1..IDLE_HOSTS)
        .map(|at| Ok(cluster.host(at)?.shell(script)?.trim().parse::<f64>()?))
        .collect()
}

async fn start_container(cluster: &Cluster, at: usize) -> anyhow::Result<Sandbox> {
    until("the container starts", async || {
        let joined = Sandbox::join(&cluster[at], "app", &format!("c{at}")).await?;
        Ok(Observation::Satisfied(joined))
    })
    .await
}

/// Sends datagrams until the first one is answered, and returns the seconds until then.
async fn until_answered(from: &Sandbox, to: &Sandbox) -> anyhow::Result<f64> {
    let start = Instant::now();
    let open = |end: &Sandbox| {
        let end = end.endpoint();
        udp_in(end.namespace.clone(), (end.address, 0).into())
    };
    let client = open(from)?;
    let server = open(to)?;
    let target = server.local_addr()?;
    let mut ticks = interval(PACE);
    let answered = async {
        let [mut request, mut response] = [[0; 1]; 2];
        loop {
            tokio::select! {
                _ = ticks.tick() => client.send_to(b"?", target).await?,
                Ok((_, source)) = server.recv_from(&mut request) => server.send_to(b"!", source).await?,
                Ok(_) = client.recv(&mut response) => return anyhow::Ok(()),
            };
        }
    };
    timeout(DEADLINE, answered).await.context("no response")??;
    Ok(start.elapsed().as_secs_f64())
}
