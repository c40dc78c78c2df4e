//! Arguments of `weft network`, `weft ipam` and `weft endpoint`.

use std::{net::IpAddr, path::PathBuf, time::Duration};

use anyhow::{anyhow, bail};
use clap::Subcommand;
use weft_api::http::pools::DefaultPool;
use weft_core::model::{Name, Prefix, driver_name};

use super::wait::{WaitArgs, span};

#[derive(Debug, Subcommand)]
pub(crate) enum NetworkCommand {
    /// Create a network; prints its id, subnets and VNIs
    #[command(after_help = "\
Examples:
  weft network create app
  weft network create app --subnet 10.7.0.0/16 --gateway 10.7.0.1
  weft network create app --subnet 10.7.0.0/16 --subnet fd00:7::/64
  weft network create app --subnet 10.7.0.0/16 --ip-range 10.7.8.0/21 --aux-address router=10.7.8.1
  weft network create app --ipv6
  weft network create app --encrypted
  weft network create app --internal
  weft network create app -o weft.policy=enforce     permit only the clients that weft.allow names
  weft network create app --hosts all --container-labels prometheus.
  weft network create lab --driver null
  weft network create app --driver wire -o color=blue
  weft network create app --ipam-driver pools --ipam-opt site=7")]
    Create {
        /// Name of the network, unique in the cluster
        name: Name,
        /// Network driver: overlay, null, or a plugin as `weft plugin ls` shows it
        #[arg(long, short, default_value = "overlay", value_parser = driver_name::parse)]
        driver: Name,
        /// Subnet (repeatable) [default: one from the cluster's pool]
        #[arg(long = "subnet", value_name = "PREFIX", value_parser = prefix)]
        subnets: Vec<Prefix>,
        /// Gateway of the subnet that contains this address [default: the first address]
        #[arg(long = "gateway", value_name = "IP", requires = "subnets")]
        gateways: Vec<IpAddr>,
        /// Assign addresses automatically only from this part of the subnet; explicit addresses may be outside
        #[arg(long = "ip-range", value_name = "PREFIX", value_parser = prefix, requires = "subnets")]
        ranges: Vec<Prefix>,
        /// Reserve an address that an external device uses (repeatable)
        #[arg(long = "aux-address", value_name = "[NAME=]IP", value_parser = auxiliary, requires = "subnets")]
        reserved: Vec<(String, IpAddr)>,
        /// Also allocate an IPv6 subnet [default: a /64 from the cluster's own prefix, unless --subnet names one]
        #[arg(long)]
        ipv6: bool,
        /// Encrypt the traffic between hosts with WireGuard [default: on after `weft init --encrypted`, or while two members
        /// have no direct path, as behind NAT]
        #[arg(long)]
        encrypted: bool,
        /// Give containers no route to other networks
        #[arg(long)]
        internal: bool,
        /// Let hosts join the network: all, or those with this node label
        #[arg(long, value_name = "all|KEY=VALUE")]
        hosts: Option<String>,
        /// Replicate the labels of containers with this prefix, for Prometheus and Traefik (repeatable)
        #[arg(long = "container-labels", value_name = "PREFIX")]
        label_prefixes: Vec<String>,
        /// Option of the network or its driver, such as mtu=1400 or weft.policy=audit (repeatable)
        #[arg(long = "option", visible_alias = "opt", short, value_name = "NAME=VALUE", value_parser = pair)]
        options: Vec<(String, String)>,
        /// Plugin that allocates subnets and addresses; null: no addresses [default: the leader allocates them]
        #[arg(long, value_name = "NAME", value_parser = driver_name::parse)]
        ipam_driver: Option<Name>,
        /// Option for the IPAM driver (repeatable)
        #[arg(long = "ipam-opt", value_name = "NAME=VALUE", value_parser = pair, requires = "ipam_driver")]
        ipam_options: Vec<(String, String)>,
    },
    /// List all networks with their state on this node
    #[command(
        visible_alias = "list",
        after_help = "\
Reads the state of this node, which needs no leader but may be outdated, especially during a partition. --confirmed reads through \
the leader.

SETUP is ready, pending (`weft network inspect` shows the reason) or removing. SYNC is synced, syncing (the node is fetching \
the entries) or degraded (no member answers, and the node retries).

Examples:
  weft network ls
  weft network ls --confirmed     exits 6 if there is no leader"
    )]
    Ls {
        /// Linearizable read through the leader
        #[arg(long)]
        confirmed: bool,
        /// Print only the ids
        #[arg(long, short)]
        quiet: bool,
    },
    /// Show a network, its endpoints and its state on this node
    #[command(after_help = "\
