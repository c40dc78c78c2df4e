//! The facts of one namespace on the path of a probe, and the most certain cause among them.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use super::{
    Cause, CauseKind, ContainerInterface, ExpectedInterface, PlaceReport, RouteFacts, Sighting,
    Untraced,
};
use crate::{
    diagnosis::{
        Check, Finding,
        firewall::{FirewallOwner, Opening},
        packets::{PacketFilter, PacketHook, Passage, PassageEnd, TracedRule},
        quote,
    },
    model::{Family, NodeId, Port},
};

/// Settings under `/proc/sys/net` that stop traffic, each with its family, such a value, and its default. `IF` stands for an interface.
pub const SETTINGS: [(&str, Family, &str, &str); 6] = [
    ("ipv4/conf/all/arp_ignore", Family::V4, "8", "0"),
    ("ipv4/conf/IF/arp_ignore", Family::V4, "8", "0"),
    ("ipv4/ip_default_ttl", Family::V4, "1", "64"),
    ("ipv6/conf/IF/hop_limit", Family::V6, "1", "64"),
    ("ipv4/ip_forward", Family::V4, "0", "1"),
    ("ipv6/conf/all/forwarding", Family::V6, "0", "1"),
];

/// The DNS process silences such a container with the first setting.
const ENDED_CONTAINER: &str = " (Weft sets it if a Docker container ends while the daemon is away; then start Docker instead)";
/// The table of the tunnel guard. In the hook `Input`, it only filters by the reverse path.
const GUARD_TABLE: &str = "weft-guard";
const ASYMMETRIC: &str =
    "because its route to the sender uses another interface: make the routes symmetric";

/// What a node has observed in one namespace while a probe was repeated.
#[derive(Debug)]
pub struct PlaceFacts {
    pub node: NodeId,
    /// Its name in a sentence.
    pub name: String,
    /// `None` for the host.
    pub path: Option<String>,
    pub kind: PlaceKind,
    pub filter: PacketFilter,
    /// Whether the address of the filter is on the side of the client.
    pub has_client_address: bool,
    /// The ports of the probe. The filter may have further ones, which a remedy must open too.
    pub subject: Vec<Port>,
    pub passages: Result<BTreeMap<Passage, usize>, Untraced>,
    /// The result of [`counted_rules`](crate::diagnosis::packets::counted_rules).
    pub legacy_rules: Vec<TracedRule>,
    /// Whether the reverse path filter has dropped a packet meanwhile.
    pub has_filtered: bool,
    /// The same for a listening socket with a full accept queue.
    pub has_overflowed: bool,
    pub route: Option<RouteFacts>,
    /// Those of [`SETTINGS`] that stop traffic, each with its value and its default.
    pub settings: Vec<(String, &'static str, &'static str)>,
    /// The objects of Weft in it that are not as desired.
    pub differences: Vec<String>,
}

/// The role of a namespace.
#[derive(Debug)]
pub enum PlaceKind {
    /// With its interface, if it has one.
    Container(ExpectedInterface, Option<ContainerInterface>),
    Network,
    Host(HostRole),
}

/// What the firewall of a host must accept.
#[derive(Debug, Default)]
pub struct HostRole {
    /// For each traced port, the incoming and the outgoing packets that depend on it.
    pub openings: Vec<(Port, Vec<Opening>, Vec<Opening>)>,
    /// The port of VXLAN, if it must stay closed, because the host is behind NAT.
    pub closed: Vec<Port>,
    /// The input chains that drop these ports according to their rules.
    pub predicted: Vec<(FirewallOwner, Finding)>,
    /// Whether those chains may accept the port from other senders.
    pub may_accept_others: bool,
}

impl PlaceFacts {
    pub fn report(&self) -> PlaceReport {
        let causes = [
            self.interface_cause(),
            self.translation_cause(),
            self.rule_cause(),
            self.route_cause(),
            self.setting_cause(),
            self.guard_cause(),
            self.routing_cause(),
            self.accept_cause(),
            self.neighbour_cause(),
        ];
        PlaceReport {
            node: self.node,
            name: self.name.clone(),
            cause: causes.into_iter().flatten().min_by_key(|cause| cause.kind),
            seen: match &self.passages {
                Ok(_) => Ok(self.sightings()),
                Err(untraced) => Err(untraced.clone()),
            },
        }
    }

    pub(super) fn cause(&self, kind: CauseKind, check: Check, text: String) -> Cause {
        Cause::new(kind, check, self.node, text)
    }

    /// Returns the command that runs another one in this namespace.
    pub(super) fn enter(&self, command: &str) -> String {
        match &self.path {
            Some(path) => format!("nsenter --net={} {command}", quote(path)),
            None => command.to_owned(),
        }
    }

    pub(super) fn all_passages(&self) -> impl Iterator<Item = (&Passage, usize)> + Clone {
        let passages = self.passages.iter().flatten();
        passages.map(|(passage, count)| (passage, *count))
    }

