//! Changes that other programs and administrators make, chosen without regard to the diagnosis. Many of them are harmless.

use std::{fs, net::IpAddr, path::PathBuf};

use anyhow::Context;
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use rand::{RngExt, rngs::StdRng};

use super::lab::{Lab, NODES};
use crate::diagnosis::shell;

const PORTS: [u16; 7] = [22, 53, 80, 4789, 8080, 9338, 9339];
const HOOKS: [&str; 5] = ["prerouting", "input", "forward", "output", "postrouting"];
const WRONG_MAC: &str = "02:11:22:33:44:55";
/// Names under `net`, in which `IF` stands for an interface, each with a value.
const SETTINGS: [(&str, &str); 16] = [
    ("ipv4/ip_forward", "0"),
    ("ipv4/ip_forward", "1"),
    ("ipv4/conf/all/rp_filter", "1"),
    ("ipv4/conf/all/arp_ignore", "2"),
    ("ipv4/conf/IF/arp_ignore", "8"),
    ("ipv4/conf/IF/proxy_arp", "1"),
    ("ipv4/ip_default_ttl", "1"),
    ("ipv4/icmp_echo_ignore_all", "1"),
    ("ipv4/ip_no_pmtu_disc", "1"),
    ("ipv4/ip_local_port_range", "1024 65000"),
    ("ipv4/tcp_timestamps", "0"),
    ("ipv4/tcp_syncookies", "2"),
    ("ipv6/conf/all/forwarding", "0"),
    ("ipv6/conf/all/disable_ipv6", "1"),
    ("ipv6/conf/IF/hop_limit", "1"),
    ("bridge/bridge-nf-call-iptables", "1"),
];

pub(super) struct Fault {
    pub(super) text: String,
    pub(super) node: usize,
    /// A report names its exact cause if it has one of these texts.
    pub(super) marks: Vec<String>,
    /// Whether commands do not reach the daemon of that node.
    pub(super) hides_daemon: bool,
    frozen: Option<Pid>,
}

/// A namespace in which a fault occurs.
struct Place {
    path: PathBuf,
    interface: String,
    own: IpAddr,
    /// The addresses with which it exchanges packets.
    peers: Vec<IpAddr>,
}

/// A script, and the marks of its fault.
type Change = (String, Vec<String>);

impl Drop for Fault {
    fn drop(&mut self) {
        if let Some(process) = self.frozen {
            // The daemon may have killed it.
            let _ = kill(process, Signal::SIGCONT);
        }
    }
}

/// Causes one fault. Changes that the kernel or the tool refuses are skipped.
pub(super) async fn inject(lab: &mut Lab, rng: &mut StdRng) -> anyhow::Result<Fault> {
    let node = rng.random_range(0..NODES);
    let kind = rng.random_range(0..20);
    let mut fault = Fault {
        text: String::new(),
        node,
        marks: Vec::new(),
        hides_daemon: false,
        frozen: None,
    };
    match kind {
        0..2 => signal_process(lab, rng, &mut fault).await?,
        2 => remove_file(lab, rng, &mut fault)?,
        _ => loop {
            let (title, place) = choose_place(lab, rng, node)?;
            let switch = lab.cluster.underlay()?.switch().path();
            let (title, path, (script, marks)) = match kind {
                3..5 => ("the switch", &switch, wire(rng, node)),
                5..7 => (title, &place.path, setting(rng, &place)),
                7..12 => (title, &place.path, link(rng, &place)),
                12..16 => (title, &place.path, nftables(rng, &place)),
                _ => (title, &place.path, iptables(rng, &place)),
            };
            if shell(path, &script).is_ok() {
                fault.text = format!("in {title} of n{}: {script}", node + 1);
                fault.marks = marks;
                break;
            }
        },
    }
    // Otherwise some faults would take effect half a minute later.
    for at in 0..=NODES {
        lab.host(at)?.ip(&["neighbour", "flush", "all"])?;
    }
    for container in &lab.containers {
        container.sandbox.ip(&["neighbour", "flush", "all"])?;
    }
    Ok(fault)
}

