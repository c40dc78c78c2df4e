//! Sites on a small Internet, with Linux routers that translate IPv4 addresses or filter IPv6.
//!
//! ```text
//! hosts ── router ── further router ── provider ── bridge ── provider ── … ── hosts
//! ```
//!
//! Each site has a provider, so two hops lie between the routers of two sites. Providers drop packets to private addresses silently.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    path::{Path, PathBuf},
    sync::atomic::{AtomicU8, Ordering},
};

use anyhow::{Context, ensure};

use super::{Namespace, inside};

/// Number of public addresses of a site. The provider has the second one, and the site begins with the third.
const BLOCK: u8 = 16;
/// With `br_netfilter`, a bridge would pass on reassembled packets instead of their fragments, which a switch never does.
const AS_SWITCH: &str =
    "sysctl -eqw net.bridge.bridge-nf-call-iptables=0 net.bridge.bridge-nf-call-ip6tables=0";
const FORWARD: &str = "sysctl -qw net.ipv4.ip_forward=1";
const FORWARD_V6: &str = "sysctl -qw net.ipv6.conf.all.forwarding=1";
const FIREWALL_V6: &str = "nft 'table ip6 router {
    chain passing { type filter hook forward priority 0; iifname u0 ct state new,invalid drop; }
}'";
/// Makes the IPv6 addresses of new interfaces usable at once.
const NO_DAD: &str = "sysctl -qw net.ipv6.conf.default.accept_dad=0";

/// How the hosts of a site are connected to the Internet.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Site {
    /// One host with a public address.
    Public,
    /// One host with a private address, to which a router translates all ports of a public one.
    Cloud,
    /// Two such hosts in one subnet. They also reach each other's public address.
    CloudPair,
    /// One host with two public addresses. Its routes select the first, and other sites join at the second.
    Floating,
    /// Two hosts with public addresses. Their nodes advertise a private network on the interface `u1`.
    ServerPair,
    /// One host with only an IPv6 address.
    PublicV6,
    /// Hosts with only IPv6 addresses, behind a stateful firewall.
    HomeV6 {
        /// The number of hosts.
        hosts: u8,
    },
    /// Hosts behind routers that forward no port.
    Home {
        /// The routers, beginning with the one that has the public address.
        routers: Vec<NatRouter>,
        /// The number of hosts.
        hosts: u8,
        /// The third byte of their addresses.
        subnet: u8,
    },
}

/// A router with NAT.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NatRouter {
    /// Whether it chooses a random port for each flow. Otherwise it keeps the port if that is free.
    pub has_random_ports: bool,
    /// Whether it drops new flows to itself. Otherwise such a flow occupies its port, which hinders hole punching.
    pub has_firewall: bool,
}

impl Site {
    /// One host behind one router that keeps ports.
    pub fn keeping_ports(subnet: u8) -> Self {
        Self::single(subnet, false)
    }

    /// One host behind one router that chooses random ports. Its pairs with other homes need a relay.
    pub fn with_random_ports(subnet: u8) -> Self {
        Self::single(subnet, true)
    }

    /// Returns whether the site has IPv6 instead of IPv4.
    pub fn is_v6(&self) -> bool {
        matches!(self, Self::PublicV6 | Self::HomeV6 { .. })
    }

    fn single(subnet: u8, has_random_ports: bool) -> Self {
        Self::Home {
            routers: vec![NatRouter {
                has_random_ports,
                has_firewall: true,
            }],
            hosts: 1,
            subnet,
        }
    }
}

impl NatRouter {
    /// Makes a namespace such a router. Its interface `u0` leads outside.
    pub fn configure(self, router: &Namespace) -> anyhow::Result<()> {
        let flags = if self.has_random_ports { "random" } else { "" };
        let verdict = if self.has_firewall { "drop" } else { "accept" };
        router.shell(&format!(
            "{FORWARD}
            nft 'table ip router {{
                chain source {{ type nat hook postrouting priority 100; oifname u0 masquerade {flags}; }}
                chain own {{ type filter hook input priority 0; iifname u0 ct state new {verdict}; }}
            }}'"
        ))?;
        Ok(())
    }
}

