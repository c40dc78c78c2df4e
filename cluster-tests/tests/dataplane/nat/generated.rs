//! Sites and faults from a seed. After each fault, all pairs of containers must connect.
//!
//! `WEFT_SEEDS=FIRST..END` selects other seeds.

use std::ops::Range;

use anyhow::{Context, ensure};
use cluster_tests::cluster::{
    Cluster, NatRouter, Observation, Sandbox, Site, Underlay, repeat_in_guest, until,
};
use rand::{RngExt, SeedableRng, rngs::StdRng, seq::SliceRandom};
use tokio::time::Instant;

use super::until_healthy;
use crate::{WEFT, servers::create_network};

/// The hosts that all others can call. Those behind NAT follow.
const PUBLIC: Range<usize> = 0..2;

/// What a seed decides before the start.
#[derive(Debug)]
struct Layout {
    sites: Vec<Site>,
    /// The hosts of each home.
    homes: [Range<usize>; 2],
    begins_at_home: bool,
    has_default_listen: bool,
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    Reboot(usize),
    NewAddress(usize),
    FlushedMappings(usize),
    LostRelay,
}

/// A cluster with a container on each host.
struct Lab {
    containers: Vec<Sandbox>,
    cluster: Cluster,
    layout: Layout,
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip, nft and conntrack"]
async fn containers_of_all_sites_connect_after_each_fault() -> anyhow::Result<()> {
    run_seeds(0..2).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip, nft and conntrack"]
async fn before_release_containers_of_many_sites_connect() -> anyhow::Result<()> {
    run_seeds(100..120).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, conntrack and the packages of cluster-tests/guest"]
async fn before_release_sites_connect_with_kernel_wireguard() -> anyhow::Result<()> {
    if repeat_in_guest("sites_connect_with_kernel_wireguard").await? {
        return Ok(());
    }
    let homes = [Site::keeping_ports(1), Site::with_random_ports(1)];
    let layout = Layout {
        sites: [[Site::Public, Site::Public], homes].concat(),
        homes: [2..3, 3..4],
        begins_at_home: false,
        has_default_listen: true,
    };
    let mut lab = Lab::start(layout).await?;

    for fault in [Fault::NewAddress(2), Fault::Reboot(3), Fault::LostRelay] {
        lab.survive(fault).await?;
    }

    for at in lab.cluster.running() {
        let links = lab.cluster.host(at)?.shell("ip link show type wireguard")?;
        ensure!(links.contains("weft-wg"), "{links}");
    }
    lab.cluster.end().await
}

async fn run_seeds(default: Range<u64>) -> anyhow::Result<()> {
    let seeds = match std::env::var("WEFT_SEEDS") {
        Ok(text) => {
            let (first, end) = text.split_once("..").context("no range")?;
            first.parse()?..end.parse()?
        }
        Err(_) => default,
    };
    for seed in seeds {
        let result = run_seed(seed).await;
        result.with_context(|| format!("seed {seed}"))?;
    }
    Ok(())
}

#[expect(clippy::print_stdout, reason = "shows what each seed has tested")]
async fn run_seed(seed: u64) -> anyhow::Result<()> {
    let layout = Layout::generate(seed);
    println!("seed {seed}: {layout:?}");
    let mut rng = StdRng::seed_from_u64(seed);
    let mut faults = [
        Fault::Reboot(rng.random_range(layout.hosts())),
        Fault::NewAddress(rng.random_range(layout.behind_nat())),
        Fault::FlushedMappings(rng.random_range(layout.behind_nat())),
        Fault::LostRelay,
    ];
    faults.shuffle(&mut rng);
    let mut lab = Lab::start(layout).await?;

    for fault in faults {
        let start = Instant::now();
        lab.survive(fault).await?;
        println!("seed {seed}: {fault:?} took {:.1?}", start.elapsed());
    }
    lab.cluster.end().await
}

impl Layout {
    /// An odd seed makes the opposite of each choice of the seed before it, so the two cover all shapes.
    fn generate(seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed / 2);
        let mut choose = || rng.random::<bool>() ^ (seed % 2 == 1);
        let first = if choose() { Site::Cloud } else { Site::Public };
        let mut sites = vec![first, Site::Public];
        let subnets = if choose() { [1, 1] } else { [1, 2] };
        let mut next = PUBLIC.end;
        let homes = subnets.map(|subnet| {
            let mut routers = Vec::from([(); 2].map(|()| NatRouter {
                has_random_ports: choose(),
                has_firewall: choose(),
            }));
            routers.truncate(1 + usize::from(choose()));
            let hosts = 1 + u8::from(choose());
            sites.push(Site::Home {
                routers,
                hosts,
                subnet,
            });
            let start = next;
            next += usize::from(hosts);
            start..next
        });
        Self {
            sites,
            homes,
            begins_at_home: choose(),
            has_default_listen: choose(),
        }
    }

    fn hosts(&self) -> Range<usize> {
        0..self.homes[1].end
    }

    fn behind_nat(&self) -> Range<usize> {
        PUBLIC.end..self.homes[1].end
    }
}

impl Lab {
    async fn start(layout: Layout) -> anyhow::Result<Self> {
        let mut cluster = Cluster::empty_on(WEFT, Underlay::with_sites(&layout.sites)?)?;
        for at in layout.hosts() {
            cluster.add()?;
            if layout.has_default_listen {
                cluster[at].listen_by_default();
            } else {
                let address = cluster[at].address().ip();
                cluster[at].listen_at((address, 9338).into());
            }
        }
        if layout.begins_at_home {
            let first = layout.homes[0].start;
            cluster.init_at(first).await?;
            for at in layout.homes[0].clone().skip(1) {
                cluster.join_at(at, first).await?;
            }
            cluster.invite(0, first).await?;
        } else {
            cluster.init_at(0).await?;
        }
        for at in layout.hosts() {
            if cluster[at].pid().is_none() {
                cluster.join_at(at, 0).await?;
            }
        }
        cluster.until_members(layout.hosts().len()).await?;
        create_network(&cluster, "").await?;
        let mut containers = Vec::new();
        for at in layout.hosts() {
            containers.push(Sandbox::join(&cluster[at], "app", &format!("c{at}")).await?);
        }
        let lab = Self {
            containers,
            cluster,
            layout,
        };
        lab.until_complete().await.context("after the start")?;
        for home in lab.layout.homes.iter().filter(|home| home.len() == 2) {
            let direct = lab.cluster.until_path(home.start, home.start + 1, "direct");
            direct.await?;
        }
        Ok(lab)
    }

    async fn survive(&mut self, fault: Fault) -> anyhow::Result<()> {
        let survived = async {
            match fault {
                Fault::Reboot(at) => {
                    self.power_off(at).await?;
                    self.boot(at).await?;
                }
                Fault::NewAddress(at) => self.cluster.site(at)?.change_address()?,
                Fault::FlushedMappings(at) => self.cluster.site(at)?.flush_mappings()?,
                Fault::LostRelay => self.lose_relay().await?,
            }
            self.until_complete().await
        };
        survived.await.with_context(|| format!("after {fault:?}"))
    }

    /// Switches off the relay between the homes, or a public host if their path is direct. It boots after the check.
    async fn lose_relay(&mut self) -> anyhow::Result<()> {
        let [one, other] = &self.layout.homes;
        let relay = self.cluster.relay(one.start, other.start).await?;
        let relay = relay.unwrap_or(PUBLIC.start);
        let others = self.cluster.others(relay);
        let rejoins = self.cluster.rejoins(&others).await?;

        self.cluster.site(relay)?.block("")?;
        self.power_off(relay).await?;

        self.until_connected().await?;
        self.cluster.until_members(others.len()).await?;
        ensure!(
            self.cluster.rejoins(&others).await? == rejoins,
            "another member was down after the loss of {}",
            self.cluster[relay].name()
        );
        self.cluster.site(relay)?.unblock()?;
        self.boot(relay).await
    }

    async fn power_off(&mut self, at: usize) -> anyhow::Result<()> {
        self.cluster.power_off(at).await?;
        self.containers[at].remove_namespace();
        self.cluster.host(at)?.shell("conntrack --flush").map(drop)
    }

    async fn boot(&mut self, at: usize) -> anyhow::Result<()> {
        self.cluster[at].start()?;
        self.cluster[at].until_ready().await?;
        let node = &self.cluster[at];
        self.containers[at] = until("the container starts", async || {
            let joined = Sandbox::join(node, "app", &format!("c{at}")).await?;
            Ok(Observation::Satisfied(joined))
        })
        .await?;
        Ok(())
    }

    async fn until_complete(&self) -> anyhow::Result<()> {
        self.until_connected().await?;
        self.cluster.until_members(self.containers.len()).await?;
        self.cluster.until_leader().await?;
        until_healthy(&self.cluster).await
    }

    /// Waits until the containers of all running hosts resolve each other, and exchange packets of full size.
    async fn until_connected(&self) -> anyhow::Result<()> {
        let running = self.cluster.running();
        until("all pairs of containers are connected", async || {
            for (place, one) in running.iter().enumerate() {
                for other in &running[..place] {
                    let [one, other] = [one, other].map(|at| &self.containers[*at]);
                    one.check(other).await?;
                    one.transfer(other).await?;
                }
            }
            Ok(Observation::Satisfied(()))
        })
        .await
    }
}