fn choose_place(lab: &Lab, rng: &mut StdRng, node: usize) -> anyhow::Result<(&'static str, Place)> {
    let containers = lab.containers.iter();
    let (own, others): (Vec<_>, Vec<_>) = containers.partition(|container| container.node == node);
    let container = pick(rng, &own);
    let address = pick(rng, &container.addresses()?);
    let mut peers = Vec::new();
    for other in others {
        peers.extend(other.addresses()?);
    }
    peers.extend(&lab.service);
    peers.retain(|peer| peer.is_ipv4() == address.is_ipv4());
    let mut place = Place {
        path: container.sandbox.path(),
        interface: "eth0".to_owned(),
        own: address,
        peers,
    };
    match rng.random_range(0..4) {
        0 => Ok((container.name, place)),
        1 => {
            place.path = lab.network(node);
            let links = shell(&place.path, "ip -brief link | grep -v '^lo' | cut -d@ -f1")?;
            let names = links.lines().filter_map(|line| line.split(' ').next());
            let mut names: Vec<&str> = names.collect();
            names.sort_unstable();
            place.interface = pick(rng, &names).to_owned();
            Ok(("the network", place))
        }
        _ => {
            let underlay = lab.cluster.underlay()?;
            let others = (0..=NODES).filter(|other| *other != node);
            let host = Place {
                path: underlay.host(node).path(),
                interface: "u0".to_owned(),
                own: underlay.address(node),
                peers: others.map(|other| underlay.address(other)).collect(),
            };
            Ok(("the host", host))
        }
    }
}

/// Returns the same conditions for nftables and for iptables.
fn conditions(rng: &mut StdRng, place: &Place) -> (String, String) {
    let ip = if place.own.is_ipv4() { "ip" } else { "ip6" };
    let peer = pick(rng, &place.peers);
    let protocol = pick(rng, &["tcp", "udp"]);
    let port = pick(rng, &PORTS);
    let state = pick(rng, &["new", "established", "invalid"]);
    let interface = &place.interface;
    let transport = [
        (String::new(), String::new()),
        (format!("meta l4proto {protocol}"), format!("-p {protocol}")),
        (
            format!("{protocol} dport {port}"),
            format!("-p {protocol} --dport {port}"),
        ),
        (
            format!("{protocol} dport != {port}"),
            format!("-p {protocol} ! --dport {port}"),
        ),
        (
            format!("{protocol} sport {port}"),
            format!("-p {protocol} --sport {port}"),
        ),
        (
            "udp sport 40000-65535".to_owned(),
            "-p udp --sport 40000:65535".to_owned(),
        ),
    ];
    let other = [
        (String::new(), String::new()),
        (String::new(), String::new()),
        (format!("{ip} saddr {peer}"), format!("-s {peer}")),
        (format!("{ip} daddr {peer}"), format!("-d {peer}")),
        (
            "meta length gt 1200".to_owned(),
            "-m length --length 1201:65535".to_owned(),
        ),
        (
            format!("ct state {state}"),
            format!("-m conntrack --ctstate {state}"),
        ),
        (format!("iifname {interface}"), format!("-i {interface}")),
        (format!("oifname {interface}"), format!("-o {interface}")),
    ];
    let transport = pick(rng, &transport);
    let other = pick(rng, &other);
    (
        format!("{} {}", other.0, transport.0),
        format!("{} {}", other.1, transport.1),
    )
}

fn nftables(rng: &mut StdRng, place: &Place) -> Change {
    let ip = if place.own.is_ipv4() { "ip" } else { "ip6" };
    let family = pick(
        rng,
        &[ip, ip, "inet", "inet", "inet", "bridge", "netdev", "arp"],
    );
    let mut hook = pick(rng, &HOOKS).to_owned();
    if family == "netdev" {
        let direction = pick(rng, &["ingress", "egress"]);
        hook = format!("{direction} device {}", place.interface);
    }
    let priority = pick(rng, &[-310, -150, -90, 0, 50, 400]);
    let (conditions, _) = conditions(rng, place);
    let nowhere = nowhere(place);
    let (kind, policy, action) = match rng.random_range(0..8) {
        0 => ("filter", "drop", "accept".to_owned()),
        1 => ("nat", "accept", format!("dnat {ip} to {nowhere}")),
        2 => ("nat", "accept", format!("snat {ip} to {nowhere}")),
        3 => ("filter", "accept", "reject".to_owned()),
        _ => ("filter", "accept", "drop".to_owned()),
    };
    let chain = format!("type {kind} hook {hook} priority {priority}; policy {policy};");
    let script = format!(
        "nft 'add table {family} extra; add chain {family} extra own {{ {chain} }}; add rule {family} extra own {conditions} {action}'"
    );
    (script, vec![format!("table {family} extra")])
}