/// The routers of a site. Each has the interface `u0` towards the Internet, and the bridge `lan` towards the hosts.
#[derive(Debug)]
pub struct SiteNetwork {
    site: Site,
    number: u8,
    provider: Namespace,
    /// Each router with its inner subnet at the start, beginning with the outer router.
    routers: Vec<(Namespace, Lan)>,
    hosts: Vec<PathBuf>,
    address_changes: AtomicU8,
}

/// A host or a router, with its address.
type Machine = (Namespace, IpAddr);

impl SiteNetwork {
    /// Builds a site behind its provider, and returns it with its hosts. `providers` has the address of each site's provider.
    pub(super) fn create(
        site: &Site,
        number: u8,
        provider: Namespace,
        providers: &[IpAddr],
    ) -> anyhow::Result<(Self, Vec<Machine>)> {
        ensure!(
            providers.len() <= 256 / usize::from(BLOCK),
            "too many sites"
        );
        let mut network = Self {
            site: site.clone(),
            number,
            provider,
            routers: Vec::new(),
            hosts: Vec::new(),
            address_changes: AtomicU8::new(0),
        };
        network.configure_provider(providers)?;
        let hosts = match site {
            Site::Public | Site::PublicV6 => network.add_hosts(1)?,
            Site::Cloud => network.add_cloud(1)?,
            Site::CloudPair => network.add_cloud(2)?,
            Site::Floating => network.add_floating()?,
            Site::ServerPair => network.add_server_pair()?,
            Site::Home {
                routers,
                hosts,
                subnet,
            } => {
                network.add_nat_routers(routers, *subnet)?;
                network.add_hosts(*hosts)?
            }
            Site::HomeV6 { hosts } => {
                network.add_firewall()?;
                network.add_hosts(*hosts)?
            }
        };
        network.hosts = hosts.iter().map(|(host, _)| host.path()).collect();
        Ok((network, hosts))
    }

    /// Returns the address at which other sites call the first host.
    pub fn public_address(&self) -> IpAddr {
        self.public_address_of(1)
    }

    /// Returns the address at which other sites call a host. The first one has the place 1.
    pub(super) fn public_address_of(&self, place: u8) -> IpAddr {
        let changes = self.address_changes.load(Ordering::Relaxed);
        match self.site {
            Site::Public | Site::PublicV6 | Site::Cloud | Site::CloudPair | Site::ServerPair => {
                self.uplink().address(place)
            }
            Site::Floating => self.uplink().address(2),
            Site::Home { .. } => self.uplink().address(1 + changes),
            Site::HomeV6 { .. } => self.delegated_prefix(changes).address(place),
        }
    }

    /// Returns whether its nodes need the setting `advertise`.
    pub(super) fn advertises_private_network(&self) -> bool {
        self.site == Site::ServerPair
    }

    /// Returns the provider's router.
    pub fn provider(&self) -> &Namespace {
        &self.provider
    }

    /// Gives a home another public address or IPv6 prefix. As with SLAAC, the hosts keep their former IPv6 addresses as deprecated.
    pub fn change_address(&self) -> anyhow::Result<()> {
        let changes = self.address_changes.fetch_add(1, Ordering::Relaxed) + 1;
        if self.site.is_v6() {
            return self.change_prefix(
                self.delegated_prefix(changes - 1),
                self.delegated_prefix(changes),
            );
        }
        ensure!(2 + changes < BLOCK - 1, "the site has no further address");
        self.outer_router()?.shell(&format!(
            "ip -4 address flush dev u0
            ip address add {}/28 dev u0
            ip route add default via {}",
            self.public_address(),
            self.uplink().gateway
        ))?;
        Ok(())
    }

