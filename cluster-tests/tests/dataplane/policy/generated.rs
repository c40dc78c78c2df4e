//! Random labels, modes and containers: real connections equal a model, and `weft policy ls`. `WEFT_SEEDS=FIRST..END` selects other seeds.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
};

use anyhow::{Context, ensure};
use cluster_tests::cluster::{
    Cluster, ListedAddress, Namespace, Observation, Underlay, connect_in, until,
};
use futures_util::future::try_join_all;
use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};
use serde_json::Value;

use super::{
    Container, PORTS, TCP, UDP,
    denied_traffic::{DENIED_PORT, DeniedTraffic},
    reaches,
};
use crate::{
    WEFT,
    servers::{addresses, create_network, set_labels, weft},
};

const NODES: usize = 2;
const ALIASES: [&str; 3] = ["web", "db", "job"];
const SOURCES: [&str; 8] = ["web", "db", "job", "WEB", "c0", "c1", "host", "any"];
/// The service has one backend, and leads its port to the first of [`PORTS`].
const BACKEND: &str = "backend";
const SERVICE_PORT: u16 = 1_080;
const PUBLISHED_PORT: u16 = 8_080;
const DEFAULT_BRIDGE: &str = "podman0";
/// The beginning of the name of a bridge with one container.
const OWN_BRIDGE: &str = "own";

