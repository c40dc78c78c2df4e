//! The faults that a running node reports about itself.
//!
//! Code decides by the fields of a [`NodeFault`], never by its text. The API and other nodes receive it as a finding, or as one text.

use std::fmt::{self, Display};

use serde::{Deserialize, Serialize};

use crate::model::{EndpointId, Name, NetworkId, NodeId, driver_name};

/// Number of items that a text names.
const NAMED_MAX: usize = 3;

/// The effect of a fault.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    /// A function of the node does not work.
    Problem,
    /// The node tolerates it, or another node has it.
    Warning,
}

/// The kind of a fault. The status lists faults in this order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FaultCode {
    /// A member runs, but does not respond at its advertised address.
    MemberAddress,
    /// This node lacks its advertised address, or is not reached there.
    OwnAddress,
    /// A member that needs a tunnel has none that works, or needs one because of a firewall.
    Path,
    /// The cluster leases no addresses after a restore.
    Restore,
    /// A program that embeds the controller has reported it.
    External,
    /// A network does not fit the underlay of a node.
    Mtu,
    /// Several endpoints have one IP address or MAC address.
    DuplicateAddress,
    /// A network needs a plugin that this host lacks.
    PluginMissing,
    /// A plugin does not work.
    PluginFailed,
    /// The rules that guard the tunnels cannot be installed.
    TunnelGuard,
    /// The comparison of the host's networks and ports did not complete.
    HostComparison,
    /// The host is not a working member of a network, or lacks a function there.
    HostMembership,
    /// A published port is not open.
    PortNotPublished,
    /// The kernel does not have the current services of a network.
    Balancer,
    /// The routing rules of a backend keep its replies from the clients of published ports.
    RepliesDiverted,
    /// A service has taken a name from containers.
    NameHidden,
    /// The labels of a container do not define a service.
    InvalidLabels,
    /// A service from labels is not in effect.
    LabelsNotApplied,
    /// The policy of a network is not in effect, or a label for it is invalid.
    Policy,
    /// Labels or options of a container runtime have no effect.
    IgnoredInput,
    /// Endpoints were disconnected without a request.
    Disconnected,
    /// Encrypted networks need WireGuard, and it fails.
    Wireguard,
    /// Datagrams of gossip do not arrive.
    UdpBlocked,
    /// A wall clock differs from those of the other members.
    Clock,
    /// Two nodes disagree on whether a certificate has expired.
    TimeDisputed,
    /// Containers do not resolve names.
    Names,
    /// Members have addresses of the other family.
    AddressFamily,
    /// The daemons of members are away.
    DaemonAway,
    /// A subnet overlaps a route of the host.
    RouteOverlap,
    /// The kernel does not route between the subnets of a network.
    NotRouted,
    /// The tunnels to a node lose packets.
    Tunnel,
    /// The entries of a network do not arrive, so this node refuses to read its tables.
    NotSynced,
    /// A service of a Compose file runs on several hosts, each with a volume of its own.
    SeparateVolumes,
    /// Another live member has the name of this node.
    DuplicateName,
    /// No voter has a data directory.
    EphemeralVoters,
    /// A node with the secret of this one has another allocator.
    TwoAllocators,
    /// The copy of a network lacks changes that a live member has.
    Behind,
    /// The seeds refuse this node, or know another node with its id.
    Seeds,
    /// A watch of the program that embeds this node cannot proceed.
    Watch,
    /// A live member has changes that the others cannot get.
    MemberAhead,
    /// The writes to the data file fail, or do not finish.
    Disk,
}

/// The object that has a fault.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum FaultSubject {
    /// This node or its host.
    ThisNode,
    /// Members of the cluster.
    Nodes(Vec<NodeId>),
    /// A network.
    Network(NetworkId),
    /// An endpoint.
    Endpoint(EndpointId),
    /// A service of a network.
    Service(NetworkId, Name),
    /// A plugin.
    Plugin(Name),
}