fn iptables(rng: &mut StdRng, place: &Place) -> Change {
    let six = if place.own.is_ipv4() { "" } else { "6" };
    let program = format!("ip{six}tables-{}", pick(rng, &["nft", "legacy"]));
    let chain = pick(rng, &HOOKS).to_uppercase();
    let (_, conditions) = conditions(rng, place);
    let nowhere = nowhere(place);
    let (table, target) = match rng.random_range(0..8) {
        0 => ("nat", format!("DNAT --to-destination {nowhere}")),
        1 => ("nat", format!("SNAT --to-source {nowhere}")),
        2 => ("nat", "MASQUERADE".to_owned()),
        3 => ("filter", "REJECT".to_owned()),
        _ => (pick(rng, &["filter", "raw", "mangle"]), "DROP".to_owned()),
    };
    let script = format!("{program} -t {table} -A {chain} {conditions} -j {target}");
    (
        script,
        vec![format!("{program} (table {table}, chain {chain})")],
    )
}

fn setting(rng: &mut StdRng, place: &Place) -> Change {
    let (name, value) = pick(rng, &SETTINGS);
    let path = name.replace("IF", &place.interface);
    let last = name.rsplit('/').next().unwrap_or(name);
    let mut marks = vec![last.to_owned()];
    if last == "disable_ipv6" {
        marks.extend(texts(&["does not have", "no interface of this host has"]));
    }
    (format!("echo '{value}' >/proc/sys/net/{path}"), marks)
}

fn link(rng: &mut StdRng, place: &Place) -> Change {
    let Place { interface, own, .. } = place;
    let peer = pick(rng, &place.peers);
    let kind = pick(rng, &["blackhole", "unreachable", "prohibit"]);
    let mtu = pick(rng, &[1300, 1400, 9000]);
    let six = if own.is_ipv4() { "-4" } else { "-6" };
    let lost = &["does not have", "no interface of this host has", "has lost"][..];
    let set = format!("ip link set {interface}");
    let changes = [
        (format!("{set} down"), &["is down"][..]),
        (
            format!("{set} down; {set} up"),
            &["no route", lost[0], lost[1]],
        ),
        (format!("{set} address {WRONG_MAC}"), &["MAC address"]),
        (format!("{set} mtu {mtu}"), &["MTU"]),
        (format!("{set} arp off"), &["ARP"]),
        (format!("{set} nomaster"), &["is not as desired"]),
        (
            format!("{set} down; {set} name other; ip link set other up"),
            &["no route", lost[0], lost[1]],
        ),
        (
            format!("ip {six} address flush dev {interface} scope global"),
            lost,
        ),
        (
            format!("ip address add {} dev {interface}", nowhere(place)),
            &["source address"],
        ),
        (
            format!("ip {six} route flush dev {interface}"),
            &["no route", "instead of"],
        ),
        (format!("ip route add {kind} {peer}"), &["no route"]),
        (format!("ip route add {peer} dev lo"), &["through lo"]),
        (format!("ip {six} rule add to {peer} {kind}"), &["no route"]),
        (
            format!("ip neighbour replace {peer} lladdr {WRONG_MAC} nud permanent dev {interface}"),
            &["permanent neighbour entry"],
        ),
    ];
    let (script, marks) = pick(rng, &changes);
    (script, texts(marks))
}