    /// Returns the passages of the probe's own packets.
    pub(super) fn own_passages(&self) -> impl Iterator<Item = (&Passage, usize)> + Clone {
        self.all_passages().filter(|(passage, _)| {
            self.is_of_subject(passage) && self.filter.has_address(&passage.packet)
        })
    }

    fn is_of_subject(&self, passage: &Passage) -> bool {
        let mut ports = self.subject.iter();
        ports.any(|port| passage.packet.has_port(*port))
    }

    fn sightings(&self) -> BTreeSet<Sighting> {
        let sightings = self
            .own_passages()
            .map(|(Passage { packet, .. }, _)| Sighting {
                is_large: packet.is_large,
                is_reply: (packet.source.ip() == self.filter.address) != self.has_client_address,
            });
        sightings.collect()
    }

    fn setting_cause(&self) -> Option<Cause> {
        let place = &self.name;
        let cause = |text| self.cause(CauseKind::Setting, Check::Dataplane, text);
        let is_router = matches!(self.kind, PlaceKind::Network);
        let mut settings = self.settings.iter();
        if let Some((name, value, default)) =
            settings.find(|(name, ..)| is_router || !name.contains("forward"))
        {
            let command = format!("sysctl -w {}={default}", quote(&format!("net/{name}")));
            let mut text = format!("{place} has the setting net/{name} = {value}");
            if name == SETTINGS[0].0 && matches!(self.kind, PlaceKind::Container(..)) {
                text += ENDED_CONTAINER;
            }
            return Some(cause(text).fixed_by(self.enter(&command)));
        }
        let difference = self.differences.first()?;
        Some(cause(format!("{place} is not as desired: {difference}")))
    }

    fn guard_cause(&self) -> Option<Cause> {
        let is_filtered = self.own_passages().any(|(passage, _)| {
            passage.hook == PacketHook::Input
                && matches!(&passage.end, PassageEnd::Dropped(rule) if rule.table == GUARD_TABLE)
        });
        let text = format!("the tunnel guard of {} drops them, {ASYMMETRIC}", self.name);
        is_filtered.then(|| self.cause(CauseKind::Routing, Check::Routes, text))
    }

    /// Finds a server that has received the packets, and has not answered.
    fn accept_cause(&self) -> Option<Cause> {
        let mut passages = self.own_passages();
        let is_received = passages.any(|(passage, _)| {
            passage.hook == PacketHook::Input && passage.end == PassageEnd::Passed
        });
        let has_answered = self.sightings().iter().any(|sighting| sighting.is_reply);
        let text = format!(
            "the accept queue of the server in {} is full: its program accepts no connections, or too few",
            self.name
        );
        (self.has_overflowed && is_received && !has_answered)
            .then(|| self.cause(CauseKind::Process, Check::Services, text))
    }

    /// Finds packets that have left the hook `Prerouting` and entered no further one, and those with a translated source.
    fn routing_cause(&self) -> Option<Cause> {
        let place = &self.name;
        let cause = |check, text| self.cause(CauseKind::Routing, check, text);
        let of_ip = self.own_passages().map(|(passage, _)| passage);
        let of_ip = of_ip.filter(|passage| !passage.is_bridged);
        let mut arrived = of_ip
            .clone()
            .filter(|passage| passage.hook == PacketHook::Prerouting);
        let is_routed =
            |passage: &Passage| [PacketHook::Input, PacketHook::Forward].contains(&passage.hook);
        if arrived.clone().next().is_none() {
            let text = format!(
                "they arrive at {place} from {} instead of {}, so NAT changes their source address",
                self.unknown_sender()?,
                self.filter.address
            );
            return Some(cause(Check::Address, text));
        }
        let has_passed =
            |passage: &Passage| passage.end == PassageEnd::Passed && passage.translated.is_none();
        // A bridge may pass its frames to some hooks of IP.
        let is_bridge = matches!(self.kind, PlaceKind::Network) && !self.has_filtered;
        if is_bridge || !arrived.any(has_passed) || of_ip.clone().any(is_routed) {
            return None;
        }
        Some(if self.has_filtered {
            let text =
                format!("the reverse path filter (rp_filter) of {place} drops them, {ASYMMETRIC}");
            cause(Check::RpFilter, text)
        } else {
            let text = format!("they arrive at {place}, where the routing discards them");
            cause(Check::Routes, text)
        })
    }

    fn unknown_sender(&self) -> Option<IpAddr> {
        let mut passages = self.all_passages().map(|(passage, _)| passage);
        let found = passages.find(|passage| {
            let mut ports = self.subject.iter();
            passage.hook.is_incoming()
                && ports.any(|port| port.number == passage.packet.destination.port())
                && !self.filter.has_address(&passage.packet)
        });
        Some(found?.packet.source.ip())
    }
}