/// A current fault of a node.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct NodeFault {
    /// Its kind.
    pub code: FaultCode,
    /// Its effect.
    pub severity: Severity,
    /// The object that has it.
    pub subject: FaultSubject,
    /// What is wrong.
    pub message: String,
    /// What to do. `None` if the node retries, or if the message quotes an error with its own advice.
    pub remedy: Option<String>,
    /// The shell command that corrects it.
    pub command: Option<String>,
    /// The punctuation between message and remedy.
    separator: &'static str,
}

impl FaultCode {
    /// Returns a fault that an operator must fix for this node to work.
    pub fn problem(self, subject: FaultSubject, message: impl Into<String>) -> NodeFault {
        self.fault(Severity::Problem, subject, message)
    }

    /// Returns a fault that this node tolerates, or that another node has.
    pub fn warning(self, subject: FaultSubject, message: impl Into<String>) -> NodeFault {
        self.fault(Severity::Warning, subject, message)
    }

    /// Returns a fault with this severity.
    pub fn fault(
        self,
        severity: Severity,
        subject: FaultSubject,
        message: impl Into<String>,
    ) -> NodeFault {
        NodeFault {
            code: self,
            severity,
            subject,
            message: message.into(),
            remedy: None,
            command: None,
            separator: "",
        }
    }

    /// Returns its name in logs and in JSON.
    pub fn name(self) -> String {
        let mut name = String::new();
        for letter in format!("{self:?}").chars() {
            if letter.is_ascii_uppercase() && !name.is_empty() {
                name.push('_');
            }
            name.push(letter.to_ascii_lowercase());
        }
        name
    }

    /// Returns whether the status lists the fault among the warnings of the data plane, instead of those of the node.
    pub fn is_of_dataplane(self) -> bool {
        matches!(self, Self::RouteOverlap | Self::NotRouted | Self::Tunnel)
    }

    /// Returns whether such a problem keeps the node from serving current data, or from starting any container. `/v1/healthz` fails
    /// only for these: supervisors restart a node that is not healthy, and the other problems concern a part of its work.
    #[doc(hidden)]
    pub fn stops_service(self) -> bool {
        matches!(
            self,
            Self::Restore
                | Self::Mtu
                | Self::Wireguard
                | Self::NotSynced
                | Self::Behind
                | Self::Seeds
                | Self::Disk
        )
    }
}

impl NodeFault {
    /// Adds what to do. In the text it follows the message and `separator`, such as `": "`.
    #[must_use]
    pub fn with_remedy(mut self, separator: &'static str, remedy: impl Into<String>) -> Self {
        self.separator = separator;
        self.remedy = Some(remedy.into());
        self
    }

    /// Adds the command that corrects it. Only a finding of `weft doctor` shows it.
    #[must_use]
    pub fn fixed_by(mut self, command: impl Into<String>) -> Self {
        self.command = Some(command.into());
        self
    }

    /// Returns the message and the remedy as one sentence.
    pub fn text(&self) -> String {
        let remedy = self.remedy.as_deref().unwrap_or_default();
        format!("{}{}{remedy}", self.message, self.separator)
    }
}

impl Display for FaultSubject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ThisNode => f.write_str("node"),
            Self::Nodes(nodes) => write!(f, "node/{}", list(nodes)),
            Self::Network(network) => write!(f, "network/{network}"),
            Self::Endpoint(endpoint) => write!(f, "endpoint/{endpoint}"),
            Self::Service(network, name) => write!(f, "network/{network}/service/{name}"),
            Self::Plugin(plugin) => write!(f, "plugin/{}", driver_name::text(plugin)),
        }
    }
}

/// Returns the first items, and the number of the others.
pub fn list(items: impl IntoIterator<Item = impl Display>) -> String {
    let mut items = items.into_iter();
    let named = items.by_ref().take(NAMED_MAX).map(|it| it.to_string());
    let named = named.collect::<Vec<_>>().join(", ");
    match items.count() {
        0 => named,
        more => format!("{named} and {more} more"),
    }
}
