//! The items of a comparison of the desired and the actual state, which a driver reports.

use crate::model::EndpointRecord;

/// Kind of an item.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum StateItemKind {
    /// A bridge, a VXLAN interface, or an endpoint's veth pair.
    Link,
    /// The address of a gateway on the bridge.
    Address,
    /// A forwarding database entry.
    Fdb,
    /// A neighbour entry.
    Neighbour,
    /// The allowed source VTEPs of a tunnel.
    VtepAllowlist,
}

/// One item with its desired and actual state.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ComparedItem {
    /// Its kind.
    pub kind: StateItemKind,
    /// Its name, unique within the kind.
    pub name: String,
    /// The desired state; `None` if it should not exist.
    pub desired: Option<String>,
    /// The actual state; `None` if it does not exist.
    pub actual: Option<String>,
}

impl ComparedItem {
    /// Returns whether the actual state differs from the desired one.
    pub fn differs(&self) -> bool {
        self.desired != self.actual
    }

    /// Describes how it differs.
    pub fn describe(&self) -> String {
        let kind = match self.kind {
            StateItemKind::Link => "link",
            StateItemKind::Address => "gateway address",
            StateItemKind::Fdb => "forwarding entry",
            StateItemKind::Neighbour => "neighbour entry",
            StateItemKind::VtepAllowlist => "filter",
        };
        let how = match (&self.desired, &self.actual) {
            (Some(desired), Some(actual)) => format!("is `{actual}` instead of `{desired}`"),
            (Some(_), None) => "is missing".to_owned(),
            (None, _) => "should not exist".to_owned(),
        };
        format!("the {kind} `{}` {how}", self.name)
    }

    /// Returns whether it belongs to an endpoint: its link, or an entry that points to it. The last word of the name identifies
    /// the endpoint.
    pub fn is_of(&self, endpoint: &EndpointRecord) -> bool {
        let (_, whose) = self.name.rsplit_once(' ').unwrap_or_default();
        match self.kind {
            StateItemKind::Link => whose == endpoint.id.to_string(),
            StateItemKind::Fdb => whose == endpoint.mac.to_string(),
            StateItemKind::Neighbour => endpoint
                .addresses()
                .any(|address| whose == address.0.addr().to_string()),
            StateItemKind::Address | StateItemKind::VtepAllowlist => false,
        }
    }
}
