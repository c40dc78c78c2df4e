//! Sites on a small Internet, with Linux routers that translate addresses.
//!
//! ```text
//! hosts ── router ── further router ── provider ── bridge ── provider ── … ── hosts
//! ```
//!
//! Each site has a provider, so two hops lie between the routers of two sites. Providers drop packets to private addresses silently.

use std::{
    net::{IpAddr, Ipv4Addr},
    sync::atomic::{AtomicU8, Ordering},
};

use anyhow::{Context, ensure};

use super::Namespace;

/// Number of public addresses of a site. The provider has the second one, and the site begins with the third.
const BLOCK: u8 = 16;
const FORWARD: &str = "sysctl -qw net.ipv4.ip_forward=1";

/// How the hosts of a site are connected to the Internet.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Site {
    /// One host with a public address.
    Public,
    /// One host with a private address, to which a router translates all ports of a public one.
    Cloud,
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
    provider: Namespace,
    routers: Vec<Namespace>,
    /// The last byte of the first address of its block, and that of its public address.
    block: u8,
    public: AtomicU8,
}

impl SiteNetwork {
    /// Builds a site behind its provider, and returns it with its hosts. `providers` has the address of each site's provider.
    pub(super) fn create(
        site: &Site,
        number: u8,
        provider: Namespace,
        providers: &[IpAddr],
    ) -> anyhow::Result<(Self, Vec<(Namespace, IpAddr)>)> {
        let block = number.checked_mul(BLOCK).context("too many sites")?;
        let mut script = format!("{FORWARD}; ip route add blackhole default");
        for (other, address) in (0..).zip(providers).filter(|(other, _)| *other != number) {
            let prefix = public_address(other * BLOCK);
            script += &format!("\nip route add {prefix}/28 via {address}");
        }
        provider.shell(&script)?;
        let mut lan = Lan::create(&provider, public_address(block + 1), 28)?;
        let mut routers = Vec::new();
        let mut count = 1;
        match site {
            Site::Public => {}
            Site::Cloud => {
                let (router, public) = lan.connect(&provider, 1)?;
                lan = Lan::create(&router, Ipv4Addr::new(172, 31, number, 1), 24)?;
                router.shell(&format!(
                    "{FORWARD}
                    nft 'table ip router {{
                        chain source {{ type nat hook postrouting priority 100; oifname u0 snat to {public}; }}
                        chain target {{ type nat hook prerouting priority -100; iifname u0 dnat to {}; }}
                    }}'",
                    lan.address(1)
                ))?;
                routers.push(router);
            }
            Site::Home {
                routers: kinds,
                hosts,
                subnet,
            } => {
                count = *hosts;
                for (level, kind) in (1..).zip(kinds) {
                    let (router, _) = lan.connect(routers.last().unwrap_or(&provider), 1)?;
                    kind.configure(&router)?;
                    let gateway = if usize::from(level) == kinds.len() {
                        Ipv4Addr::new(192, 168, *subnet, 1)
                    } else {
                        Ipv4Addr::new(100, 64, level, 1)
                    };
                    lan = Lan::create(&router, gateway, 24)?;
                    routers.push(router);
                }
            }
        }
        let gateway = routers.last().unwrap_or(&provider);
        let hosts = (1..=count).map(|place| lan.connect(gateway, place));
        let hosts = hosts.collect::<anyhow::Result<_>>()?;
        let network = Self {
            provider,
            routers,
            block,
            public: AtomicU8::new(block + 2),
        };
        Ok((network, hosts))
    }

    /// Returns the address that other sites see.
    pub fn public_address(&self) -> IpAddr {
        public_address(self.public.load(Ordering::Relaxed)).into()
    }

    /// Returns the provider's router.
    pub fn provider(&self) -> &Namespace {
        &self.provider
    }

    /// Gives the outer router of a home another public address.
    pub fn change_address(&self) -> anyhow::Result<()> {
        let last = self.public.fetch_add(1, Ordering::Relaxed) + 1;
        ensure!(last % BLOCK < BLOCK - 1, "the site has no further address");
        self.outer_router()?.shell(&format!(
            "ip -4 address flush dev u0
            ip address add {}/28 dev u0
            ip route add default via {}",
            self.public_address(),
            public_address(self.block + 1)
        ))?;
        Ok(())
    }

    /// Removes the mappings of all routers, as their restart does.
    pub fn flush_mappings(&self) -> anyhow::Result<()> {
        for router in &self.routers {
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
            "nft 'table ip blocked {{ chain passing {{ type filter hook forward priority 0; {packets} drop; }}; }}'"
        ))?;
        Ok(())
    }

    /// Ends [`Self::block`].
    pub fn unblock(&self) -> anyhow::Result<()> {
        self.provider.shell("nft delete table ip blocked").map(drop)
    }

    fn outer_router(&self) -> anyhow::Result<&Namespace> {
        self.routers.first().context("the site has no router")
    }
}

/// The subnet on the inner side of a router.
struct Lan {
    gateway: Ipv4Addr,
    length: u8,
}

impl Lan {
    fn create(router: &Namespace, gateway: Ipv4Addr, length: u8) -> anyhow::Result<Self> {
        router.shell(&format!(
            "ip link add lan type bridge; ip address add {gateway}/{length} dev lan; ip link set lan up"
        ))?;
        Ok(Self { gateway, length })
    }

    fn address(&self, place: u8) -> IpAddr {
        Ipv4Addr::from_bits(self.gateway.to_bits() + u32::from(place)).into()
    }

    /// Creates a machine in the subnet.
    fn connect(&self, router: &Namespace, place: u8) -> anyhow::Result<(Namespace, IpAddr)> {
        let machine = Namespace::create()?;
        let address = self.address(place);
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

fn public_address(last: u8) -> Ipv4Addr {
    Ipv4Addr::new(203, 0, 113, last)
}