    /// Gives a public host, or a home with one router, IPv6 beside IPv4. Returns the new address of its first host.
    pub fn add_ipv6(&self) -> anyhow::Result<IpAddr> {
        ensure!(self.routers.len() <= 1, "the site has several routers");
        let uplink = Lan::v6(self.number, 0);
        let mut script = format!(
            "ip address add {}/64 dev u0 nodad; ip address add fe80::1:{}/64 dev u0 nodad",
            provider_v6(self.number),
            self.number
        );
        for other in (0..=u8::MAX / BLOCK).filter(|other| *other != self.number) {
            let prefix = Lan::v6(other, 0).gateway;
            script += &format!("\nip route add {prefix}/48 via {}", provider_v6(other));
        }
        self.provider.shell(&script)?;
        uplink.add_gateway_v6(&self.provider)?;
        let mut lan = uplink;
        if let Some((router, _)) = self.routers.first() {
            uplink.add_machine_v6(&router.path(), 1)?;
            lan = self.delegated_prefix(0);
            lan.add_gateway_v6(router)?;
            router.shell(FIREWALL_V6)?;
            self.route_prefix("add", lan)?;
        }
        for (place, host) in (1..).zip(&self.hosts) {
            lan.add_machine_v6(host, place)?;
        }
        Ok(lan.address(1))
    }

