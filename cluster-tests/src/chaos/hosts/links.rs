//! Operations on the interfaces of hosts and the links between them.

use std::time::Duration;

use anyhow::{Context, ensure};
use tokio::time::sleep;

use super::{Hosts, SUBNET, WITHIN};
use crate::cluster::{Observation, Sandbox, inside, until_within};

/// An MTU of the underlay with which no network has IPv6.
const TOO_SMALL: u32 = 1_300;
/// After this time, the status must show that endpoints do not reach each other.
const REPORTED_AFTER: Duration = Duration::from_secs(15);
/// How long a host runs without its address.
const LATE_BY: Duration = Duration::from_secs(5);
/// The address of a host behind NAT, and the MTU of its interface.
const PRIVATE: &str = "10.99.0.2";
const PRIVATE_MTU: u64 = 1_460;

impl Hosts {
    fn ip(&self, at: usize, command: &str) -> anyhow::Result<String> {
        let words: Vec<&str> = command.split(' ').collect();
        self.cluster.underlay()?.host(at).ip(&words)
    }

    pub(super) fn nft(&self, at: usize, command: &str) -> anyhow::Result<String> {
        inside(&self.cluster.underlay()?.host(at).path(), &["nft", command])
    }

    /// Sets an MTU that is too small for IPv6: all nodes must name the host, and IPv4 must work. Then sets `mtu`.
    pub(super) async fn set_mtu(&mut self, at: usize, mtu: u32) -> anyhow::Result<()> {
        self.ip(at, &format!("link set u0 mtu {TOO_SMALL}"))?;
        let text = format!("the interface of node n{} has MTU {TOO_SMALL}", at + 1);
        until_within(WITHIN, "all nodes name the small MTU", async || {
            for node in 0..self.addresses.len() {
                let status = self.cluster[node].client().status().await?;
                let texts = if node == at {
                    status.problems
                } else {
                    status.warnings
                };
                ensure!(texts.concat().contains(&text), "n{}: {texts:?}", node + 1);
                ensure!(status.dataplane.is_some_and(|it| it.problems.is_empty()));
            }
            for [one, other] in &self.connected {
                self.sandboxes[*one][0]
                    .transfer(&self.sandboxes[*other][0])
                    .await?;
            }
            Ok(Observation::Satisfied(()))
        })
        .await?;
        self.ip(at, &format!("link set u0 mtu {mtu}")).map(drop)
    }

    pub(super) async fn rejoin_over_ipv6(&mut self, at: usize, seed: usize) -> anyhow::Result<()> {
        let address = |host: usize| format!("2001:db8::{}", host + 1);
        for host in [at, seed] {
            self.ip(
                host,
                &format!("address replace {}/64 dev u0 nodad", address(host)),
            )?;
        }
        self.leave(at).await?;
        self.join_at(at, seed, &address(seed)).await
    }

    /// The node must wait for its address, and not take that of the default route.
    pub(super) async fn start_before_address(&mut self, at: usize) -> anyhow::Result<()> {
        self.power_off(at).await?;
        if !self.has_second_interface[at] {
            self.set_second_interface(at, true)?;
        }
        let address = self.address(at);
        self.ip(at, &format!("address del {address}/24 dev u0"))?;
        let moves = |hosts: &Self| {
            hosts.cluster[at]
                .logged()
                .matches("restarting the daemon with it")
                .count()
        };
        let before = moves(self);
        self.cluster[at].start()?;
        let chosen = self.cluster[at]
            .until_ready()
            .await?
            .address
            .ip()
            .to_string();
        sleep(LATE_BY).await;
        self.ip(at, &format!("address add {address}/24 dev u0"))?;
        ensure!(chosen == address, "n{} has moved to {chosen}", at + 1);
        self.check().await?;
        ensure!(moves(self) == before, "n{} has moved for a while", at + 1);
        Ok(())
    }

