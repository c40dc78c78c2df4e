//! Types that all modules share: ids, time, addresses, names, and the records in tables.
//!
//! Input is parsed into these types where it enters the program; their values are always valid.

pub mod driver_name;
mod duration;
mod id;
mod inserted;
mod label;
mod mutation;
mod name;
mod net;
mod printable;
mod record;
mod revisions;
mod schema;
mod service;
mod stable_hash;
mod time;

pub(crate) use crate::as_text;
pub(crate) use duration::UNITS;
#[doc(hidden)]
pub use duration::parse_duration;
pub use id::{Boot, ClusterId, EndpointId, Generation, IdError, NetworkId, NodeId};
#[doc(hidden)]
pub use inserted::inserted;
pub use label::{Label, LabelChange, LabelError, Labels};
pub use mutation::{Mutated, Mutation};
pub use name::{DnsName, Key, LimitError, Name, TableName, Value};
pub use net::{Family, Mac, MacError, Prefix, Vni, Vtep};
pub use printable::{controls_terminal, printable};
pub use record::{
    BlockRecord, CapabilitiesRecord, ComposeService, DnsNamesRecord, EndpointRecord, LabelsRecord,
    LeaderRecord, MemberRecord, NamesRecord, NetworkRecord, NodeRecord, OwnedLogEntry, PeerRecord,
    PolicyRecord, Subnet, TableEntry,
};
pub(crate) use revisions::{RevisedEvents, first_revision};
pub use service::{
    ContainerLabels, HostRecord, PORTS_MAX, Port, PortError, PortMapping, PortProtocol,
    ReadinessRecord, ServiceRecord, ServiceSpec,
};
#[doc(hidden)]
pub use stable_hash::nearest_first;
#[doc(hidden)]
pub use stable_hash::{hash_bytes, mix, place};
pub use time::{Hlc, Instant, Now, UnixMillis};

/// Former name of [`OwnedLogEntry`].
#[deprecated(note = "renamed to `OwnedLogEntry`")]
pub type Dot = OwnedLogEntry;
