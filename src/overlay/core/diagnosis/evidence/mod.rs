//! Explains a failed probe with the evidence from the namespaces on its path.
//!
//! Each node turns the [facts](PlaceFacts) of its namespaces into [reports](PlaceReport). [`explain`] takes the most certain cause on
//! the path. Without one, it states where the packets were last seen.

mod interface;
mod place;
mod rules;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

pub use self::{
    interface::{ContainerInterface, ExpectedInterface, NextHop, RouteFacts},
    place::{HostRole, PlaceFacts, PlaceKind, SETTINGS},
};
use super::Check;
use crate::model::NodeId;

/// Follows the name of a host in the name of the place on the unencrypted side of its WireGuard interface.
pub const INSIDE_WIREGUARD: &str = " (inside WireGuard)";

/// The kinds of causes, the most certain first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CauseKind {
    Interface,
    /// A rule that translates leads to drops and wrong routes later on.
    Translation,
    Rule,
    Route,
    /// A process of Weft does not respond. It may only be slow.
    Process,
    /// A packet has not left a hook, and no rule shows why.
    UnknownRule,
    Setting,
    /// The kernel has dropped a packet between two hooks.
    Routing,
    Neighbour,
    /// Only the place at which the packets were last seen is known.
    #[serde(other)]
    Unknown,
}

/// Why packets are lost.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Cause {
    pub kind: CauseKind,
    pub check: Check,
    /// The node on which it was found, and on which the command runs.
    pub node: NodeId,
    /// The same for all probes that fail because of it.
    pub text: String,
    pub command: Option<String>,
    /// Whether it is a rule of a container's own firewall.
    pub is_of_container: bool,
    /// Whether it is a rule that may let the packets of other hosts pass.
    pub selects_peers: bool,
}

/// A kind of the packets of a probe.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Sighting {
    pub is_large: bool,
    /// Whether they go to the client.
    pub is_reply: bool,
}

/// What one namespace has shown.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PlaceReport {
    pub node: NodeId,
    /// Its name in a sentence.
    pub name: String,
    pub cause: Option<Cause>,
    /// The packets in it, or why they could not be traced.
    pub seen: Result<BTreeSet<Sighting>, Untraced>,
}

impl PlaceReport {
    fn is_inside_wireguard_of(&self, host: &Self) -> bool {
        self.name.strip_suffix(INSIDE_WIREGUARD) == Some(host.name.as_str())
    }
}

/// Why the packets in a namespace are unknown.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Untraced(pub String);

impl Cause {
    pub fn new(kind: CauseKind, check: Check, node: NodeId, text: String) -> Self {
        Self {
            kind,
            check,
            node,
            text,
            command: None,
            is_of_container: false,
            selects_peers: false,
        }
    }

    /// Returns whether it names more than a place.
    pub fn is_exact(&self) -> bool {
        self.kind < CauseKind::Neighbour
    }

    #[must_use]
    fn fixed_by(self, command: impl Into<Option<String>>) -> Self {
        let command = command.into();
        Self { command, ..self }
    }
}

/// Returns the cause from the places of a path, which begins at the client. `None` if the packets have passed all of them.
pub fn explain(path: &[PlaceReport]) -> Option<Cause> {
    let causes = path.iter().filter_map(|place| place.cause.as_ref());
    let cause = causes.min_by_key(|cause| cause.kind);
    cause.cloned().or_else(|| last_seen(path))
}

fn last_seen(path: &[PlaceReport]) -> Option<Cause> {
    let unknown = |place: &PlaceReport, text| {
        Cause::new(CauseKind::Unknown, Check::Dataplane, place.node, text)
    };
    let mut untraced = None;
    for (is_large, is_reply) in [(false, false), (false, true), (true, false), (true, true)] {
        let sighting = Sighting { is_large, is_reply };
        let has_it = |place: &PlaceReport| {
            let seen = place.seen.as_ref().ok()?;
            let is_alike = |one: &Sighting| one.is_reply == is_reply && one.is_large >= is_large;
            Some(seen.iter().any(is_alike))
        };
        let mut places: Vec<&PlaceReport> = path.iter().collect();
        if is_reply {
            places.reverse();
        }
        let packets = if sighting.is_large {
            "large packets"
        } else {
            "packets"
        };
        let steps = places.iter().zip(places.iter().skip(1));
        for (from, to) in steps.filter(|(from, _)| has_it(from) == Some(true)) {
            let leave = format!("{packets} leave {}", from.name);
            if let Err(Untraced(reason)) = &to.seen {
                untraced.get_or_insert_with(|| unknown(to, format!("{leave}; {reason}")));
            } else if has_it(to) == Some(false) {
                let text = if from.is_inside_wireguard_of(to) {
                    format!(
                        "{packets} enter WireGuard on {}, and are not seen leaving it",
                        to.name
                    )
                } else if to.is_inside_wireguard_of(from) {
                    format!(
                        "{packets} arrive at {}, and WireGuard does not deliver them",
                        from.name
                    )
                } else {
                    format!("{leave}, and do not arrive at {}", to.name)
                };
                return Some(unknown(to, text));
            }
        }
    }
    untraced.or_else(|| {
        let mut places = path.iter();
        places.find_map(|place| Some(unknown(place, place.seen.clone().err()?.0)))
    })
}
