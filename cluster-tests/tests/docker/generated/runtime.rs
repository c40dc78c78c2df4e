//! Starts and removes the containers of a project with Docker or Podman, and installs their firewalls.

use std::{collections::BTreeMap, fs, net::IpAddr, path::PathBuf};

use anyhow::Context;
use cluster_tests::cluster::{EngineHost, Engines, PublicDns, inside};
use serde_json::{Value, json};

use super::project::{
    BOUND_PORT, ContainerFirewall, FIRST_ID, IMAGE, JOB, Project, ProjectService, Variant,
};
use crate::{images, until_driver};

/// The user that [`ContainerFirewall::AllButOneUser`] blocks.
pub(super) const BLOCKED_USER: u32 = 1234;
const RECIPE: &str = "cc -o ../lookup $SOURCES/lookup.c && add ../lookup glibc
musl-gcc -static -o bin/musl $SOURCES/lookup.c
add hostname host-name";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Runtime {
    /// With the major version of the engine.
    Docker(u32),
    /// With the major and the minor version.
    Podman(u32, u32),
}

/// A running container.
#[derive(Debug)]
pub(super) struct RunningContainer<'a> {
    pub(super) name: String,
    pub(super) id: String,
    pub(super) service: &'a ProjectService,
    pub(super) host: &'a EngineHost,
    pub(super) namespace: PathBuf,
    /// The id that its root user has on the host.
    pub(super) root: u32,
    pub(super) name_server: IpAddr,
    /// Its addresses in the project's networks, each with the name of the network.
    pub(super) addresses: BTreeMap<IpAddr, String>,
    /// Its IPv4 address in the network that gives it a default route with Podman.
    pub(super) uplink: Option<IpAddr>,
    /// The ports of the host that lead to [`BOUND_PORT`], by protocol.
    pub(super) published: BTreeMap<&'static str, u16>,
}

impl Runtime {
    pub(super) fn is_podman(self) -> bool {
        matches!(self, Self::Podman(..))
    }

    /// Lets the engines use user namespaces, and masquerade IPv6.
    pub(crate) async fn docker(engines: &mut Engines) -> anyhow::Result<Self> {
        let format = ["version", "--format", "{{.Server.Version}}"];
        let version = engines.hosts()[0].docker(&format).await?;
        let major = version
            .done()?
            .split('.')
            .next()
            .context("no version")?
            .parse()?;
        let settings =
            json!({"userns-remap": "daemon:daemon", "ip6tables": true, "experimental": major < 27});
        for at in 0..engines.hosts().len() {
            share_user_ids(&engines.hosts()[at]).await?;
            engines.host(at).restart_engine_with(&settings).await?;
        }
        images::import(engines.hosts(), IMAGE, RECIPE).await?;
        Ok(Self::Docker(major))
    }

    /// Replaces Docker on the hosts. They get a search domain with a wildcard record.
    pub(crate) async fn podman(engines: &mut Engines) -> anyhow::Result<Self> {
        images::import(engines.hosts(), IMAGE, RECIPE).await?;
        for at in 0..engines.hosts().len() {
            let host = engines.host(at);
            let export = format!(
                "docker export --output image.tar $(docker create {IMAGE} sh); chmod 711 .."
            );
            host.shell(&export, &[("DOCKER_HOST", &host.engine_socket())])
                .await?;
            host.stop_engine()?;
            host.install_podman().await?;
            // Podman's resolver may start before the IPv6 address of its bridge is usable.
            host.shell("echo 1 >/proc/sys/net/ipv6/ip_nonlocal_bind", &[])
                .await?;
            let resolver = format!("nameserver {}\nsearch example.org\n", PublicDns::SERVER);
            fs::write(host.directory().join("resolv.conf"), resolver)?;
            let import = format!(
                "iptables -P FORWARD ACCEPT; podman import --quiet --change 'ENV PATH=/bin' image.tar {IMAGE}"
            );
            host.podman(&import, "").await?;
        }
        let version = engines.hosts()[0]
            .podman("podman version --format {{.Version}}", "")
            .await?;
        let mut numbers = version.split('.').map(str::parse);
        let (major, minor) = numbers.next().zip(numbers.next()).context("no version")?;
        Ok(Self::Podman(major?, minor?))
    }