    /// Makes the NAT routers of a home forward the gossip and WireGuard ports to its first host.
    pub fn forward_ports(&self) -> anyhow::Result<()> {
        for (router, lan) in &self.routers {
            router.shell(&format!(
                "nft 'table ip router {{ chain target {{
                    type nat hook prerouting priority -100; iifname u0 meta l4proto {{ tcp, udp }} th dport 9338-9339 dnat to {}
                }}; }}'",
                lan.address(1)
            ))?;
        }
        Ok(())
    }

    /// Removes the mappings of all routers, as their restart does.
    pub fn flush_mappings(&self) -> anyhow::Result<()> {
        for (router, _) in &self.routers {
            router.shell("conntrack --flush")?;
        }
        Ok(())
    }

    /// Sets the MTU of the link between the outer router and the provider.
    pub fn set_uplink_mtu(&self, mtu: u16) -> anyhow::Result<()> {
        let set = |name| format!("ip link set {name} mtu {mtu}");
        self.outer_router()?.shell(&set("u0"))?;
        self.provider.shell(&set("p1"))?;
        self.provider.shell(&set("lan")).map(drop)
    }

    /// Makes the provider silently drop the packets that match an expression of nftables. An empty one matches all.
    pub fn block(&self, packets: &str) -> anyhow::Result<()> {
        self.provider.shell(&format!(
            "nft 'table inet blocked {{ chain passing {{ type filter hook forward priority 0; {packets} drop; }}; }}'"
        ))?;
        Ok(())
    }

    /// Ends [`Self::block`].
    pub fn unblock(&self) -> anyhow::Result<()> {
        self.provider
            .shell("nft delete table inet blocked")
            .map(drop)
    }

    fn outer_router(&self) -> anyhow::Result<&Namespace> {
        let (router, _) = self.routers.first().context("the site has no router")?;
        Ok(router)
    }

    /// Returns the subnet on the inner side of the provider.
    fn uplink(&self) -> Lan {
        if self.site.is_v6() {
            return Lan::v6(self.number, 0);
        }
        Lan {
            gateway: public_address(self.number * BLOCK + 1).into(),
            length: 28,
        }
    }

    fn delegated_prefix(&self, changes: u8) -> Lan {
        Lan::v6(self.number, 1 + changes)
    }

    fn configure_provider(&self, providers: &[IpAddr]) -> anyhow::Result<()> {
        let mut script = if self.site.is_v6() {
            // Neighbour discovery for a forwarded packet needs a link-local address, and the automatic one is still tentative.
            format!(
                "{FORWARD_V6}; {NO_DAD}; ip -6 route add blackhole default
                ip address add fe80::1:{}/64 dev u0 nodad",
                self.number
            )
        } else {
            format!("{FORWARD}; ip route add blackhole default")
        };
        for (other, address) in (0..)
            .zip(providers)
            .filter(|(other, _)| *other != self.number)
        {
            let prefix = if self.site.is_v6() {
                format!("{}/48", Lan::v6(other, 0).gateway)
            } else {
                format!("{}/28", public_address(other * BLOCK))
            };
            script += &format!("\nip route add {prefix} via {address}");
        }
        self.provider.shell(&script)?;
        self.uplink().create(&self.provider)
    }

    /// Creates a machine behind the innermost router.
    fn add_machine(&self, place: u8) -> anyhow::Result<Machine> {
        match self.routers.last() {
            Some((router, lan)) => lan.connect(router, place),
            None => self.uplink().connect(&self.provider, place),
        }
    }

    fn add_hosts(&self, count: u8) -> anyhow::Result<Vec<Machine>> {
        (1..=count).map(|place| self.add_machine(place)).collect()
    }

    fn add_router(&mut self, lan: Lan) -> anyhow::Result<&Namespace> {
        let (router, _) = self.add_machine(1)?;
        lan.create(&router)?;
        let level = self.routers.len();
        self.routers.push((router, lan));
        Ok(&self.routers[level].0)
    }

    fn add_nat_routers(&mut self, kinds: &[NatRouter], subnet: u8) -> anyhow::Result<()> {
        for (level, kind) in (1_u8..).zip(kinds) {
            let gateway = if usize::from(level) == kinds.len() {
                [192, 168, subnet, 1]
            } else {
                [100, 64, level, 1]
            };
            kind.configure(self.add_router(Lan::private(gateway))?)?;
        }
        Ok(())
    }

    fn add_cloud(&mut self, count: u8) -> anyhow::Result<Vec<Machine>> {
        let uplink = self.uplink();
        let lan = Lan::private([172, 31, self.number, 1]);
        let router = self.add_router(lan)?;
        router.shell(FORWARD)?;
        // Packets between private addresses only pass the bridge, and must keep their source.
        router.shell("sysctl -eqw net.bridge.bridge-nf-call-iptables=0")?;
        for place in 1..=count {
            let public = uplink.address(place);
            let private = lan.address(place);
            router.shell(&format!(
                "ip address replace {public}/28 dev u0
                nft 'table ip router {{
                    chain source {{ type nat hook postrouting priority 100; ip saddr {private} snat to {public}; }}
                    chain target {{ type nat hook prerouting priority -100; ip daddr {public} dnat to {private}; }}
                }}'"
            ))?;
        }
        self.add_hosts(count)
    }

    fn add_floating(&self) -> anyhow::Result<Vec<Machine>> {
        let (host, address) = self.add_machine(1)?;
        let floating = self.public_address();
        host.shell(&format!("ip address add {floating}/32 dev u0"))?;
        Ok(vec![(host, address)])
    }

    fn add_server_pair(&self) -> anyhow::Result<Vec<Machine>> {
        let (first, _) = self.add_machine(1)?;
        let (second, _) = self.add_machine(2)?;
        first.shell(&format!(
            "ip link add u1 type veth peer name u1 netns {}",
            second.path().display()
        ))?;
        let lan = Lan::private([172, 30, self.number, 1]);
        let hosts = vec![(first, lan.address(1)), (second, lan.address(2))];
        for (host, address) in &hosts {
            host.shell(&format!(
                "ip address add {address}/24 dev u1; ip link set u1 up"
            ))?;
        }
        Ok(hosts)
    }

    fn add_firewall(&mut self) -> anyhow::Result<()> {
        let lan = self.delegated_prefix(0);
        self.add_router(lan)?
            .shell(&format!("{FORWARD_V6}; {FIREWALL_V6}"))?;
        self.route_prefix("add", lan)
    }

    /// Adds or deletes the provider's route to a delegated prefix.
    fn route_prefix(&self, verb: &str, lan: Lan) -> anyhow::Result<()> {
        let router = Lan::v6(self.number, 0).address(1);
        let route = format!("ip route {verb} {}/64 via {router}", lan.gateway);
        self.provider.shell(&route).map(drop)
    }

    fn change_prefix(&self, old: Lan, new: Lan) -> anyhow::Result<()> {
        self.route_prefix("delete", old)?;
        self.route_prefix("add", new)?;
        self.outer_router()?.shell(&format!(
            "ip address add {}/64 dev lan; ip address delete {}/64 dev lan",
            new.gateway, old.gateway
        ))?;
        for (place, host) in (1..).zip(&self.hosts) {
            let script = format!(
                "ip address add {}/64 dev u0
                ip route replace default via {}
                ip address change {}/64 dev u0 preferred_lft 0 valid_lft 7200",
                new.address(place),
                new.gateway,
                old.address(place)
            );
            inside(host, &["sh", "-ec", &script])?;
        }
        Ok(())
    }
}

