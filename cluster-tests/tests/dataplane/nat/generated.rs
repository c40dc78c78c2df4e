//! Sites and faults from a seed. After each fault, all pairs of containers must connect, and all nodes must answer each other.
//! No plain VXLAN may travel from or to a home.
//!
//! `WEFT_SEEDS=FIRST..END` selects other seeds for the tests before a release.

use std::{net::SocketAddr, ops::Range, time::Duration};

use anyhow::{Context, ensure};
use cluster_tests::cluster::{
    Cluster, NatRouter, Observation, PacketRule, Sandbox, Site, Underlay, repeat_in_guest, until,
};
use rand::{RngExt, SeedableRng, rngs::StdRng, seq::SliceRandom};
use tokio::time::Instant;

use super::{create_default_network, until_all_answer, until_healthy};
use crate::WEFT;

/// The hosts that all others can call. Those of the homes follow.
const PUBLIC: Range<usize> = 0..2;
/// The port and the flags of VXLAN. The port alone could be the random choice of a router.
const VXLAN: &str = "udp dport 4789 @th,64,32 0x08000000";
/// Long enough for the nodes to look for another path. They may find none, so there is no condition to wait for.
const CUT_LASTS: Duration = Duration::from_secs(15);

/// What a seed decides before the start.
#[derive(Debug)]
struct Layout {
    sites: Vec<Site>,
    /// The hosts of each home.
    homes: [Range<usize>; 2],
    /// The MTU of the first home's uplink.
    uplink_mtu: u16,
    /// Whether the second home forwards the ports of Weft.
    has_forwarded_ports: bool,
    begins_at_home: bool,
    has_default_listen: bool,
    /// Whether the cluster is formed from a secret, and not with tokens.
    has_secret: bool,
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    Reboot(usize),
    NewAddress(usize),
    FlushedMappings(usize),
    LostRelay,
    CutBetweenPublicHosts,
    LostPrivateLink,
}

