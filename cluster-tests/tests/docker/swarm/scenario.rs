//! The containers of the comparison, on two hosts with either Weft or Swarm.

use cluster_tests::cluster::{EngineHost, Engines, PublicDns};

use crate::{WEFT, images, until_driver};

const RECIPE: &str = "cc -o ../lookup $SOURCES/lookup.c && add ../lookup lookup
install $SOURCES/swarm/look.sh bin/look";

/// The host, name and options of the containers that are looked up. `lan` is a bridge network, `quiet` is internal.
pub(super) const SERVERS: [(usize, &str, &str); 6] = [
    (0, "web", "--network app --network-alias auth.example.com"),
    (0, "Db", "--network app --network-alias es --hostname db1"),
    (0, "stranger", "--network other --network-alias es"),
    (0, "vault", "--network quiet"),
    (
        1,
        "near",
        "--network app --network-alias es --hostname near1",
    ),
    (1, "printer", "--network lan"),
];
/// The same for the containers that look. `bridged` is also connected to `app`. Engine 20.10 does not answer unknown names
/// in an internal network, so `inside` waits for one timeout only.
pub(super) const CLIENTS: [(usize, &str, &str); 7] = [
    (0, "far", "--network app"),
    (1, "plain", "--network app"),
    (1, "bridged", "--network lan"),
    (1, "dotless", "--network app --dns-option ndots:0"),
    (
        1,
        "searching",
        "--network app --dns-option ndots:5 --dns-search corp.test",
    ),
    (1, "custom", "--network app --dns OTHER_SERVER"),
    (1, "inside", "--network quiet --dns-option attempts:1"),
];
/// What the clients in `app` look up, beside their own names, short ids and the address of `stranger`.
const NAMES: &str = "web WEB web.app Web.APP Db db db1 db1.app near near1 es es.app tasks.es tasks.web \
    auth.example.com auth.example.com.app stranger stranger.other web.other printer printer.lan missing missing.app \
    www.example.com";
/// What the client in `quiet` looks up.
const INTERNAL_NAMES: &str = "vault vault.quiet web";

/// The provider of the networks.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Overlay {
    Weft,
    Swarm,
}

/// Two hosts with the containers.
pub(super) struct Scenario {
    overlay: Overlay,
    pub(super) engines: Engines,
    _dns: PublicDns,
}

impl Scenario {
    /// Starts the hosts, the servers, and then the clients.
    pub(super) async fn start(overlay: Overlay) -> anyhow::Result<Self> {
        let mut engines = Engines::start(WEFT, 2).await?;
        let _dns = PublicDns::start(&engines)?;
        images::import(engines.hosts(), "look", RECIPE).await?;
        match overlay {
            Overlay::Weft => engines.start_weft().await?,
            Overlay::Swarm => engines.start_swarm().await?,
        }
        let scenario = Self {
            overlay,
            engines,
            _dns,
        };
        scenario.create_networks().await?;
        for (at, name, options) in SERVERS {
            scenario
                .create(at, name, options, &[], "exec httpd -f")
                .await?;
            scenario.docker(at, &format!("start {name}")).await?;
        }
        scenario.start_clients().await?;
        Ok(scenario)
    }

    async fn create_networks(&self) -> anyhow::Result<()> {
        for network in ["app", "other", "quiet --internal"] {
            if self.overlay == Overlay::Swarm {
                let create = format!("network create --driver overlay --attachable {network}");
                self.docker(0, &create).await?;
                continue;
            }
            let words: Vec<&str> = network.split(' ').collect();
            let create = [&["network", "create"][..], &words].concat();
            self.host(0).weft(&create).await?.done()?;
            for host in self.engines.hosts() {
                until_driver(host, words[0], "weft").await?;
            }
        }
        self.docker(1, "network create lan").await.map(drop)
    }

    async fn start_clients(&self) -> anyhow::Result<()> {
        // The short id of `web` is also its host name.
        let ids = self.docker(0, "ps --quiet --filter name=web --filter name=Db");
        let ids = ids.await?.replace('\n', " ");
        let address = "inspect --format {{.NetworkSettings.Networks.other.IPAddress}} stranger";
        let stranger = self.docker(0, address).await?;
        for (at, name, options) in CLIENTS {
            let (names, peers) = match name {
                "inside" => (INTERNAL_NAMES.to_owned(), "vault"),
                _ => (format!("{NAMES} {ids} {stranger}"), "web near printer"),
            };
            let variables = [
                format!("--env=NAMES={name} {names}"),
                format!("--env=PEERS={peers}"),
                format!("--env=STRANGER={stranger}"),
            ];
            let options = options.replace("OTHER_SERVER", &PublicDns::OTHER_SERVER.to_string());
            let script = "look; exec sleep 100000";
            self.create(at, name, &options, &variables, script).await?;
            if name == "bridged" {
                self.docker(at, "network connect app bridged").await?;
            }
            self.docker(at, &format!("start {name}")).await?;
        }
        Ok(())
    }

    async fn create(
        &self,
        at: usize,
        name: &str,
        options: &str,
        variables: &[String],
        script: &str,
    ) -> anyhow::Result<()> {
        let mut create = vec!["create", "--restart=always", "--stop-signal=KILL"];
        create.extend(options.split(' '));
        create.extend(variables.iter().map(String::as_str));
        create.extend(["--name", name, "look", "sh", "-c", script]);
        self.host(at).docker(&create).await?.done().map(drop)
    }

    /// Restarts the engine of the second host.
    pub(super) async fn restart_engine(&mut self) -> anyhow::Result<()> {
        let host = self.engines.host(1);
        host.stop_engine()?;
        host.start_engine()?;
        host.until_engine().await
    }

    /// Switches the second host off and on.
    pub(super) async fn reboot(&mut self) -> anyhow::Result<()> {
        self.engines.reboot(1).await?;
        let host = self.engines.host(1);
        if self.overlay == Overlay::Weft {
            host.start_weft(&[])?;
            host.until_up().await?;
        }
        host.start_engine()?;
        host.until_engine().await
    }

    pub(super) fn host(&self, at: usize) -> &EngineHost {
        &self.engines.hosts()[at]
    }

    /// Runs `docker` with the words of a line, and returns its output.
    pub(super) async fn docker(&self, at: usize, line: &str) -> anyhow::Result<String> {
        let words: Vec<&str> = line.split(' ').collect();
        Ok(self
            .host(at)
            .docker(&words)
            .await?
            .done()?
            .trim()
            .to_owned())
    }
}
