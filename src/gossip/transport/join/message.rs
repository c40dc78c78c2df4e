//! The messages between a joining node and the cluster.

use std::{fmt, net::SocketAddr};

use bincode::{Decode, Encode};
use weft_protocol::front_end::FrontEnd;
use zeroize::Zeroize;

use crate::core::{
    model::{ClusterId, Name, NodeId},
    wire::{codec, keyring::CommittedKeyring},
};

/// The protocol version of the request and the reply.
pub const VERSION: u8 = 1;
/// The version of a request to replace a node. It has the same fields. Members of release 0.1.0 reject it.
pub const REPLACE_VERSION: u8 = 2;
/// Both versions from a node with policies and paths. It sends them only after [`JoinRefusal::needs_policy`] or
/// [`JoinRefusal::needs_paths`], because release 0.3.0 rejects them.
pub(super) const POLICY_VERSION: u8 = 3;
pub(super) const POLICY_REPLACE_VERSION: u8 = 4;

const BEHIND_NAT: &str = "this host is behind NAT, and ";

/// The request of a joining node. Its `Debug` output does not contain the secret.
#[derive(Clone, PartialEq, Eq, Encode, Decode)]
pub struct JoinRequest {
    /// The protocol version. It is the first field, so that every later version can read it.
    pub version: u8,
    /// The id of the joining node.
    pub node: NodeId,
    /// The name of the joining node.
    pub name: Name,
    /// Its certificate signing request.
    pub csr_der: Vec<u8>,
    /// The secret of the join token.
    pub secret: [u8; 16],
    /// The address on which it listens. If unspecified, the source address of the connection is used.
    pub listen: SocketAddr,
}

impl JoinRequest {
    /// Decodes a request. Returns the refusal to send if the version differs or the request is malformed.
    pub fn decode(bytes: &[u8]) -> Result<Self, JoinRefusal> {
        match codec::decode::<Self>(bytes) {
            _ if !matches!(bytes.first(), None | Some(VERSION..=POLICY_REPLACE_VERSION)) => {
                Err(JoinRefusal::Version { ours: VERSION })
            }
            Ok(request) => Ok(request),
            Err(error) => Err(JoinRefusal::Malformed {
                reason: error.to_string(),
            }),
        }
    }

    /// Returns whether the joining node takes the name of another one, which is then removed if it is down.
    pub fn replaces(&self) -> bool {
        matches!(self.version, REPLACE_VERSION | POLICY_REPLACE_VERSION)
    }

    /// Returns whether the joining node has stated that it applies policies. It then also has paths.
    #[doc(hidden)]
    pub fn applies_policy(&self) -> bool {
        self.version >= POLICY_VERSION
    }

    /// Returns the address of the joining node, given the source address of its connection.
    pub fn address(&self, called_from: SocketAddr) -> SocketAddr {
        if self.listen.ip().is_unspecified() {
            SocketAddr::new(called_from.ip().to_canonical(), self.listen.port())
        } else {
            self.listen
        }
    }
}

impl fmt::Debug for JoinRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("JoinRequest")
            .field("version", &self.version)
            .field("node", &self.node)
            .field("name", &self.name)
            .field("listen", &self.listen)
            .finish_non_exhaustive()
    }
}

impl Drop for JoinRequest {
    fn drop(&mut self) {
        self.secret.zeroize();
    }
}

/// The cluster's response to a joining node.
pub type JoinReply = Result<JoinGrant, JoinRefusal>;

/// The data that a new member needs.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct JoinGrant {
    /// The cluster.
    pub cluster: ClusterId,
    /// The certificate of the active certificate authority (CA).
    pub ca_cert_der: Vec<u8>,
    /// The certificate of the new member.
    pub cert_der: Vec<u8>,
    /// The key ring that encrypts datagrams.
    pub ring: CommittedKeyring,
    /// The members, in the encoding of the membership module.
    pub members: Vec<u8>,
    /// The current leader.
    pub leader: Option<NodeId>,
}

