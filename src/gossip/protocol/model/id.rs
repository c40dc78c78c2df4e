//! Ids of nodes, clusters, endpoints and networks, and the counters of node starts. An id is never reused.

use std::{fmt, str::FromStr};

use bincode::{Decode, Encode};
use rand::Rng;
use serde::{Deserialize, Serialize};

use super::as_text;

/// Error of parsing an id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("not {what}: expected {digits} hexadecimal digits")]
pub struct IdError {
    what: &'static str,
    digits: usize,
}

macro_rules! hex_id {
    ($(#[$doc:meta])* $name:ident, $int:ty, $digits:literal, $what:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
        pub struct $name(pub $int);

        impl $name {
            /// Returns a random id.
            pub fn random(rng: &mut impl Rng) -> Self {
                Self(rand::RngExt::random(rng))
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!("{:0", $digits, "x}"), self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!(stringify!($name), "({:0", $digits, "x})"), self.0)
            }
        }

        impl FromStr for $name {
            type Err = IdError;

            fn from_str(text: &str) -> Result<Self, IdError> {
                let error = IdError { what: $what, digits: $digits };
                if text.len() != $digits || !text.bytes().all(|b| b.is_ascii_hexdigit()) {
                    return Err(error);
                }
                <$int>::from_str_radix(text, 16).map(Self).map_err(|_out_of_range| error)
            }
        }

        as_text!($name);
    };
}

hex_id!(
    /// The random id of a node. A node with a data directory keeps it. Written as 16 hexadecimal digits.
    ///
    /// ```
    /// # use weft_protocol::model::NodeId;
    /// assert_eq!("0000000000000abc".parse(), Ok(NodeId(0xabc)));
    /// ```
    NodeId, u64, 16, "a node id"
);
hex_id!(
    /// The random id of a cluster, part of every datagram's authenticated data. Written as 32 hexadecimal digits.
    ClusterId, u128, 32, "a cluster id"
);
hex_id!(
    /// The id of an endpoint. Written as 32 hexadecimal digits.
    EndpointId, u128, 32, "an endpoint id"
);

impl NodeId {
    /// The owner of the cluster log. It is not a node: the log contains what Raft has committed.
    pub const CLUSTER: Self = Self(0);

    /// The first three bytes of ephemeral ids. They are high, because a leader of an earlier release prefers low ids as voters.
    const EPHEMERAL_PREFIX: [u8; 3] = [0xff, 0xff, 0xee];

    /// Returns a random id for a new node.
    #[doc(hidden)]
    pub fn generate(rng: &mut impl Rng, is_ephemeral: bool) -> Self {
        let mut bytes = Self::random(rng).0.to_be_bytes();
        if is_ephemeral {
            bytes[..Self::EPHEMERAL_PREFIX.len()].copy_from_slice(&Self::EPHEMERAL_PREFIX);
        } else if bytes.starts_with(&Self::EPHEMERAL_PREFIX) {
            return Self::generate(rng, false);
        }
        Self(u64::from_be_bytes(bytes))
    }

    /// Returns whether the node has no data directory. Its id shows that, so each node knows it, also while the node is down.
    #[doc(hidden)]
    pub fn is_ephemeral(self) -> bool {
        self.0.to_be_bytes().starts_with(&Self::EPHEMERAL_PREFIX)
    }
}

/// The id that the allocator assigned to a network; never reused. 0 is the cluster scope, which every node has.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Encode, Decode, Serialize, Deserialize,
)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(transparent)]
pub struct NetworkId(pub u32);

impl NetworkId {
    /// The cluster scope: attachments, the cluster log, the leader.
    pub const CLUSTER: Self = Self(0);

    /// The built-in network, which has tables, but no record. The allocator counts its ids from 1.
    #[doc(hidden)]
    pub const BUILT_IN: Self = Self(0xfeff_ffff);

    /// The name of the built-in network. It is no [`Name`](super::Name), so no other network can have it.
    #[doc(hidden)]
    pub const BUILT_IN_NAME: &str = "_cluster";
}

impl fmt::Display for NetworkId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The generation of a node's logs: the number of the start that began it. Every start begins a new generation, so
/// sequence numbers that a crash has lost are never used twice.
#[derive(
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Debug,
    Default,
    Encode,
    Decode,
    Serialize,
    Deserialize,
)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(transparent)]
pub struct Generation(pub u32);

impl Generation {
    /// Returns the generation that begins with this start.
    pub fn begun_by(boot: Boot) -> Self {
        Self(boot.0)
    }

    /// Returns the lowest generation that a start after `boot` can begin.
    pub fn begun_after(boot: Boot) -> Self {
        Self(boot.0.saturating_add(1))
    }
}

/// The number of a program start. It increases with every start, even if the disk was restored from a backup.
///
/// **Invariant:** a node never uses a number twice; otherwise a datagram key would be used twice with the same nonce.
#[derive(
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Debug,
    Default,
    Encode,
    Decode,
    Serialize,
    Deserialize,
)]
#[serde(transparent)]
pub struct Boot(pub u32);

impl Boot {
    /// Returns the number after `last`, at least the Unix time in seconds, so that it also increases after a restore from a
    /// backup. That requires a clock that has passed the number of the last start, or a member that reports that number.
    pub fn after(last: Self, unix_seconds: u64) -> Self {
        let seconds = u32::try_from(unix_seconds).unwrap_or(u32::MAX);
        Self(last.0.saturating_add(1).max(seconds))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn id_survives_formatting_and_parsing() {
        let id = NodeId(0xabc);

        assert_eq!(id.to_string(), "0000000000000abc");
        assert_eq!(id.to_string().parse(), Ok(id));
    }

    #[test]
    fn invalid_id_is_rejected() {
        for text in [
            "",
            "abc",
            "+000000000000abc",
            "00000000000000000abc",
            "000000000000xabc",
        ] {
            assert!(text.parse::<NodeId>().is_err(), "{text}");
        }
    }

    #[test]
    fn boot_number_increases_when_the_clock_steps_back() {
        let boot = Boot::after(Boot(2_000_000_000), 5);

        assert_eq!(boot, Boot(2_000_000_001));
    }
}