    /// Starts a project on one host after the other.
    pub(super) async fn start(
        self,
        engines: &Engines,
        project: &Project,
        variant: Variant,
        revision: usize,
    ) -> anyhow::Result<()> {
        let hosts = engines.hosts();
        for (at, host) in hosts.iter().enumerate() {
            let networks = project.networks_on(variant, at);
            if networks.is_empty() {
                continue;
            }
            let Self::Docker(version) = self else {
                host.podman(&project.podman_script(variant, at), "").await?;
                continue;
            };
            let file = project.compose_file(variant, at, version >= 28, revision);
            // Otherwise Compose 5.5 connects its containers to a replaced network without their aliases.
            host.compose(&project.name, &file, "up --detach --force-recreate")
                .await?;
            if project.has_job && revision == 0 {
                let job = format!("--profile {JOB} up --no-deps {JOB}");
                host.compose(&project.name, &file, &job).await?;
            }
            // Later, the second host creates its own copies.
            let shared = networks
                .iter()
                .filter(|network| network.driver(variant) == "weft" && revision == 0);
            for network in shared {
                until_driver(&hosts[1], &network.name, "weft").await?;
            }
        }
        Ok(())
    }

    /// Prepares the containers of a project for the questions, and returns them.
    pub(super) async fn containers<'a>(
        self,
        engines: &'a Engines,
        project: &'a Project,
        variant: Variant,
    ) -> anyhow::Result<Vec<RunningContainer<'a>>> {
        let hosts = engines.hosts();
        if matches!(self, Self::Docker(..25)) {
            // These engines drop the neighbour discovery in an internal bridge.
            let accept =
                "ip6tables -I FORWARD -p icmpv6 --icmpv6-type neighbour-solicitation -j ACCEPT";
            hosts[0].shell(accept, &[]).await?;
        }
        let mut containers = Vec::new();
        for (name, service) in project.containers() {
            let container = self
                .inspect(&hosts[service.host(variant)], name, service)
                .await?;
            if service.sidecar_of.is_none() {
                container.install_firewall()?;
                let mut networks = project.networks_of(service).into_iter();
                if project.is_isolated(service)
                    && networks.any(|network| network.driver(variant) == "bridge")
                {
                    // Docker before 25 adds this route to a bridge, and drops its packets.
                    inside(
                        &container.namespace,
                        &["ip", "route", "flush", "exact", "0/0"],
                    )?;
                }
            }
            containers.push(container);
        }
        Ok(containers)
    }

    /// Removes all containers and networks.
    pub(super) async fn remove_all(self, engines: &Engines) -> anyhow::Result<()> {
        let script = match self {
            Self::Docker(_) => "docker ps --all --quiet | xargs -r docker rm --force
                docker network ls --quiet --filter driver=bridge --filter label=com.docker.compose.project | xargs -r docker network rm",
            // The first pass leaves a container with two sidecars, and reports no error.
            Self::Podman(..) => "for pass in 1 2; do podman rm --all --force --time 0; done; podman network prune --force",
        };
        for host in engines.hosts() {
            self.shell(host, script).await?;
        }
        Ok(())
    }

    /// Runs the runtime's program, with `script` in the variable `COMMAND`.
    pub(super) async fn run(
        self,
        host: &EngineHost,
        arguments: &str,
        script: &str,
    ) -> anyhow::Result<String> {
        match self {
            Self::Docker(_) => {
                let variables = [("DOCKER_HOST", &*host.engine_socket()), ("COMMAND", script)];
                host.shell(&format!("docker {arguments}"), &variables).await
            }
            Self::Podman(..) => host.podman(&format!("podman {arguments}"), script).await,
        }
    }

    async fn shell(self, host: &EngineHost, script: &str) -> anyhow::Result<String> {
        match self {
            Self::Docker(_) => {
                host.shell(script, &[("DOCKER_HOST", &host.engine_socket())])
                    .await
            }
            Self::Podman(..) => host.podman(script, "").await,
        }
    }

    async fn inspect<'a>(
        self,
        host: &'a EngineHost,
        name: String,
        service: &'a ProjectService,
    ) -> anyhow::Result<RunningContainer<'a>> {
        let [shown]: [Value; 1] =
            serde_json::from_str(&self.run(host, &format!("inspect {name}"), "").await?)?;
        let process = PathBuf::from(format!("/proc/{}", shown["State"]["Pid"]));
        let resolver = fs::read_to_string(process.join("root/etc/resolv.conf"))?;
        let name_server = resolver
            .lines()
            .find_map(|line| line.strip_prefix("nameserver "));
        let ids = fs::read_to_string(process.join("uid_map"))?;
        let networks = shown["NetworkSettings"]["Networks"]
            .as_object()
            .into_iter()
            .flatten();
        let (uplinks, networks): (Vec<_>, Vec<_>) =
            networks.partition(|(network, _)| network.starts_with("podman"));
        let networks = networks
            .into_iter()
            .filter(|_| service.sidecar_of.is_none());
        let addresses = networks.flat_map(|(network, settings)| {
            let texts = ["IPAddress", "GlobalIPv6Address"].map(|field| settings[field].as_str());
            texts
                .into_iter()
                .filter_map(|text| Some((text?.parse().ok()?, network.clone())))
        });
        let published = ["tcp", "udp"].into_iter().filter_map(|protocol| {
            let bindings = &shown["NetworkSettings"]["Ports"][format!("{BOUND_PORT}/{protocol}")];
            let port: u16 = bindings[0]["HostPort"].as_str()?.parse().ok()?;
            Some((protocol, port))
        });
        Ok(RunningContainer {
            name,
            id: shown["Id"].as_str().context("no id")?.to_owned(),
            service,
            host,
            namespace: process.join("ns/net"),
            root: ids
                .split_whitespace()
                .nth(1)
                .context("no user ids")?
                .parse()?,
            name_server: name_server.context("no name server")?.parse()?,
            addresses: addresses.collect(),
            published: published.collect(),
            uplink: uplinks
                .first()
                .and_then(|(_, settings)| settings["IPAddress"].as_str()?.parse().ok()),
        })
    }
}