    /// Cuts a link, compares the status of all nodes with real traffic, and restores the link.
    pub(super) async fn cut_link(
        &mut self,
        pair @ [one, other]: [usize; 2],
        only_tunnels: bool,
    ) -> anyhow::Result<()> {
        self.loads
            .retain(|loaded, _| !(loaded.contains(&one) && loaded.contains(&other)));
        let ports = if only_tunnels {
            "udp dport { 4789, 9339 }"
        } else {
            ""
        };
        for (host, from) in [(one, other), (other, one)] {
            let rule = format!("ip saddr {} {ports} drop", self.address(from));
            self.nft(host, &format!("table inet cut {{ chain input {{ type filter hook input priority 0; {rule}; }}; }}"))?;
        }
        sleep(REPORTED_AFTER).await;
        self.compare_status_with_traffic().await?;
        // Each of the two may be the leader. A new network needs it for the first address.
        until_within(WITHIN, "both nodes get addresses", async || {
            for at in pair {
                let (node, name) = (&self.cluster[at], format!("cut{at}"));
                node.client().healthy().await?;
                // An earlier attempt may have created them.
                node.run(&["network", "create", &name]).await?;
                node.run(&["endpoint", "create", &name, "e"]).await?;
                node.run(&["endpoint", "rm", &name, "e"]).await?.done()?;
                node.run(&["network", "rm", &name]).await?.done()?;
            }
            Ok(Observation::Satisfied(()))
        })
        .await?;
        for host in pair {
            self.nft(host, "delete table inet cut")?;
        }
        Ok(())
    }

    async fn compare_status_with_traffic(&self) -> anyhow::Result<()> {
        for (at, own) in self.sandboxes.iter().enumerate() {
            let mut is_cut = false;
            for others in self
                .sandboxes
                .iter()
                .take(at)
                .chain(self.sandboxes.iter().skip(at + 1))
            {
                is_cut |= !reach_each_other(own, others).await;
            }
            let problems = self.cluster[at].client().checked_status().await?.problems;
            let is_reported = problems.concat().contains("cannot reach those of");
            ensure!(
                is_cut == is_reported,
                "n{}: traffic fails: {is_cut}, but the problems are {problems:?}",
                at + 1
            );
        }
        Ok(())
    }

    /// Gives a host a private address, and translates its former one to that. Its node must use the MTU of the interface.
    pub(super) async fn translate_address(&mut self, at: usize) -> anyhow::Result<()> {
        let public = self.address(at);
        let others: Vec<usize> = (0..self.addresses.len()).filter(|it| *it != at).collect();
        let link = self.ip(at, "-brief link show u0")?;
        let mac = link.split_whitespace().nth(2).context("no MAC address")?;
        self.cancel_load(at);
        self.cluster[at].stop().await?;
        self.ip(at, &format!("address del {public}/24 dev u0"))?;
        self.ip(at, &format!("address add {PRIVATE}/32 dev u0"))?;
        self.ip(at, &format!("route add {SUBNET}.0/24 dev u0 src {PRIVATE}"))?;
        self.ip(at, &format!("link set u0 mtu {PRIVATE_MTU}"))?;
        // Without connection tracking, so that existing flows are translated too.
        self.nft(at, &format!(
            "table ip translate {{ chain in {{ type filter hook prerouting priority -300; ip daddr {public} ip daddr set {PRIVATE}; }}; \
             chain out {{ type filter hook postrouting priority 300; oifname u0 ip saddr {PRIVATE} ip saddr set {public}; }}; }}"
        ))?;
        for other in &others {
            self.ip(
                *other,
                &format!("neigh replace {public} lladdr {mac} dev u0 nud permanent"),
            )?;
        }
        let mut up = self.cluster[at].up();
        up.args(["--advertise", &public]);
        self.cluster[at].start_as(up)?;
        self.check().await.context("behind NAT")?;
        let driver = self.cluster[at].client().driver("overlay").await?;
        let mtu = driver
            .iter()
            .find_map(|it| it.state["mtu_of_underlay"].as_u64());
        ensure!(
            mtu == Some(PRIVATE_MTU),
            "behind NAT, the underlay has MTU {mtu:?}"
        );

        self.cluster[at].stop().await?;
        self.nft(at, "delete table ip translate")?;
        self.ip(at, &format!("address del {PRIVATE}/32 dev u0"))?;
        self.ip(at, &format!("address add {public}/24 dev u0"))?;
        self.ip(at, "link set u0 mtu 1500")?;
        for other in others {
            self.ip(other, &format!("neigh del {public} dev u0"))?;
        }
        // Restores the routes.
        self.set_address(at, self.addresses[at])?;
        self.cluster[at].start()
    }
}

async fn reach_each_other(own: &[Sandbox], others: &[Sandbox]) -> bool {
    for (from, to) in own.iter().zip(others) {
        if from.transfer(to).await.is_err() {
            return false;
        }
    }
    true
}
