//! Clusters in several sites, and the paths between their nodes.

use anyhow::Context;
use serde_json::Value;

use super::{
    Cluster, Namespace, Node, Observation, PacketRule, Profile, Site, SiteNetwork, Underlay, until,
};

impl Cluster {
    /// Starts nodes with the default listen address on the first hosts of these sites. All join through the first one.
    pub async fn start_in(program: &str, sites: &[Site], count: usize) -> anyhow::Result<Self> {
        Self::start_in_with(program, sites, count, Profile::Lan).await
    }

    /// As [`Self::start_in`], with the given failure detector profile.
    pub async fn start_in_with(
        program: &str,
        sites: &[Site],
        count: usize,
        profile: Profile,
    ) -> anyhow::Result<Self> {
        let mut cluster = Self::empty_on(program, Underlay::with_sites(sites)?)?;
        cluster.set_profile(profile);
        for at in 0..count {
            cluster.add()?;
            cluster[at].listen_by_default();
            match at {
                0 => cluster.init_at(at).await?,
                _ => cluster.join_at(at, 0).await?,
            }
        }
        cluster.until_members(count).await?;
        cluster.until_leader().await?;
        Ok(cluster)
    }

    /// Starts an added node with only the token, and runs `weft node add` for it on a member.
    pub async fn invite(&mut self, at: usize, member: usize) -> anyhow::Result<()> {
        let token = self[member].client().token().await?.token;
        let mut up = self[at].up();
        up.env("WEFT_TOKEN", token);
        self[at].start_as(up)?;
        let port = self[at].address().port();
        until("the new node listens", async || {
            let listed = self.host(at)?.shell(&format!("ss -Hltn sport {port}"))?;
            Ok(Observation::when(!listed.is_empty(), String::new))
        })
        .await?;
        let add = format!("node add {}", self.underlay()?.public_address(at));
        self[member].run_line(&add).await?.done()?;
        self[at].until_ready().await.map(drop)
    }

    /// Returns a host.
    pub fn host(&self, at: usize) -> anyhow::Result<&Namespace> {
        Ok(self.underlay()?.host(at))
    }

    /// Returns the site of a host.
    pub fn site(&self, at: usize) -> anyhow::Result<&SiteNetwork> {
        self.underlay()?.site(at).context("the host has no site")
    }

    /// Makes a host silently drop all packets from other hosts. Unlike [`SiteNetwork::block`], it leaves the rest of the site connected.
    pub fn silence(&self, at: usize) -> anyhow::Result<PacketRule> {
        PacketRule::dropping(self.host(at)?, "iifname { u0, u1 }")
    }

    /// Makes two hosts silently drop the packets from each other's addresses.
    pub fn cut_pair(&self, one: usize, other: usize) -> anyhow::Result<[PacketRule; 2]> {
        let underlay = self.underlay()?;
        let cut = |from: usize, to: usize| {
            let own = underlay.address(from);
            let public = underlay.public_address(from);
            let family = if own.is_ipv6() { "ip6" } else { "ip" };
            let packets = format!("{family} saddr {{ {own}, {public} }}");
            PacketRule::dropping(underlay.host(to), &packets)
        };
        Ok([cut(one, other)?, cut(other, one)?])
    }

    /// Makes two hosts of one site silently drop the packets between their private addresses.
    pub fn cut_private_link(&self, one: usize, other: usize) -> anyhow::Result<[PacketRule; 2]> {
        let underlay = self.underlay()?;
        let cut = |from: usize, to: usize| {
            let packets = format!("ip saddr {}", underlay.address(from));
            PacketRule::dropping(underlay.host(to), &packets)
        };
        Ok([cut(one, other)?, cut(other, one)?])
    }

    /// Waits until the paths of two nodes to each other begin with this text. See [`Node::path_to`].
    pub async fn until_path(&self, one: usize, other: usize, path: &str) -> anyhow::Result<()> {
        let what = format!("{} to {}: {path}", self[one].name(), self[other].name());
        until(&what, async || {
            let paths = [
                self[one].path_to(&self[other]).await?,
                self[other].path_to(&self[one]).await?,
            ];
            let is_found = paths.iter().all(|found| found.starts_with(path));
            Ok(Observation::when(is_found, || format!("{paths:?}")))
        })
        .await
    }

    /// Returns the index of the relay through which a node sends to another one.
    pub async fn relay(&self, from: usize, to: usize) -> anyhow::Result<Option<usize>> {
        let path = self[from].path_to(&self[to]).await?;
        let mut running = self.running().into_iter();
        Ok(running.find(|at| path.strip_prefix("relayed by ") == Some(self[*at].name())))
    }

    /// Returns how often the daemons of these nodes were declared down since their start, and have joined again.
    pub async fn rejoins(&self, nodes: &[usize]) -> anyhow::Result<u64> {
        let mut sum = 0;
        for node in nodes.iter().map(|at| &self[*at]) {
            let own = node.member(node).await?;
            sum += own["rejoin"].as_u64().context("no rejoin count")?;
        }
        Ok(sum)
    }
}

impl Node {
    /// Returns `direct`, `tunnel`, `punched`, `missing`, or `relayed by` and a name.
    pub async fn path_to(&self, other: &Self) -> anyhow::Result<String> {
        let member = self.member(other).await?;
        let path = member["path"].as_str().context("no path")?;
        Ok(match member["relay"].as_str() {
            Some(relay) => format!("{path} by {relay}"),
            None => path.to_owned(),
        })
    }

    async fn member(&self, other: &Self) -> anyhow::Result<Value> {
        let members: Vec<Value> = self.run_line("--json members").await?.json()?;
        let mut members = members.into_iter();
        let found = members.find(|member| member["name"] == other.name());
        found.with_context(|| format!("{} does not list {}", self.name(), other.name()))
    }
}