/// Gives the engine of a host the ids for user namespaces, until its next reboot. They can only mount `/proc` if the host has one
/// without a covered file, such as its boot id.
pub(super) async fn share_user_ids(host: &EngineHost) -> anyhow::Result<()> {
    let share = format!(
        "echo daemon:{FIRST_ID}:65536 >subids; chmod 711 ..
        mkdir -p run/proc; mount -t proc proc run/proc
        for file in /etc/subuid /etc/subgid; do mount --bind subids $file; done"
    );
    host.shell(&share, &[]).await.map(drop)
}

impl RunningContainer<'_> {
    fn install_firewall(&self) -> anyhow::Result<()> {
        let Some(firewall) = self.service.firewall else {
            return Ok(());
        };
        let family = if self.name_server.is_ipv4() {
            "ip"
        } else {
            "ip6"
        };
        let to_server = format!("{family} daddr {} accept", self.name_server);
        let dns = "meta l4proto { tcp, udp } th dport 53 accept";
        let (input, output) = match firewall {
            ContainerFirewall::LoopbackAndDns => ("iif lo accept", format!("oif lo accept; {dns}")),
            ContainerFirewall::NameServer => (&*to_server, format!("{to_server}; {dns}")),
            ContainerFirewall::AllButOneUser => ("accept", "accept".to_owned()),
            ContainerFirewall::OnlyRoot => (
                "accept",
                "meta skuid 0 accept; meta l4proto tcp reject with tcp reset".to_owned(),
            ),
        };
        // Before the rule for established connections, because the user may get the port of an earlier query.
        let has_users = matches!(
            firewall,
            ContainerFirewall::AllButOneUser | ContainerFirewall::OnlyRoot
        );
        let blocked = if has_users {
            format!("meta skuid {BLOCKED_USER} drop;")
        } else {
            String::new()
        };
        let chain = |hook: &str, first: &str, rules: &str| {
            format!(
                "chain {hook} {{ type filter hook {hook} priority 0; policy drop; {first} ct state established,related accept; \
                 meta l4proto icmpv6 accept; tcp dport 80 accept; tcp dport {BOUND_PORT} accept; udp dport {BOUND_PORT} accept; {rules}; }};"
            )
        };
        let table = format!(
            "table inet own {{ {} {} }}",
            chain("input", "", input),
            chain("output", &blocked, &output)
        );
        inside(&self.namespace, &["nft", &table]).map(drop)
    }
}