fn wire(rng: &mut StdRng, node: usize) -> Change {
    let port = format!("p{node}");
    let side = pick(rng, &["iifname", "oifname"]);
    let number = pick(rng, &PORTS);
    // Weft cannot know whether a firewall outside of its hosts admits the clients of a published port.
    let between_nodes = format!("iifname != p{NODES}");
    let rule = |condition: &str| {
        format!(
            "nft 'add table bridge wire; add chain bridge wire through {{ type filter hook forward priority 0; }}; add rule bridge wire through {side} {port} {condition} drop'"
        )
    };
    let missing = &[
        "do not arrive at",
        "no answer to ARP",
        "host does not answer",
    ][..];
    let changes = [
        (
            format!("ip link set {port} down"),
            &["no carrier", missing[1], missing[2]][..],
        ),
        (format!("ip link set {port} nomaster"), missing),
        (format!("ip link set {port} mtu 1400"), &["large packets"]),
        (rule(""), missing),
        (
            rule(&format!("meta l4proto {}", pick(rng, &["tcp", "udp"]))),
            missing,
        ),
        (
            rule(&format!(
                "{between_nodes} meta l4proto {{ tcp, udp }} th dport {number}"
            )),
            missing,
        ),
        (rule("meta length gt 1400"), &["large packets"]),
        (
            rule("udp dport { 4789, 9339 } numgen inc mod 2 0"),
            &["are lost"],
        ),
    ];
    let (script, marks) = pick(rng, &changes);
    (script, texts(marks))
}

async fn signal_process(lab: &mut Lab, rng: &mut StdRng, fault: &mut Fault) -> anyhow::Result<()> {
    let node = &mut lab.cluster[fault.node];
    let daemon = node.pid().context("no daemon")?.to_string();
    let mut processes = vec![("the daemon".to_owned(), daemon.clone())];
    for task in fs::read_dir(format!("/proc/{daemon}/task"))? {
        let children = fs::read_to_string(task?.path().join("children")).unwrap_or_default();
        for child in children.split_whitespace() {
            let name = fs::read_to_string(format!("/proc/{child}/comm"))?;
            processes.push((name.trim().to_owned(), child.to_owned()));
        }
    }
    processes.sort();
    let (name, pid) = pick(rng, &processes);
    let signal = pick(rng, &[Signal::SIGSTOP, Signal::SIGSTOP, Signal::SIGKILL]);
    let process = Pid::from_raw(pid.parse()?);
    fault.hides_daemon = pid == daemon;
    if fault.hides_daemon && signal == Signal::SIGKILL {
        node.kill().await?;
        fault.marks = texts(&["no daemon listens"]);
    } else {
        kill(process, signal)?;
        fault.frozen = Some(process).filter(|_| signal == Signal::SIGSTOP);
        fault.marks = vec![name.clone()];
    }
    fault.text = format!("{signal} for {name} of {}", node.name());
    Ok(())
}

fn remove_file(lab: &Lab, rng: &mut StdRng, fault: &mut Fault) -> anyhow::Result<()> {
    let node = &lab.cluster[fault.node];
    let mut files = vec![lab.network(fault.node), node.namespaces()];
    for directory in [node.data_dir(), node.namespaces().with_file_name(".")] {
        for entry in fs::read_dir(directory)? {
            files.extend(Some(entry?.path()).filter(|path| !path.is_dir()));
        }
    }
    files.sort();
    let file = pick(rng, &files);
    let path = file.display();
    let script = format!("umount -l {path} {path}/1 || true; rm -r {path}");
    shell(&lab.host(fault.node)?.path(), &script)?;
    let name = file.file_name().context("no name")?.to_string_lossy();
    fault.hides_daemon = !node.client().socket().exists();
    fault.marks = vec![format!("{name} was removed")];
    fault.text = format!("{name} removed on {}", node.name());
    Ok(())
}

/// Returns an address in the family of a place that no host has.
fn nowhere(place: &Place) -> &'static str {
    if place.own.is_ipv4() {
        "198.18.0.9"
    } else {
        "198::9"
    }
}

fn pick<T: Clone>(rng: &mut StdRng, all: &[T]) -> T {
    all[rng.random_range(0..all.len())].clone()
}

fn texts(all: &[&str]) -> Vec<String> {
    all.iter().map(|text| (*text).to_owned()).collect()
}