Examples:
  weft network inspect app
  weft network inspect app --wait --timeout 30s     for scripts: exits 6 unless it is ready and synced by then")]
    Inspect {
        /// Names or ids of the networks
        #[arg(required = true, value_name = "NETWORK")]
        networks: Vec<String>,
        /// Wait until the network is set up and synced on this node; exit 6 on a timeout
        #[arg(long)]
        wait: bool,
        /// Maximum waiting time, such as 500ms or 30s; at most 10m
        #[arg(long, value_name = "TIME", default_value = "10s", value_parser = span, requires = "wait")]
        timeout: Duration,
    },
    /// Wait until all changes that this node has written in a network are replicated to its live members
    #[command(after_help = "\
On a timeout it exits 6 and names the members that have not confirmed all changes.

Examples:
  weft network applied app
  weft network applied app --timeout 500ms")]
    Applied {
        /// Name or id of the network
        network: String,
        /// Maximum waiting time, such as 500ms or 30s; at most 10m
        #[arg(long, value_name = "TIME", default_value = "10s", value_parser = span)]
        timeout: Duration,
        /// Exit 6 unless at least N other nodes confirm the changes
        #[arg(long, value_name = "N", default_value_t = 0)]
        min_nodes: usize,
    },
    /// Change options of a network, also while containers run
    #[command(after_help = "\
Waits until all live nodes have applied the change; otherwise it exits 6 and names them. A node that is down applies it when it \
returns. In virtual machines, set the MTU by hand.

Examples:
  weft network update app --option mtu=1400
  weft network update app -o weft.policy=audit    set the mode of the policy: open, audit or enforce
  weft network update app --remove-option mtu     follow the MTU of the hosts again
  weft network update app                         only check that all nodes have applied the options")]
    Update {
        /// Name or id of the network
        network: String,
        /// Set an option of the network or its driver (repeatable)
        #[arg(long = "option", visible_alias = "opt", short, value_name = "NAME=VALUE", value_parser = pair)]
        options: Vec<(String, String)>,
        /// Remove an option, so that its default applies (repeatable)
        #[arg(long = "remove-option", value_name = "NAME")]
        remove_options: Vec<String>,
    },
    /// Turn on the encryption of a network, also while containers run. This cannot be undone
    #[command(after_help = "\
All members must be up. Open UDP port 9339 between the hosts first. The command succeeds when every member has confirmed \
the change.

Examples:
  weft network encrypt app")]
    Encrypt {
        /// Name or id of the network
        network: String,
    },
    /// Remove a network and its services; only hosts may have endpoints in it
    #[command(aliases = ["remove", "delete"])]
    #[command(after_help = "\
Examples:
  weft network rm app")]
    Rm {
        /// Names or ids of the networks
        #[arg(required = true, value_name = "NETWORK")]
        networks: Vec<String>,
    },
    /// Remove all networks that have no endpoints on any node, no services and no table entries
    #[command(after_help = "\
A stopped container has no endpoint, so its network is removed, too. The command exits 6 without a change if there is no \
leader, a member is down or a network is not synced, because endpoints may then be invisible.