/// Reason to reject a joining node. No state was changed.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, thiserror::Error)]
pub enum JoinRefusal {
    /// The token's secret is not, or no longer, the secret of the cluster.
    #[error("the token is not valid for this cluster: run `weft token` on a member")]
    WrongToken,
    /// Another member has the name.
    #[error("{}", self.text_for(FrontEnd::PROGRAM))]
    NameTaken {
        /// The name.
        name: Name,
    },
    /// Another member has the id.
    #[error(
        "this node's id belongs to a living member: was its data directory copied? start with an empty one"
    )]
    IdTaken,
    /// There is no leader at the moment. Temporary.
    #[error("the cluster has no leader: nodes cannot join until a majority of its voters is up")]
    NoLeader,
    /// Too many nodes are joining. Temporary.
    #[error("too many nodes are joining at the same time")]
    Busy,
    /// The version of the joining node's program is too old or too new.
    #[error(
        "the cluster uses version {ours} of the join protocol, this node {VERSION}: use the cluster's version of weft"
    )]
    Version {
        /// The version that the cluster uses.
        ours: u8,
    },
    /// The cluster cannot decode the request.
    #[error(
        "the cluster cannot read this node's request: {reason}; use the cluster's version of weft"
    )]
    Malformed {
        /// The error of the decoder.
        reason: String,
    },
    /// The node to be replaced may be alive. Only a response to [`REPLACE_VERSION`].
    #[error("{}", self.text_for(FrontEnd::PROGRAM))]
    NotDown {
        /// The name.
        name: Name,
    },
}

impl JoinRefusal {
    /// Returns the text with the settings of a front end.
    #[doc(hidden)]
    pub fn text_for(&self, front: &FrontEnd) -> String {
        match self {
            Self::NameTaken { name } => format!(
                "a member is already named {name}: choose another name with {name_setting}, or add {replace} if this host replaces that node",
                name_setting = front.name,
                replace = front.replace
            ),
            Self::NotDown { name } => format!(
                "the node named {name} is not down, so it is not replaced: stop it and repeat the command, or choose another name with {name_setting}. A member that is alone cannot confirm the failure: there, run `weft node rm {name}`, and join with the new token",
                name_setting = front.name
            ),
            // It has no variant of its own, because the enum is released.
            Self::Malformed { reason } if self.is_behind_nat() => reason.clone(),
            Self::WrongToken
            | Self::IdTaken
            | Self::NoLeader
            | Self::Busy
            | Self::Version { .. }
            | Self::Malformed { .. } => self.to_string(),
        }
    }

    /// Returns the refusal of a cluster with a policy. Earlier releases print it, and later ones compare it, so it must not change.
    #[doc(hidden)]
    pub fn needs_policy() -> Self {
        let reason = "its networks have a policy, which needs weft 0.4.0 or later".to_owned();
        Self::Malformed { reason }
    }

    /// The same for a cluster in which a pair needs a tunnel.
    #[doc(hidden)]
    pub fn needs_paths() -> Self {
        let reason = "it has hosts behind NAT, which needs weft 0.4.0 or later".to_owned();
        Self::Malformed { reason }
    }

    /// Returns whether a node of this release repeats its request in the newer version.
    #[doc(hidden)]
    pub fn needs_newer_request(&self) -> bool {
        [Self::needs_policy(), Self::needs_paths()].contains(self)
    }

    /// Returns the refusal of a node behind NAT, with the reason why the cluster cannot reach it.
    #[doc(hidden)]
    pub fn behind_nat(why: &str) -> Self {
        let reason = format!("{BEHIND_NAT}{why}");
        Self::Malformed { reason }
    }

    /// Returns whether it was made by [`Self::behind_nat`].
    #[doc(hidden)]
    pub fn is_behind_nat(&self) -> bool {
        matches!(self, Self::Malformed { reason } if reason.starts_with(BEHIND_NAT))
    }

    /// Returns whether a retry is useless.
    pub fn is_final(&self) -> bool {
        match self {
            Self::WrongToken
            | Self::NameTaken { .. }
            | Self::IdTaken
            | Self::Version { .. }
            | Self::Malformed { .. }
            | Self::NotDown { .. } => true,
            Self::NoLeader | Self::Busy => false,
        }
    }
}
