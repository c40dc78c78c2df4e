//! Records: the values in Weft's own [tables](crate::tables). A released record never changes.

use std::{collections::BTreeMap, net::IpAddr};

use bincode::{
    Decode, Encode,
    de::{Decoder, read::Reader},
    enc::Encoder,
    error::{DecodeError, EncodeError},
};
use serde::{Deserialize, Serialize};

use super::{
    DnsName, EndpointId, Family, Hlc, Key, Labels, Mac, Name, NetworkId, NodeId, Prefix, TableName,
    Value, Vni, Vtep,
};

/// One subnet of a network, as the leader allocated it.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Subnet {
    /// The addresses of the subnet.
    pub prefix: Prefix,
    /// The gateway's address, inside the prefix.
    pub gateway: IpAddr,
    /// The VNI of this subnet; `None` for a driver without VXLAN.
    pub vni: Option<Vni>,
}

/// A network, as the leader allocated it.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NetworkRecord {
    /// The id that the allocator assigned.
    pub id: NetworkId,
    /// The name of the network.
    pub name: Name,
    /// The driver, for example `overlay` or `null`.
    #[serde(with = "super::driver_name")]
    #[cfg_attr(feature = "schema", schemars(with = "String"))]
    pub driver: Name,
    /// Options, passed to the driver unchanged.
    pub options: BTreeMap<String, String>,
    /// The subnets; empty for a driver without addresses.
    pub subnets: Vec<Subnet>,
}

/// A block of addresses leased to a node.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
pub struct BlockRecord {
    /// The network that it belongs to.
    pub network: NetworkId,
    /// The block.
    pub prefix: Prefix,
    /// The node that allocates its addresses.
    pub node: NodeId,
}

/// An endpoint that has joined.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
pub struct EndpointRecord {
    /// The endpoint.
    pub id: EndpointId,
    /// The network it belongs to.
    pub network: NetworkId,
    /// The name; unique among a node's endpoints in the network. It can change.
    pub name: Name,
    /// Its address with the subnet's prefix length; `None` in a network without addresses.
    pub address: Option<Prefix>,
    /// Its address of the other family, in a dual-stack network.
    pub second: Option<Prefix>,
    /// Its MAC address.
    pub mac: Mac,
}

/// Additional names of an endpoint.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
pub struct NamesRecord {
    /// The names, without the one in the endpoint's record. Several endpoints can have the same name.
    pub names: Vec<Name>,
}

/// Names of an endpoint that do not fit a [`NamesRecord`].
///
/// Version 0.1.0 cannot decode longer names in `names`, and ignores this table.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
pub struct DnsNamesRecord {
    /// The names. Several endpoints may have the same name.
    pub names: Vec<DnsName>,
}

/// What the labels of an endpoint's container mean for the policy of its network.
#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, Decode)]
#[non_exhaustive]
pub struct PolicyRecord {
    /// The label `weft.allow`. Each node parses it.
    pub allow: String,
    /// A name that counts as a source, also if it is not in DNS: its service in a Compose file.
    pub alias: Option<DnsName>,
    /// Whether its runtime has not reported its labels yet.
    pub is_pending: bool,
}

/// The service of a container in its Compose file.
#[doc(hidden)]
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Encode, Decode, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ComposeService {
    /// `PROJECT/SERVICE`.
    pub name: String,
    /// Whether the container is from `docker compose run`.
    pub is_job: bool,
}

impl NetworkRecord {
    /// Returns whether both records describe one network, whatever its options are. The id alone is not enough: a state that was
    /// rolled back can assign it again.
    pub fn is_same(&self, other: &Self) -> bool {
        let Self {
            id,
            name,
            driver,
            options: _,
            subnets,
        } = self;
        (id, name, driver, subnets) == (&other.id, &other.name, &other.driver, &other.subnets)
    }

    /// Returns whether it has an IPv6 subnet.
    pub fn has_ipv6(&self) -> bool {
        self.families().any(|family| family == Family::V6)
    }