/// The subnet on the inner side of a router.
#[derive(Clone, Copy, Debug)]
struct Lan {
    gateway: IpAddr,
    length: u8,
}

impl Lan {
    fn private(gateway: [u8; 4]) -> Self {
        Self {
            gateway: gateway.into(),
            length: 24,
        }
    }

    fn v6(site: u8, subnet: u8) -> Self {
        let site = u16::from(site) + 1;
        Self {
            gateway: Ipv6Addr::new(0x2001, 0xdb8, site, subnet.into(), 0, 0, 0, 1).into(),
            length: 64,
        }
    }

    fn create(&self, router: &Namespace) -> anyhow::Result<()> {
        let Self { gateway, length } = self;
        router.shell(&format!(
            "{AS_SWITCH}; ip link add lan type bridge; ip address add {gateway}/{length} dev lan; ip link set lan up"
        ))?;
        Ok(())
    }

    /// Adds this IPv6 subnet to the bridge of a router that has IPv4.
    fn add_gateway_v6(&self, router: &Namespace) -> anyhow::Result<()> {
        let gateway = self.gateway;
        router.shell(&format!(
            "{FORWARD_V6}; ip address add {gateway}/64 dev lan nodad; ip address add fe80::2/64 dev lan nodad"
        ))?;
        Ok(())
    }

    /// Adds an address of this IPv6 subnet to a machine that has IPv4.
    fn add_machine_v6(&self, machine: &Path, place: u8) -> anyhow::Result<()> {
        let script = format!(
            "ip address add {}/64 dev u0 nodad; ip address add fe80::3:{place}/64 dev u0 nodad
            ip route add default via {}",
            self.address(place),
            self.gateway
        );
        inside(machine, &["sh", "-ec", &script]).map(drop)
    }

    fn address(&self, place: u8) -> IpAddr {
        match self.gateway {
            IpAddr::V4(gateway) => Ipv4Addr::from_bits(gateway.to_bits() + u32::from(place)).into(),
            IpAddr::V6(gateway) => {
                Ipv6Addr::from_bits(gateway.to_bits() + u128::from(place)).into()
            }
        }
    }

    /// Creates a machine in the subnet.
    fn connect(&self, router: &Namespace, place: u8) -> anyhow::Result<Machine> {
        let machine = Namespace::create()?;
        let address = self.address(place);
        if address.is_ipv6() {
            machine.shell(NO_DAD)?;
        }
        router.shell(&format!(
            "ip link add p{place} type veth peer name u0 netns {}; ip link set p{place} master lan up",
            machine.path().display()
        ))?;
        machine.shell(&format!(
            "ip address add {address}/{} dev u0; ip link set u0 up; ip route add default via {}",
            self.length, self.gateway
        ))?;
        Ok((machine, address))
    }
}

fn provider_v6(site: u8) -> Ipv6Addr {
    Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, u16::from(site) + 1)
}

fn public_address(last: u8) -> Ipv4Addr {
    Ipv4Addr::new(203, 0, 113, last)
}