/// A cluster with a container on each host.
struct Lab {
    containers: Vec<Sandbox>,
    cluster: Cluster,
    layout: Layout,
    /// The counter at the provider of each host.
    plain_vxlan: Vec<PacketRule>,
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip, nft and conntrack"]
async fn homes_and_servers_with_a_private_network_connect_after_each_fault() -> anyhow::Result<()> {
    run_seed(0, 2).await?.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip, nft and conntrack"]
async fn homes_and_cloud_hosts_connect_after_each_fault() -> anyhow::Result<()> {
    run_seed(1, 2).await?.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip, nft and conntrack"]
async fn homes_and_a_floating_address_connect_after_each_fault() -> anyhow::Result<()> {
    run_seed(2, 2).await?.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip, nft and conntrack"]
async fn ipv6_sites_connect_after_each_fault() -> anyhow::Result<()> {
    run_seed(3, 2).await?.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip, nft and conntrack"]
async fn before_release_containers_of_many_sites_connect() -> anyhow::Result<()> {
    for seed in cluster_tests::seeds::chosen()?.unwrap_or(200..220) {
        run_seed(seed, 2).await?.end().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, conntrack and the packages of cluster-tests/guest"]
async fn before_release_sites_connect_with_kernel_wireguard() -> anyhow::Result<()> {
    if repeat_in_guest("sites_connect_with_kernel_wireguard").await? {
        return Ok(());
    }
    for seed in cluster_tests::seeds::chosen()?.unwrap_or(200..205) {
        // The guest's processors are emulated, so it gets fewer hosts.
        let lab = run_seed(seed, 1).await?;

        for at in lab.cluster.running() {
            let links = lab.cluster.host(at)?.shell("ip link show type wireguard")?;
            ensure!(links.contains("weft-wg"), "{links}");
        }
        lab.end().await?;
    }
    Ok(())
}

#[expect(clippy::print_stdout, reason = "shows what each seed has tested")]
async fn run_seed(seed: u64, home_hosts_max: u8) -> anyhow::Result<Lab> {
    let layout = Layout::generate(seed, home_hosts_max);
    println!("seed {seed}: {layout:?}");
    let mut rng = StdRng::seed_from_u64(seed);
    let mut faults = vec![
        Fault::Reboot(rng.random_range(layout.hosts())),
        Fault::NewAddress(rng.random_range(layout.at_home())),
        Fault::FlushedMappings(rng.random_range(layout.at_home())),
        Fault::LostRelay,
        Fault::CutBetweenPublicHosts,
    ];
    if matches!(layout.sites[0], Site::ServerPair | Site::CloudPair) {
        faults.push(Fault::LostPrivateLink);
    }
    faults.shuffle(&mut rng);
    let mut lab = Lab::start(layout).await?;

    for fault in faults {
        let start = Instant::now();
        lab.survive(fault).await?;
        println!("seed {seed}: {fault:?} took {:.1?}", start.elapsed());
    }
    lab.transfer_megabytes().await.context("after the faults")?;
    Ok(lab)
}

impl Layout {
    /// Consecutive seeds rotate through the kinds of public hosts and the MTUs. In the other choices, an odd seed is the opposite of
    /// the seed before it.
    fn generate(seed: u64, home_hosts_max: u8) -> Self {
        let mut rng = StdRng::seed_from_u64(seed / 2);
        let mut choose = || rng.random::<bool>() ^ (seed % 2 == 1);
        let single = if choose() { Site::Cloud } else { Site::Public };
        let mut sites = match seed % 5 {
            0 => vec![Site::ServerPair],
            1 => vec![Site::CloudPair],
            2 => vec![Site::Floating, single],
            3 => vec![Site::PublicV6; 2],
            _ => vec![single, Site::Public],
        };
        let is_v6 = sites[0].is_v6();
        let has_several_addresses = is_v6 || matches!(sites[0], Site::ServerPair | Site::Floating);
        let subnets = if choose() { [1, 1] } else { [1, 2] };
        let mut next = PUBLIC.end;
        let homes = subnets.map(|subnet| {
            let mut routers = Vec::from([(); 2].map(|()| NatRouter {
                has_random_ports: choose(),
                has_firewall: choose(),
            }));
            routers.truncate(1 + usize::from(choose()));
            let hosts = if choose() { home_hosts_max } else { 1 };
            sites.push(if is_v6 {
                Site::HomeV6 { hosts }
            } else {
                Site::Home {
                    routers,
                    hosts,
                    subnet,
                }
            });
            let start = next;
            next += usize::from(hosts);
            start..next
        });
        Self {
            sites,
            homes,
            begins_at_home: choose(),
            has_default_listen: choose() || has_several_addresses,
            has_forwarded_ports: choose() && !is_v6,
            has_secret: choose(),
            uplink_mtu: match seed % 3 {
                0 => 1_400,
                1 => 1_280,
                _ => 1_500,
            },
        }
    }

    fn hosts(&self) -> Range<usize> {
        0..self.homes[1].end
    }

    fn at_home(&self) -> Range<usize> {
        PUBLIC.end..self.homes[1].end
    }
}

impl Lab {
    async fn start(layout: Layout) -> anyhow::Result<Self> {
        let mut cluster = Cluster::empty_on(WEFT, Underlay::with_sites(&layout.sites)?)?;
        if layout.has_secret {
            cluster.use_secret();
        }
        cluster.underlay()?.disable_segmentation_offload()?;
        cluster
            .site(layout.homes[0].start)?
            .set_uplink_mtu(layout.uplink_mtu)?;
        if layout.has_forwarded_ports {
            cluster.site(layout.homes[1].start)?.forward_ports()?;
        }
        let mut plain_vxlan = Vec::new();
        for at in layout.hosts() {
            // A packet to the private address of a home ends at the sender's provider.
            let target = if PUBLIC.contains(&at) {
                "ip daddr 192.168.0.0/16"
            } else {
                ""
            };
            let provider = cluster.site(at)?.provider();
            plain_vxlan.push(PacketRule::counting(
                provider,
                &format!("{target} {VXLAN}"),
            )?);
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
            if layout.has_secret {
                let seed = SocketAddr::new(cluster.underlay()?.public_address(0), 9338);
                cluster[first].set("WEFT_JOIN", &seed.to_string());
            }
            cluster.init_at(first).await?;
            for at in layout.homes[0].clone().skip(1) {
                cluster.join_at(at, first).await?;
            }
            if layout.has_secret {
                cluster[0].start()?;
                cluster[0].until_ready().await?;
            } else {
                cluster.invite(0, first).await?;
            }
        } else {
            cluster.init_at(0).await?;
        }
        for at in layout.hosts() {
            if cluster[at].pid().is_none() {
                cluster.join_at(at, 0).await?;
            }
        }
        if layout.has_secret {
            // A start does not wait for the members.
            cluster.until_members(layout.hosts().len()).await?;
        }
        let is_encrypted = create_default_network(&cluster, 0, "app").await?;
        ensure!(is_encrypted, "the network is plain");
        let mut containers = Vec::new();
        for at in layout.hosts() {
            containers.push(Sandbox::join(&cluster[at], "app", &format!("c{at}")).await?);
        }
        let lab = Self {
            containers,
            cluster,
            layout,
            plain_vxlan,
        };
        lab.until_complete().await.context("after the start")?;
        lab.transfer_megabytes().await.context("after the start")?;
        for home in lab.layout.homes.iter().filter(|home| home.len() == 2) {
            let direct = lab.cluster.until_path(home.start, home.start + 1, "direct");
            direct.await?;
        }
        Ok(lab)
    }

    async fn end(self) -> anyhow::Result<()> {
        self.check_no_plain_vxlan()?;
        self.cluster.end().await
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
                Fault::CutBetweenPublicHosts => self.cut_public_hosts().await?,
                Fault::LostPrivateLink => self.lose_private_link().await?,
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

        let silence = self.cluster.silence(relay)?;
        self.power_off(relay).await?;

        self.until_connected(&others).await?;
        self.cluster.until_members(others.len()).await?;
        ensure!(
            self.cluster.rejoins(&others).await? == rejoins,
            "another member was down after the loss of {}",
            self.cluster[relay].name()
        );
        silence.remove()?;
        self.boot(relay).await
    }

    /// Separates the public hosts for a while. They may have no relay, but all other pairs must connect.
    async fn cut_public_hosts(&self) -> anyhow::Result<()> {
        let cut = self.cluster.cut_pair(PUBLIC.start, PUBLIC.start + 1)?;
        tokio::time::sleep(CUT_LASTS).await;
        cut[0].until_packets(1).await?;

        for at in PUBLIC {
            let others = self.cluster.others(at);
            self.until_connected(&others).await.context("in the cut")?;
        }
        cut.into_iter().try_for_each(PacketRule::remove)
    }

    /// Leaves the public hosts only their public addresses for a while. All pairs must connect, on any path.
    async fn lose_private_link(&self) -> anyhow::Result<()> {
        let [one, other] = [PUBLIC.start, PUBLIC.start + 1];
        let cut = self.cluster.cut_private_link(one, other)?;

        cut[0].until_packets(1).await?;
        self.until_connected(&self.cluster.running()).await?;

        cut.into_iter().try_for_each(PacketRule::remove)?;
        self.cluster.until_path(one, other, "direct").await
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
        self.until_connected(&self.cluster.running()).await?;
        self.cluster.until_members(self.containers.len()).await?;
        self.cluster.until_leader().await?;
        until_healthy(&self.cluster).await?;
        for at in self.layout.hosts() {
            until_all_answer(&self.cluster, at).await?;
        }
        self.check_no_plain_vxlan()
    }

    fn check_no_plain_vxlan(&self) -> anyhow::Result<()> {
        for (at, counter) in self.plain_vxlan.iter().enumerate() {
            let packets = counter.packets()?;
            let name = self.cluster[at].name();
            ensure!(
                packets == 0,
                "{packets} plain VXLAN packets at the provider of {name}"
            );
        }
        Ok(())
    }

    async fn transfer_megabytes(&self) -> anyhow::Result<()> {
        for (place, one) in self.containers.iter().enumerate() {
            for other in &self.containers[..place] {
                one.endpoint().transfer_megabyte(other.endpoint()).await?;
            }
        }
        Ok(())
    }

    /// Waits until the containers of these hosts resolve each other, and exchange packets of full size.
    async fn until_connected(&self, hosts: &[usize]) -> anyhow::Result<()> {
        until("all pairs of containers are connected", async || {
            for (place, one) in hosts.iter().enumerate() {
                for other in &hosts[..place] {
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