Examples:
  weft network prune --dry-run
  weft network prune")]
    Prune {
        /// Only show the networks
        #[arg(long)]
        dry_run: bool,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum IpamCommand {
    /// Show for each subnet how many addresses exist, are leased to nodes and are in use
    #[command(after_help = "\
The number in use is this node's current view. From 80 % it is shown in yellow, and the leader logs a warning.

Examples:
  weft ipam status
  weft ipam status --json
  weft ipam status --confirmed     linearizable read; exits 6 if there is no leader")]
    Status {
        /// Linearizable read of the leases through the leader
        #[arg(long)]
        confirmed: bool,
    },
    /// Show or replace the default address pools of the cluster
    #[command(after_help = "\
Networks without --subnet get a subnet from these pools. Built in are 31 local subnets (172.17.0.0/16 to 172.31.0.0/16, and \
192.168.0.0/16 in /20s) for networks whose driver carries no data between nodes, 65,536 global ones (10.0.0.0/8 in /24s), and for \
IPv6 the /64s of a /48 that is unique to the cluster. --set replaces all configured pools; a space and family without a pool uses \
the built-in ones. Existing networks keep their subnets.

Examples:
  weft ipam pools
  weft ipam pools --set base=10.10.0.0/16,size=24
  weft ipam pools --set base=10.10.0.0/16,size=24 --set base=10.20.0.0/16,size=26 --set base=fd00:1::/48,size=64
  weft ipam pools --set base=172.16.0.0/12,size=20,space=local
  weft ipam pools --reset")]
    Pools {
        /// Pool and the prefix length of its subnets (repeatable)
        #[arg(long = "set", value_name = "base=PREFIX,size=LENGTH[,space=local]")]
        set: Vec<DefaultPool>,
        /// Restore the built-in pools
        #[arg(long, conflicts_with = "set")]
        reset: bool,
        /// Linearizable read of the pools through the leader
        #[arg(long, conflicts_with_all = ["set", "reset"])]
        confirmed: bool,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum EndpointCommand {
    /// Create an endpoint on this node: allocates an IP and a MAC address, but does not attach it yet
    #[command(after_help = "\
Examples:
  weft endpoint create app web
  weft endpoint create app web --address 10.0.0.7 --join
  weft endpoint create both web --address 10.0.0.7 --address fd00::7
  weft endpoint create app web --join --netns /run/netns/web")]
    Create {
        /// Name or id of the network
        network: String,
        /// Name of the endpoint
        name: Name,
        /// IP address; repeat it for a network with IPv4 and IPv6 [default: a free address of each]
        #[arg(long, visible_aliases = ["ip", "ip6"], value_name = "IP")]
        address: Vec<IpAddr>,
        /// Join the network immediately; if that fails, the endpoint is removed again
        #[arg(long)]
        join: bool,
        #[command(flatten)]
        sandbox: SandboxArgs,
    },
    /// Join an endpoint of this node to its network, and announce it to all nodes
    #[command(after_help = "\
--netns moves the interface into that network namespace and sets its address and routes there. The endpoint stays in the \
network until it leaves.

Examples:
  ip netns add web && weft endpoint join app web --netns /run/netns/web
  weft endpoint join app web --netns /proc/4711/ns/net --interface app0
  weft endpoint join app vm1 --tap tap-vm1")]
    Join {
        #[command(flatten)]
        at: EndpointName,
        #[command(flatten)]
        sandbox: SandboxArgs,
    },
    /// Remove an endpoint of this node from its network; it keeps its address
    #[command(after_help = "\
With --wait the driver keeps the endpoint connected until all nodes have applied the change, so no packets are lost.

Examples:
  weft endpoint leave app web
  weft endpoint leave app web --wait --timeout 30s")]
    Leave {
        #[command(flatten)]
        at: EndpointName,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Stop new connections of services to a container of this node; open ones continue
    #[command(
        override_usage = "weft endpoint drain [OPTIONS] [NETWORK] <ENDPOINT>",
        after_help = "\
If no endpoint has the name, the command drains the backends that the service of that name has on this node. Without a \
network, it applies to all networks. An endpoint stays drained until it leaves its network or you use --undo.

Examples:
  weft endpoint drain web-1 --wait && docker rm -f web-1
  weft endpoint drain app web-1 --undo"
    )]
    Drain {
        /// Optionally the network, then the name or id of the endpoint, or the name of a service
        #[arg(required = true, num_args = 1..=2, value_name = "NAME")]
        names: Vec<String>,
        /// Wait until all live members have the change and the endpoint has no open TCP connections; exit 6 on a timeout. Fails
        /// if the connections cannot be counted, as for a virtual machine that is not a backend
        #[arg(long)]
        wait: bool,
        /// Maximum waiting time, such as 500ms or 30s; at most 10m
        #[arg(long, value_name = "TIME", default_value = "60s", value_parser = span, requires = "wait")]
        timeout: Duration,
        /// Send new connections to the endpoint again
        #[arg(long, conflicts_with = "wait")]
        undo: bool,
    },
    /// Replace the labels of an endpoint of this node, for services and the policy
    #[command(after_help = "\
For endpoints of CNI, virtual machines and namespaces. Docker and Podman report the labels of their containers, which replace these.

Examples:
  weft endpoint label app db weft.allow=web:5432,backup")]
    Label {
        #[command(flatten)]
        at: EndpointName,
        /// The complete new set of labels
        #[arg(required = true, value_name = "KEY=VALUE", value_parser = pair)]
        labels: Vec<(String, String)>,
    },
    /// Restore the state, the MAC address, the addresses and the routes of the interface in a container of this node
    #[command(after_help = "\
`weft doctor` prints this command if another program has changed the interface.

Examples:
  weft endpoint repair app web")]
    Repair(EndpointName),
    /// Show an endpoint, its kernel state, its table entries, and the members that may not have these entries yet
    #[command(after_help = "\
Examples:
  weft endpoint inspect app web
  weft --json endpoint inspect app web")]
    Inspect(EndpointNames),
    /// Remove an endpoint of this node; it leaves its network first
    #[command(aliases = ["remove", "delete"])]
    #[command(after_help = "\
Examples:
  weft endpoint rm app web")]
    Rm(EndpointNames),
    /// List the endpoints of one network, or of all, on all nodes
    #[command(visible_alias = "list")]
    #[command(after_help = "\
Examples:
  weft endpoint ls
  weft endpoint ls app --quiet")]
    Ls {
        /// Name or id of the network
        network: Option<String>,
        /// Print only the ids
        #[arg(long, short)]
        quiet: bool,
    },
}

/// Options for the interface of an endpoint.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct SandboxArgs {
    /// Network namespace to move the interface to: a path, or a name of `ip netns` [default: the interface stays in the host namespace for the caller to move]
    #[arg(long, value_name = "PATH")]
    pub(crate) netns: Option<PathBuf>,
    /// Name of the interface in the namespace [default: the first free of eth0, eth1 …]
    #[arg(long, value_name = "NAME", requires = "netns")]
    pub(crate) interface: Option<String>,
    /// Connect this TAP device, for a virtual machine; it is created unless it exists
    #[arg(long, value_name = "NAME", conflicts_with_all = ["netns", "interface"])]
    pub(crate) tap: Option<String>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct EndpointName {
    /// Name or id of the network
    pub(crate) network: String,
    /// Name or id of the endpoint
    pub(crate) endpoint: String,
}

#[derive(Debug, clap::Args)]
pub(crate) struct EndpointNames {
    /// Name or id of the network
    pub(crate) network: String,
    /// Names or ids of the endpoints
    #[arg(required = true, value_name = "ENDPOINT")]
    pub(crate) endpoints: Vec<String>,
}

fn prefix(text: &str) -> anyhow::Result<Prefix> {
    text.parse().map(Prefix).map_err(|error| {
        anyhow!("{error}: expected an address and a prefix length, for example 10.7.0.0/16")
    })
}

/// An address without a name is its own name.
fn auxiliary(text: &str) -> anyhow::Result<(String, IpAddr)> {
    let (name, address) = text.rsplit_once('=').unwrap_or((text, text));
    let parsed = address.parse().map(|address| (name.to_owned(), address));
    parsed.map_err(|error| anyhow!("{error}: expected an address, for example router=10.7.0.9"))
}

pub(super) fn pair(text: &str) -> anyhow::Result<(String, String)> {
    match text.split_once('=') {
        Some((name, value)) if !name.is_empty() => Ok((name.to_owned(), value.to_owned())),
        None if text == "json" => bail!("expected NAME=VALUE; to print JSON: --json"),
        // As in `docker network create --opt encrypted`.
        None if !text.is_empty() => Ok((text.to_owned(), String::new())),
        Some(_) | None => bail!("expected NAME=VALUE"),
    }
}