/// A source, and the protocol and the ports if it has any.
type Rule = (&'static str, Option<(&'static str, u16, u16)>);
/// The client, the server, the protocol and the port.
type Flow = (String, String, &'static str, u16);

struct Modelled {
    container: Container,
    at: usize,
    alias: &'static str,
    /// `None` for an invalid label.
    rules: Option<Vec<Rule>>,
}

struct PolicyLab {
    cluster: Cluster,
    rng: StdRng,
    mode: &'static str,
    of_network: Vec<Rule>,
    containers: BTreeMap<String, Modelled>,
    service: Vec<IpAddr>,
    started: usize,
    denied: DeniedTraffic,
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn connections_equal_the_model_and_the_listing() -> anyhow::Result<()> {
    for seed in cluster_tests::seeds::chosen()?.unwrap_or(0..2) {
        run(seed).await.with_context(|| format!("seed {seed}"))?;
    }
    Ok(())
}

async fn run(seed: u64) -> anyhow::Result<()> {
    let mut lab = PolicyLab::start(seed).await?;
    lab.until_as_modelled("start").await?;
    for round in 0..10 {
        lab.send_denied()?;
        let change = lab.change(round).await?;
        lab.until_as_modelled(&change).await?;
        let leaks = lab.take_leaks().await?;
        ensure!(leaks.is_empty(), "open during {change}: {leaks:?}");
    }
    lab.cluster.end().await
}

impl PolicyLab {
    /// The model.
    fn permits(&self, (client, server, protocol, port): &Flow) -> bool {
        let alias = self.containers.get(client).map(|client| client.alias);
        let rules = self.containers[server].rules.iter().flatten();
        rules.chain(&self.of_network).any(|(source, ports)| {
            let source = source.to_lowercase();
            (source == "any" || source == *client || alias == Some(&source))
                && ports.is_none_or(|(of, first, last)| {
                    of == *protocol && (first..=last).contains(port)
                })
        })
    }

    /// The model for an address that Weft has not assigned. `None` if the result does not depend on the policy.
    fn permits_other(&self, flow: &Flow, address: &ListedAddress) -> Option<bool> {
        let (client, server, ..) = flow;
        let is_enforced = self.mode == "enforce";
        if address.interface != DEFAULT_BRIDGE && !address.interface.starts_with(OWN_BRIDGE) {
            return (is_enforced && !self.permits(flow)).then_some(false);
        }
        // The hosts have no routes to each other's bridges.
        let at = self.containers.get(client).map_or(0, |client| client.at);
        (at == self.containers[server].at).then_some(client == "host" || !is_enforced)
    }

    async fn start(seed: u64) -> anyhow::Result<Self> {
        let underlay = Underlay::create(NODES as u8)?;
        let cluster = if seed % 3 == 1 {
            Cluster::start_with_secret_on(WEFT, underlay, NODES).await?
        } else {
            Cluster::start_on(WEFT, underlay, NODES).await?
        };
        let encryption = ["", "--encrypted"][seed as usize % 2];
        let options = format!("--ipv6 -o weft.policy=enforce {encryption}");
        create_network(&cluster, &options).await?;
        weft(&cluster[0], "host join app").await?;
        let mut lab = Self {
            cluster,
            rng: StdRng::seed_from_u64(seed),
            mode: "enforce",
            of_network: Vec::new(),
            containers: BTreeMap::new(),
            service: Vec::new(),
            started: 0,
            denied: DeniedTraffic::default(),
        };
        lab.add(BACKEND.to_owned(), seed as usize / 2 % NODES)
            .await?;
        for at in [0, 1, 1] {
            lab.add_next(at).await?;
        }
        let ports = [TCP, UDP].map(|protocol| {
            let target = format!("{}/{protocol}", PORTS[0]);
            format!("--port {SERVICE_PORT}:{target} --publish {PUBLISHED_PORT}:{target}")
        });
        let create = format!("service create app {BACKEND} {}", ports.join(" "));
        lab.service = addresses(&weft(&lab.cluster[0], &create).await?)?;
        Ok(lab)
    }

    async fn add_next(&mut self, at: usize) -> anyhow::Result<()> {
        self.started += 1;
        self.add(format!("c{}", self.started - 1), at).await
    }

    async fn add(&mut self, name: String, at: usize) -> anyhow::Result<()> {
        let alias = ALIASES[self.rng.random_range(0..ALIASES.len())];
        let rules = self.random_rules(3);
        let container = Container::start(&self.cluster[at], &name, alias, &text(&rules)).await?;
        let host = self.cluster.underlay()?.host(at);
        add_uplinks(host, &container.sandbox, self.started + 2)?;
        let modelled = Modelled {
            container,
            at,
            alias,
            rules: Some(rules),
        };
        self.containers.insert(name, modelled);
        Ok(())
    }

    fn random_rules(&mut self, most: usize) -> Vec<Rule> {
        let rng = &mut self.rng;
        let rules = (0..rng.random_range(0..=most)).map(|_| {
            let first = PORTS[rng.random_range(0..PORTS.len())];
            let ports = (
                [TCP, UDP][rng.random_range(0..2)],
                first,
                first + rng.random_range(0..2),
            );
            let source = SOURCES[rng.random_range(0..SOURCES.len())];
            (source, rng.random_bool(0.7).then_some(ports))
        });
        rules.collect()
    }

    /// Makes one change, and describes it.
    async fn change(&mut self, round: usize) -> anyhow::Result<String> {
        let names: Vec<String> = self.containers.keys().cloned().collect();
        let name = names.choose(&mut self.rng).context("no container")?;
        let at = self.containers[name].at;
        match (round + self.rng.random_range(0..2)) % 6 {
            0 | 3 => {
                let rules = self.random_rules(3);
                let is_valid = self.rng.random_bool(0.8);
                let label = text(&rules) + if is_valid { "" } else { ", any:0" };
                set_labels(&self.cluster[at], "app", name, &[("weft.allow", &label)]).await?;
                let modelled = self.containers.get_mut(name).context("no container")?;
                modelled.rules = is_valid.then_some(rules);
                Ok(format!("label {label:?} of {name}"))
            }
            1 => {
                if name != BACKEND {
                    weft(&self.cluster[at], &format!("endpoint rm app {name}")).await?;
                    self.containers.remove(name);
                }
                self.add_next((at + 1) % NODES).await?;
                Ok(format!("a container instead of {name}"))
            }
            2 => {
                self.cluster[at].kill().await?;
                self.until_connections_match("a daemon is away").await?;
                self.cluster[at].start()?;
                self.cluster[at].until_ready().await?;
                self.cluster.until_members(NODES).await?;
                self.cluster.until_leader().await?;
                Ok(format!("restart of node {at}"))
            }
            _ => {
                let passing = ["open", "audit"][self.rng.random_range(0..2)];
                self.set_options(passing).await?;
                self.until_as_modelled(passing).await?;
                // The control: without the policy, these datagrams arrive.
                let has_denied = self.denied_pairs().next().is_some();
                ensure!(self.take_leaks().await?.is_empty() != has_denied);
                self.of_network = self.random_rules(1);
                self.set_options("enforce").await?;
                self.send_denied()?;
                Ok(format!("enforce after {passing}"))
            }
        }
    }

    /// Returns the clients and servers without a permission for [`DENIED_PORT`].
    fn denied_pairs(&self) -> impl Iterator<Item = (&String, &String)> {
        let names = || self.containers.keys();
        let pairs = names().flat_map(move |client| names().map(move |server| (client, server)));
        pairs.filter(|&(client, server)| {
            client != server && !self.permits(&(client.clone(), server.clone(), UDP, DENIED_PORT))
        })
    }

    fn send_denied(&mut self) -> anyhow::Result<()> {
        let mut traffic = DeniedTraffic::default();
        for (name, server) in &self.containers {
            let pairs = self.denied_pairs().filter(|(_, to)| *to == name);
            let clients = pairs.map(|(client, _)| (client, &self.containers[client].container));
            traffic.add(name, &server.container, &Vec::from_iter(clients))?;
        }
        self.denied = traffic;
        Ok(())
    }

    /// Returns the pairs whose datagrams have arrived, without those that the last change has permitted.
    async fn take_leaks(&mut self) -> anyhow::Result<BTreeSet<(String, String)>> {
        let mut leaks = BTreeSet::from_iter(std::mem::take(&mut self.denied).end().await?);
        leaks.retain(|(client, server)| {
            !self.containers.contains_key(server)
                || !self.permits(&(client.clone(), server.clone(), UDP, DENIED_PORT))
        });
        Ok(leaks)
    }

    async fn set_options(&mut self, mode: &'static str) -> anyhow::Result<()> {
        self.mode = mode;
        let allow = text(&self.of_network);
        let update = format!("network update app -o weft.policy={mode} -o weft.allow={allow}");
        weft(&self.cluster[1], &update).await.map(drop)
    }

    fn flows(&self) -> Vec<Flow> {
        let mut flows = Vec::new();
        for client in self.containers.keys().map(String::as_str).chain(["host"]) {
            for server in self.containers.keys().filter(|server| *server != client) {
                for (protocol, port) in PORTS.iter().flat_map(|port| [(TCP, *port), (UDP, *port)]) {
                    flows.push((client.to_owned(), server.clone(), protocol, port));
                }
            }
        }
        flows
    }

    async fn until_as_modelled(&self, change: &str) -> anyhow::Result<()> {
        self.until_connections_match(change).await?;
        until(&format!("the listing after {change}"), async || {
            let listing = &weft(&self.cluster[1], "policy ls app").await?[0];
            ensure!(listing["mode"] == self.mode, "{listing}");
            let mut flows = self.flows();
            flows.retain(|flow| is_listed(listing, flow) != self.permits(flow));
            Ok(Observation::when(flows.is_empty(), || {
                format!("{flows:?} differ in {listing}")
            }))
        })
        .await
    }

    async fn until_connections_match(&self, change: &str) -> anyhow::Result<()> {
        let underlay = self.cluster.underlay()?;
        let mut listed = BTreeMap::from([("host", ListedAddress::all(&underlay.host(0).path())?)]);
        for (name, modelled) in &self.containers {
            let sandbox = modelled.container.sandbox.path();
            listed.insert(name.as_str(), ListedAddress::all(&sandbox)?);
        }
        let mut attempts = Vec::new();
        for flow in self.flows() {
            let (client, server, protocol, port) = &flow;
            let from = self.containers.get(client);
            let from = from.map_or(underlay.host(0), |client| &client.container.sandbox);
            let direct = self.containers[server].container.addresses.iter();
            let mut targets: Vec<_> = direct.map(|address| (*address, *port)).collect();
            if server == BACKEND && *port == PORTS[0] {
                targets.extend(self.service.iter().map(|address| (*address, SERVICE_PORT)));
            }
            let is_expected = self.mode != "enforce" || self.permits(&flow);
            for to in targets.into_iter().map(SocketAddr::from) {
                attempts.push((from, *protocol, to, is_expected, format!("{flow:?}")));
            }
            let assigned = &self.containers[server].container.addresses;
            for address in &listed[server.as_str()] {
                if assigned.contains(&address.ip) || (address.is_link_local() && *protocol == UDP) {
                    continue;
                }
                let Some(is_expected) = self.permits_other(&flow, address) else {
                    continue;
                };
                let mut on_link = listed[client.as_str()].clone();
                on_link.retain(|own| own.interface == address.interface);
                for to in address.destinations(*port, &on_link) {
                    attempts.push((from, *protocol, to, is_expected, format!("{flow:?}")));
                }
            }
        }
        // The client of a published port keeps its address, except on loopback.
        for (at, protocol) in (0..NODES).flat_map(|at| [(at, TCP), (at, UDP)]) {
            for address in [underlay.address((at + 1) % NODES), [127, 0, 0, 1].into()] {
                let to = SocketAddr::new(address, PUBLISHED_PORT);
                attempts.push((underlay.host(at), protocol, to, true, format!("host {at}")));
            }
        }
        until(&format!("the connections after {change}"), async || {
            let results = attempts
                .iter()
                .map(|(from, protocol, to, ..)| reaches_scoped(from, protocol, *to));
            let results = attempts.iter().zip(try_join_all(results).await?);
            let wrong = results.filter(|((.., is_expected, _), result)| result != is_expected);
            let wrong = wrong.map(|((_, protocol, to, _, flow), result)| {
                format!("{flow} at {to:?}/{protocol}: {result}")
            });
            let wrong: BTreeSet<String> = wrong.collect();
            Ok(Observation::when(wrong.is_empty(), || {
                format!("{wrong:#?}")
            }))
        })
        .await
    }
}

/// Connects a sandbox to the default bridge of Podman, and to a bridge of its own. The host routes between the own bridges.
/// Each interface has the name of its bridge.
fn add_uplinks(host: &Namespace, sandbox: &Namespace, number: usize) -> anyhow::Result<()> {
    let without_dad = "echo 0 >/proc/sys/net/ipv6/conf/default/accept_dad";
    sandbox.shell(without_dad)?;
    host.shell(without_dad)?;
    host.shell("cd /proc/sys/net; echo 1 >ipv4/ip_forward; echo 1 >ipv6/conf/all/forwarding")?;
    let own = format!("{OWN_BRIDGE}{number}");
    for (bridge, subnet) in [(DEFAULT_BRIDGE, 1), (own.as_str(), number)] {
        host.shell(&format!(
            "if ! ip link show {bridge}; then
                 ip link add {bridge} address 02:20:00:00:00:{subnet:02x} type bridge
                 ip address add 172.20.{subnet}.1/24 dev {bridge}
                 ip address add fd20:{subnet}::1/64 dev {bridge} nodad
                 ip link set {bridge} up
             fi
             ip link add port{subnet}-{number} type veth peer name {bridge} netns {}
             ip link set port{subnet}-{number} master {bridge} up",
            sandbox.path().display()
        ))?;
        sandbox.shell(&format!(
            "ip link set {bridge} up
             ip address add 172.20.{subnet}.{number}/24 dev {bridge}
             ip address add fd20:{subnet}::{number}/64 dev {bridge} nodad"
        ))?;
    }
    let routes = format!(
        "ip route add 172.20.0.0/16 via 172.20.{number}.1; ip route add fd20::/24 via fd20:{number}::1"
    );
    sandbox.shell(&routes).map(drop)
}

/// As [`reaches`], and also for TCP to a link-local address.
async fn reaches_scoped(from: &Namespace, protocol: &str, to: SocketAddr) -> anyhow::Result<bool> {
    if matches!(to, SocketAddr::V6(scoped) if scoped.scope_id() != 0) {
        return Ok(connect_in(&from.path(), None, to).await?.is_ok());
    }
    reaches(from, protocol, (to.ip(), to.port())).await
}

fn text(rules: &[Rule]) -> String {
    let items = rules.iter().map(|(source, ports)| match ports {
        None => source.to_string(),
        Some((protocol, first, last)) if first == last => format!("{source}:{first}/{protocol}"),
        Some((protocol, first, last)) => format!("{source}:{first}-{last}/{protocol}"),
    });
    items.collect::<Vec<_>>().join(",")
}

/// Reads the output of `weft policy ls`.
fn is_listed(listing: &Value, (client, server, protocol, port): &Flow) -> bool {
    let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
    let mut containers = list(&listing["containers"]);
    containers.retain(|container| container["name"] == *server);
    let own = containers.iter().flat_map(|found| list(&found["allow"]));
    own.chain(list(&listing["allow"])).any(|permission| {
        let source = permission["source"].as_str().unwrap_or_default();
        let name = if client == "host" { "n1" } else { client };
        let has_port = permission["ports"].as_str().is_none_or(|ports| {
            let (numbers, of) = ports.split_once('/').unwrap_or_default();
            let (first, last) = numbers.split_once('-').unwrap_or((numbers, numbers));
            of == *protocol && (first.parse().ok()..=last.parse().ok()).contains(&Some(*port))
        });
        has_port && (source == "any" || list(&listing["sources"][source]).contains(&name.into()))
    })
}
