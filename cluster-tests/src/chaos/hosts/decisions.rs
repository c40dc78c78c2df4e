//! Operations on the state of the cluster: the encryption of a network, and the restore from a backup.

use anyhow::{Context, ensure};
use weft::core::model::NodeId;

use super::{Hosts, WITHIN};
use crate::cluster::{Observation, Sandbox, until_within};

/// The VXLAN port of the network that is encrypted, so that its plain packets can be counted.
const PORT: u16 = 4_790;

impl Hosts {
    /// Repeats a command until it succeeds.
    async fn run_until_done(&self, at: usize, command: &[&str]) -> anyhow::Result<()> {
        until_within(WITHIN, &command.join(" "), async || {
            self.cluster[at].run(command).await?.done()?;
            Ok(Observation::Satisfied(()))
        })
        .await
    }

    async fn join_sandbox(&self, at: usize, network: &str) -> anyhow::Result<Sandbox> {
        until_within(
            WITHIN,
            &format!("an endpoint joins {network}"),
            async || {
                let joined = Sandbox::join(&self.cluster[at], network, &format!("e{at}")).await?;
                Ok(Observation::Satisfied(joined))
            },
        )
        .await
    }

    /// The command must not succeed while the other node is stopped, and no plain packet may follow its success.
    pub(super) async fn encrypt(&mut self, pair @ [at, other]: [usize; 2]) -> anyhow::Result<()> {
        let option = format!("vxlan_port={PORT}");
        self.run_until_done(at, &["network", "create", "later", "--option", &option])
            .await?;
        let (here, there) = (
            self.join_sandbox(at, "later").await?,
            self.join_sandbox(other, "later").await?,
        );
        let connected = async || here.transfer(&there).await.map(Observation::Satisfied);
        until_within(WITHIN, "plain traffic", connected).await?;
        let encrypt = ["network", "encrypt", "later"];
        self.cluster[other].stop().await?;
        let refused = self.cluster[at].run(&encrypt).await?;
        let is_named =
            refused.stderr.contains(&format!("n{}", other + 1)) || refused.code == Some(6);
        ensure!(refused.code != Some(0) && is_named, "{refused:?}");
        self.cluster[other].start()?;
        self.run_until_done(at, &encrypt).await?;
        for host in pair {
            let rule = format!("oifname u0 udp dport {PORT} counter");
            self.nft(host, &format!("table inet plain {{ chain out {{ type filter hook postrouting priority 0; {rule}; }}; }}"))?;
        }
        until_within(WITHIN, "encrypted traffic", connected).await?;
        for host in pair {
            let counted = self.nft(host, "list table inet plain")?;
            ensure!(
                counted.contains("packets 0 "),
                "plain text of n{}: {counted}",
                host + 1
            );
            self.nft(host, "delete table inet plain")?;
            self.run_until_done(host, &["endpoint", "rm", "later", &format!("e{host}")])
                .await?;
        }
        self.run_until_done(at, &["network", "rm", "later"]).await
    }

    /// A network that is created after the backup must be gone afterwards, and its ids must not return.
    pub(super) async fn restore(&mut self) -> anyhow::Result<()> {
        let leader = self.cluster.until_leader().await?;
        let voters: Vec<NodeId> = self.cluster[leader].client().status().await?.raft.voters;
        let (mut lost, mut survivors) = (Vec::new(), Vec::new());
        for at in 0..self.addresses.len() {
            match voters.contains(&self.cluster[at].id().await?) {
                true => lost.push(at),
                false => survivors.push(at),
            }
        }
        let (file, directory) = (
            self.cluster.place().join("backup"),
            self.cluster[leader].data_dir(),
        );
        let (file, directory) = (file.to_string_lossy(), directory.to_string_lossy());
        self.run_until_done(leader, &["cluster", "backup", &file])
            .await?;
        let secret = self.cluster.create_network(leader, "secret").await?;
        let mut sandboxes = Vec::new();
        for at in &survivors {
            sandboxes.push(self.join_sandbox(*at, "secret").await?);
        }

        for at in &lost {
            self.power_off(*at).await?;
            self.cluster[*at].lose_data()?;
        }
        let restore = [
            "cluster",
            "restore",
            &file,
            "--yes",
            "--data-dir",
            &directory,
        ];
        self.cluster[leader].run(&restore).await?.done()?;
        self.cluster[leader].start()?;
        self.run_until_done(leader, &["network", "create", "public"])
            .await?;
        for at in lost.into_iter().filter(|at| *at != leader) {
            self.join(at, leader).await?;
        }
        self.check().await.context("after the restore")?;

        let public = self.cluster[leader]
            .client()
            .network("public")
            .await?
            .network;
        ensure!(public.id != secret.id && public.subnets[0].vni != secret.subnets[0].vni);
        for at in survivors {
            let endpoints = self.cluster[at].client().status().await?.endpoints;
            ensure!(endpoints == 2, "n{} has {endpoints} endpoints", at + 1);
        }
        self.run_until_done(leader, &["network", "rm", "public"])
            .await
    }
}
