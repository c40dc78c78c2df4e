//! The nftables rules for the clients of published ports in a network's namespace.
//!
//! The process `weft-ports` connects to a backend with the address of its client, to which no route leads back. So its packets get the MAC
//! address of its host. The node of the backend stores that host in the mark of the connection, and sends the replies to it. On the
//! process's own node, the connection has a mark that delivers the replies to its socket.

use std::io;

use super::rules::{BalancerLayout, OUTPUT, REPLIES};
use crate::{
    core::model::Mac,
    linux::nft::{
        Address, Chain, Edit, Hook, Map, Rule, Set, Transaction,
        operand::{self, connection_mark, constant, source, source_mac},
        tcp_flag::SYN,
        typed,
    },
};

/// The mark of packets of published ports. It selects a default route, and is removed before the packet enters a tunnel.
pub(super) const PUBLISHED_MARK: u32 = 1;
/// The mark of replies for the process. It selects a local route.
pub(super) const PROCESS_MARK: u32 = 2;
/// The mark of the connections of the process. No host has it.
const OF_PROCESS: u32 = u32::MAX;

/// Before and after connection tracking.
const ZONES: Chain = Chain::filter("zones", Hook::Prerouting, -300);
const OUTPUT_ZONE: Chain = Chain::filter("output_zone", Hook::Output, -300);
const MARK: Chain = Chain::filter("marks", Hook::Prerouting, -150);

/// The endpoints of hosts in one address family.
pub(super) struct HostMaps<A> {
    /// The connections of the hosts themselves need no rules.
    addresses: Set<A>,
    marks: Map<Mac, u32>,
    marked: Map<u32, A>,
    zones: Map<Mac, u16>,
}

impl<A: Address + Copy> HostMaps<A> {
    pub(super) fn new() -> Self {
        Self {
            addresses: Set::new("hosts"),
            marks: Map::new("host_marks"),
            marked: Map::new("marked_hosts"),
            zones: Map::new("host_zones"),
        }
    }

    pub(super) async fn edit(&self, edit: &mut Edit<'_, '_>, hosts: &[(A, Mac)]) -> io::Result<()> {
        let addresses = hosts.iter().map(|(address, _)| (*address, ()));
        edit.apply(&self.addresses, addresses.collect()).await?;
        let marks = hosts.iter().map(|(_, mac)| (*mac, mark_of(*mac)));
        edit.apply(&self.marks, marks.collect()).await?;
        let zones = hosts.iter().map(|(_, mac)| (*mac, zone_of(*mac)));
        edit.apply(&self.zones, zones.collect()).await?;
        let marked = hosts.iter().map(|(address, mac)| (mark_of(*mac), *address));
        edit.apply(&self.marked, marked.collect()).await
    }

    pub(super) fn add_rules(
        &self,
        transaction: &mut Transaction<'_>,
        layout: &BalancerLayout,
        bridge: u32,
    ) {
        transaction
            .add_chain(&ZONES)
            .add_chain(&MARK)
            .add_chain(&OUTPUT);
        self.add_zone_rules(transaction);
        let from_outside = Rule::new()
            .if_reply(false)
            .if_not_equal(source_mac().map(&self.marks), 0)
            .if_not_in(source::<A>(), &self.addresses)
            .set_connection_mark(source_mac().map(&self.marks));
        let published = Rule::new().if_not_equal(connection_mark(), 0);
        let of_process = || Rule::new().if_equal(connection_mark(), OF_PROCESS);
        let reply = Rule::new()
            .if_reply(true)
            .duplicate(connection_mark().map(&self.marked), bridge);
        (transaction.add_rule(&MARK, from_outside))
            .add_rule(&MARK, published.set_mark(PUBLISHED_MARK))
            .add_rule(&MARK, of_process().set_mark(PROCESS_MARK))
            .add_rule(&REPLIES, reply.drop());
        // The other sockets of the namespace have the address of a gateway.
        let from_process = |rule: Rule| {
            let gateways = layout
                .gateways
                .iter()
                .filter_map(|gateway| typed::<A>(*gateway));
            gateways.fold(rule, |rule, gateway| {
                rule.if_not_equal(source::<A>(), gateway)
            })
        };
        if let Some(host) = layout.host {
            // The copies of replies have a mark, and must stay untracked.
            let zone = from_process(Rule::new().if_equal(operand::mark(), 0))
                .set_original_zone(constant(zone_of(host)));
            transaction
                .add_chain(&OUTPUT_ZONE)
                .add_rule(&OUTPUT_ZONE, zone);
        }
        let opened = from_process(Rule::new().if_new_connection());
        (transaction.add_rule(&OUTPUT, opened.set_connection_mark(constant(OF_PROCESS))))
            .add_rule(&OUTPUT, of_process().set_mark(PUBLISHED_MARK));
    }

    /// Tracks the connections through each host in a zone of their own, because a client may use one port for several hosts. The kernel
    /// then gives the second connection another port.
    ///
    /// Release 0.3.0 had no zones. So a connection that its zone does not know is looked up without one, from the repetition of that
    /// segment on.
    fn add_zone_rules(&self, transaction: &mut Transaction<'_>) {
        let unzoned = Set::new("without_zone");
        let client = || source_mac().and(source::<A>()).and(operand::source_port());
        // The first condition is false for most packets.
        let zone = Rule::new()
            .if_not_equal(source_mac().map(&self.zones), 0)
            .if_not_in(source::<A>(), &self.addresses)
            .if_not_in(client(), &unzoned)
            .set_original_zone(source_mac().map(&self.zones));
        let unknown = Rule::new()
            .if_new_connection()
            .if_tcp_flags(SYN, 0)
            .if_not_in(source::<A>(), &self.addresses)
            .if_not_equal(source_mac().map(&self.marks), 0)
            .if_not_in(client(), &unzoned)
            .add_to(&unzoned, client());
        (transaction.add_dynamic_set(&unzoned))
            .add_rule(&ZONES, zone)
            .add_rule(&MARK, unknown.drop());
    }
}

/// Adds the rule that gives the packets of published ports the MAC address of this host.
pub(super) fn add_bridge_output(transaction: &mut Transaction<'_>, layout: &BalancerLayout) {
    let mut published = Rule::new().if_equal(operand::mark(), PUBLISHED_MARK);
    if let Some(host) = layout.host {
        published = published.set_source_mac(host);
    }
    (transaction.add_chain(&OUTPUT)).add_rule(&OUTPUT, published.set_mark(0));
}

fn zone_of(host: Mac) -> u16 {
    (mark_of(host) as u16).max(1)
}

/// Returns the mark of the connections through a host. The end of its MAC address is its IPv4 address, or a hash.
fn mark_of(Mac([.., a, b, c, d]): Mac) -> u32 {
    u32::from_be_bytes([a, b, c, d]).clamp(1, OF_PROCESS - 1)
}