    /// Returns the address families of its subnets. An endpoint has one address of each.
    pub fn families(&self) -> impl Iterator<Item = Family> {
        let has = |family: &Family| {
            let mut subnets = self.subnets.iter();
            subnets.any(|subnet| Family::of(subnet.gateway) == *family)
        };
        Family::BOTH.into_iter().filter(has)
    }
}

impl EndpointRecord {
    /// Returns its addresses, with their subnets' prefix lengths.
    pub fn addresses(&self) -> impl Iterator<Item = Prefix> + use<> {
        self.address.into_iter().chain(self.second)
    }

    /// Returns a copy with additional addresses, up to one of each family.
    #[must_use]
    pub fn with(&self, more: &[Prefix]) -> Self {
        let mut addresses = self.addresses().chain(more.iter().copied());
        Self {
            address: addresses.next(),
            second: addresses.next(),
            ..self.clone()
        }
    }

    /// Returns whether both records describe the same endpoint, ignoring the name.
    pub fn is_same(&self, other: &Self) -> bool {
        let Self {
            id,
            network,
            name: _,
            address: _,
            second: _,
            mac,
        } = self;
        let is_one = (*id, *network, *mac) == (other.id, other.network, other.mac);
        is_one && self.addresses().eq(other.addresses())
    }
}

/// The location of an endpoint.
///
/// Additional addresses are encoded last, and only if there are any. So nodes that support only one address can read the record
/// of an endpoint with one address, and this version can read their records. New fields cannot be encoded after it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PeerRecord {
    /// The endpoint's first address with its subnet's prefix length. It determines the tunnel.
    pub address: Prefix,
    /// The endpoint's MAC address.
    pub mac: Mac,
    /// The node that the endpoint is on.
    pub vtep: Vtep,
    /// Its other addresses.
    pub others: Vec<Prefix>,
}

impl PeerRecord {
    /// Returns all its addresses, the first one first.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        let all = std::iter::once(&self.address).chain(&self.others);
        all.map(|prefix| prefix.0.addr())
    }
}

impl Encode for PeerRecord {
    fn encode<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError> {
        (self.address, self.mac, self.vtep).encode(encoder)?;
        match self.others.is_empty() {
            true => Ok(()),
            false => self.others.encode(encoder),
        }
    }
}

impl<Context> Decode<Context> for PeerRecord {
    fn decode<D: Decoder<Context = Context>>(decoder: &mut D) -> Result<Self, DecodeError> {
        let (address, mac, vtep) = Decode::decode(decoder)?;
        let others = match decoder.reader().peek_read(1) {
            Some(_) => Decode::decode(decoder)?,
            None => Vec::new(),
        };
        Ok(Self {
            address,
            mac,
            vtep,
            others,
        })
    }
}

/// Information that a node publishes about itself.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
pub struct NodeRecord {
    /// The configured name, or the host name.
    pub name: Name,
    /// The version of the program, for example `0.1.0`.
    pub version: String,
}

/// One member, as the leader admitted it.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct MemberRecord {
    /// Its name.
    pub name: Name,
    /// When it was admitted.
    pub admitted: Hlc,
}

/// The term of a node that leads.
#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub struct LeaderRecord {
    /// Its Raft term.
    pub term: u64,
    /// The voters.
    pub voters: Vec<NodeId>,
}

/// The labels of a node.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct LabelsRecord {
    /// The labels.
    pub labels: Labels,
}

/// Features of a node that other nodes may not have.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct CapabilitiesRecord {
    /// The names of the features. Unknown ones are ignored.
    pub capabilities: Vec<Name>,
}

/// A log entry: one numbered change, which writes or deletes a table entry.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct OwnedLogEntry {
    /// Its sequence number in the log, starting with 1.
    pub seq: u64,
    /// The timestamp of its owner.
    pub written: Hlc,
    /// The table of the entry.
    pub table: TableName,
    /// The key of the entry.
    pub key: Key,
    /// The new value; `None` for a delete.
    pub value: Option<Value>,
}

/// A table entry to write.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct TableEntry {
    /// The table.
    pub table: TableName,
    /// The key.
    pub key: Key,
    /// The value.
    pub value: Value,
}
