//! Follows packets through the chains of all programs in one namespace, as `nft monitor trace` does.

use std::{
    collections::BTreeMap,
    fs::File,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

use nix::{
    libc,
    sys::socket::{setsockopt, sockopt::RcvBufForce},
};
use rtnetlink::sys::{
    self, AsyncSocket, AsyncSocketExt, TokioSocket, protocols::NETLINK_NETFILTER,
};
use tokio::time::timeout;
use weft_core::diagnosis::packets::{
    PacketEvent, PacketFilter, PacketHook, PacketStep, TracedPacket, TracedRule,
};

use super::{
    Address, Chain, Hook, Protocol, Rule, Set, Table, TableFamily, Transaction,
    netlink::{self, ReceivedMessage},
    operand, typed,
};
use crate::{core::model::PortProtocol, linux::kernel::namespace};

const NFTA_TRACE_TABLE: u16 = 1;
const NFTA_TRACE_CHAIN: u16 = 2;
const NFTA_TRACE_RULE_HANDLE: u16 = 3;
const NFTA_TRACE_VERDICT: u16 = 5;
const NFTA_TRACE_ID: u16 = 6;
const NFTA_TRACE_NETWORK_HEADER: u16 = 8;
const NFTA_TRACE_TRANSPORT_HEADER: u16 = 9;
const NFTA_TRACE_POLICY: u16 = 16;
const NFTA_VERDICT_CODE: u16 = 1;

/// The start of the names of the tables.
const PREFIX: &str = "weft-trace-";
/// Number of packets per second that each rule traces. Further ones pass unobserved.
const RATE: u32 = 25;
/// Maximum number of events. The trace ends early with the last one.
const EVENTS_MAX: usize = 20_000;
/// Each event takes a page of it until it is read.
const RECEIVE_BUFFER: usize = 32 << 20;
/// Size of the longest message with an event.
const MESSAGE_MAX: usize = 16 << 10;
/// Size above which a packet counts as large: the minimum MTU of IPv6, less the overhead of the tunnels.
const LARGE_ABOVE: u16 = 1_100;
/// Each hook with the names of its first and its last chain.
const HOOKS: [(PacketHook, Hook, &str, &str); 5] = [
    (
        PacketHook::Prerouting,
        Hook::Prerouting,
        "prerouting",
        "after_prerouting",
    ),
    (PacketHook::Input, Hook::Input, "input", "after_input"),
    (
        PacketHook::Forward,
        Hook::Forward,
        "forward",
        "after_forward",
    ),
    (PacketHook::Output, Hook::Output, "output", "after_output"),
    (
        PacketHook::Postrouting,
        Hook::Postrouting,
        "postrouting",
        "after_postrouting",
    ),
];
/// The same for each interface. Further interfaces are not traced.
const INGRESS: [(&str, &str); 2] = [
    ("ingress0", "after_ingress0"),
    ("ingress1", "after_ingress1"),
];

/// Number of traces of this process.
static STARTED: AtomicU32 = AtomicU32::new(0);

/// A running trace. The kernel removes its tables when it is dropped, or when the process ends.
pub struct PacketTrace {
    name: String,
    socket: TokioSocket,
    tables: Vec<Table>,
    /// Only the first event in a chain has the headers.
    headers: BTreeMap<u32, TracedPacket>,
}

impl Drop for PacketTrace {
    fn drop(&mut self) {
        namespace::close_in_background(std::mem::take(&mut self.tables));
    }
}

impl PacketTrace {
    pub(in crate::linux) async fn start(
        namespace: &File,
        filter: &PacketFilter,
        interfaces: &[String],
        has_bridge: bool,
    ) -> io::Result<Self> {
        let mut socket = namespace::visit(namespace, || TokioSocket::new(NETLINK_NETFILTER))?;
        let groups = 1 << (libc::NFNLGRP_NFTRACE - 1);
        socket.socket_mut().bind(&sys::SocketAddr::new(0, groups))?;
        // In a user namespace the default size remains.
        let _ = setsockopt(socket.socket_ref(), RcvBufForce, &RECEIVE_BUFFER);
        let number = STARTED.fetch_add(1, Ordering::Relaxed);
        let mut trace = Self {
            name: format!("{PREFIX}{}-{number}", std::process::id()),
            socket,
            tables: Vec::new(),
            headers: BTreeMap::new(),
        };
        let hooks = HOOKS.map(|(_, hook, first, last)| (hook, first, last));
        trace
            .add_table(namespace, TableFamily::Inet, filter, &hooks)
            .await?;
        if has_bridge {
            trace
                .add_table(namespace, TableFamily::Bridge, filter, &hooks)
                .await?;
        }
        let ingress = interfaces.iter().zip(INGRESS);
        let ingress =
            ingress.map(|(name, (first, last))| (Hook::Ingress(name.clone()), first, last));
        let ingress: Vec<_> = ingress.collect();
        // A kernel without this family has no such rules, and an interface may have disappeared.
        let _ = trace
            .add_table(namespace, TableFamily::Netdev, filter, &ingress)
            .await;
        Ok(trace)
    }

    /// Returns the events of the next `duration`. Fails if some were lost.
    pub async fn record(&mut self, duration: Duration) -> io::Result<Vec<PacketEvent>> {
        let mut events = Vec::new();
        let mut bytes = Vec::with_capacity(MESSAGE_MAX);
        let received = async {
            while events.len() < EVENTS_MAX {
                bytes.clear();
                self.socket.recv(&mut bytes).await?;
                events.extend(netlink::messages(&bytes).filter_map(|message| self.read(&message)));
            }
            io::Result::Ok(())
        };
        timeout(duration, received).await.unwrap_or(Ok(()))?;
        Ok(events)
    }

    async fn add_table(
        &mut self,
        namespace: &File,
        family: TableFamily,
        filter: &PacketFilter,
        hooks: &[(Hook, &'static str, &'static str)],
    ) -> io::Result<()> {
        let table = Table::temporary(namespace.try_clone()?, family, self.name.clone());
        let mut transaction = table.transaction();
        transaction.add_owned_table();
        let rules = match filter.address {
            IpAddr::V4(address) => selecting_rules(&mut transaction, address, filter),
            IpAddr::V6(address) => selecting_rules(&mut transaction, address, filter),
        };
        for (hook, first, last) in hooks {
            let entry = Chain::filter(first, hook.clone(), i32::MIN + 1);
            transaction.add_chain(&entry);
            transaction.add_chain(&Chain::filter(last, hook.clone(), i32::MAX - 1));
            // A packet stays traced within a namespace.
            if matches!(hook, Hook::Ingress(_) | Hook::Prerouting | Hook::Output) {
                for rule in &rules {
                    transaction.add_rule(&entry, rule.clone().trace(RATE).accept());
                }
            }
        }
        transaction.commit().await?;
        self.tables.push(table);
        Ok(())
    }

    /// Returns `None` for the events of other traces, and for other packets than those of TCP and UDP.
    fn read(&mut self, message: &ReceivedMessage<'_>) -> Option<PacketEvent> {
        let attributes = message.attributes();
        let table = netlink::text(attributes, NFTA_TRACE_TABLE)?;
        if table.starts_with(PREFIX) && table != self.name {
            return None;
        }
        let find = |kind| netlink::attribute(attributes, kind);
        let id = u32::from_be_bytes(*find(NFTA_TRACE_ID)?.first_chunk()?);
        if let Some(network) = find(NFTA_TRACE_NETWORK_HEADER) {
            self.headers.remove(&id);
            let packet = read_packet(network, find(NFTA_TRACE_TRANSPORT_HEADER)?)?;
            self.headers.insert(id, packet);
        }
        let chain = netlink::text(attributes, NFTA_TRACE_CHAIN)?;
        let verdict = find(NFTA_TRACE_VERDICT);
        let verdict = verdict.and_then(|verdict| netlink::attribute(verdict, NFTA_VERDICT_CODE));
        let verdict = i32::from_be_bytes(*verdict.or(find(NFTA_TRACE_POLICY))?.first_chunk()?);
        let handle = find(NFTA_TRACE_RULE_HANDLE).and_then(|handle| handle.first_chunk());
        let family = family_name(message.family()?);
        let rule = TracedRule {
            family: family.to_owned(),
            table: table.to_owned(),
            chain: chain.to_owned(),
            handle: handle.copied().map(u64::from_be_bytes),
            ..TracedRule::default()
        };
        // The upper bits of a verdict may have an error number.
        let step = match (verdict >= 0).then_some(verdict & libc::NF_VERDICT_MASK) {
            Some(libc::NF_ACCEPT) if table == self.name => own_step(chain),
            _ if table == self.name => return None,
            Some(libc::NF_ACCEPT) => PacketStep::Accepted(rule),
            Some(libc::NF_DROP) => PacketStep::Dropped(rule),
            Some(_) | None => PacketStep::Continues(rule),
        };
        Some(PacketEvent {
            id,
            is_bridged: family == "bridge",
            packet: *self.headers.get(&id)?,
            step,
        })
    }
}

/// Returns one condition for each kind of packets of a filter, so that each has its own rate.
fn selecting_rules<A: Address + Copy>(
    transaction: &mut Transaction<'_>,
    address: A,
    filter: &PacketFilter,
) -> Vec<Rule> {
    let known = Set::<A>::new("known_senders");
    let senders = filter
        .known_senders
        .iter()
        .filter_map(|sender| typed(*sender));
    transaction.add_set(&known).add_elements(&known, senders);
    let mut rules = Vec::new();
    for port in &filter.ports {
        let with_port = |end| {
            let rule = Rule::new().if_equal(operand::protocol(), Protocol::of(port.protocol));
            rule.if_equal(end, port.number)
        };
        for end in [operand::source_port(), operand::destination_port()] {
            let sides = [operand::source(), operand::destination()];
            rules.extend(sides.map(|side| with_port(end.clone()).if_equal(side, address)));
        }
        if !filter.known_senders.is_empty() {
            let request = with_port(operand::destination_port());
            rules.push(request.if_not_in(operand::source(), &known));
        }
    }
    rules
}

fn own_step(chain: &str) -> PacketStep {
    if chain.starts_with("after_") {
        return PacketStep::Leaves;
    }
    let hook = HOOKS.into_iter().find(|(_, _, first, _)| *first == chain);
    PacketStep::Enters(hook.map_or(PacketHook::Ingress, |(hook, ..)| hook))
}

fn family_name(number: u8) -> &'static str {
    match number.into() {
        libc::NFPROTO_IPV4 => "ip",
        libc::NFPROTO_IPV6 => "ip6",
        libc::NFPROTO_BRIDGE => "bridge",
        libc::NFPROTO_NETDEV => "netdev",
        _ => "inet",
    }
}

fn read_packet(network: &[u8], transport: &[u8]) -> Option<TracedPacket> {
    let number =
        |bytes: &[u8], at: usize| Some(u16::from_be_bytes(*bytes.get(at..)?.first_chunk()?));
    let is_v4 = network.first()? >> 4 == 4;
    let address = |at_v4: usize, at_v6: usize| {
        Some(if is_v4 {
            IpAddr::from(Ipv4Addr::from(*network.get(at_v4..)?.first_chunk::<4>()?))
        } else {
            IpAddr::from(Ipv6Addr::from(*network.get(at_v6..)?.first_chunk::<16>()?))
        })
    };
    Some(TracedPacket {
        protocol: match Protocol(*network.get(if is_v4 { 9 } else { 6 })?) {
            Protocol::TCP => PortProtocol::Tcp,
            Protocol::UDP => PortProtocol::Udp,
            Protocol(_) => return None,
        },
        source: SocketAddr::new(address(12, 8)?, number(transport, 0)?),
        destination: SocketAddr::new(address(16, 24)?, number(transport, 2)?),
        is_large: number(network, if is_v4 { 2 } else { 4 })? > LARGE_ABOVE,
    })
}
