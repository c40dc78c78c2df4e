//! Identity and state of a member.

use std::net::SocketAddr;

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::model::{Boot, Instant, NodeId};

/// One incarnation of a node: its id, address, boot and rejoin count.
///
/// Of two identities of one node, the one with the greater (boot, rejoin) is valid.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Encode, Decode)]
pub struct Identity {
    /// Id of the node.
    pub node: NodeId,
    /// Address for datagrams and streams.
    pub addr: SocketAddr,
    /// Number of the program start.
    pub boot: Boot,
    /// How often this boot was declared down although it was running, and rejoined. The names of its logs stay the
    /// same.
    pub rejoin: u16,
}

impl Identity {
    /// Returns whether this identity replaces `other`. The address is compared last, so that all nodes decide alike.
    pub fn is_newer_than(&self, other: &Self) -> bool {
        (self.boot, self.rejoin, self.addr) > (other.boot, other.rejoin, other.addr)
    }
}

impl foca::Identity for Identity {
    type Addr = NodeId;

    fn renew(&self) -> Option<Self> {
        let rejoin = self.rejoin.checked_add(1)?;
        Some(Self { rejoin, ..*self })
    }

    fn addr(&self) -> NodeId {
        self.node
    }

    fn win_addr_conflict(&self, adversary: &Self) -> bool {
        self.is_newer_than(adversary)
    }
}

/// State of a member.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Encode, Decode, Serialize, Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum MemberStatus {
    /// It answers probes.
    Alive,
    /// It did not answer a probe and has not refuted yet (SWIM §4.2). It still counts as alive.
    Suspect,
    /// It did not refute a suspicion in time.
    Down,
    /// It left the cluster on purpose.
    Left,
}

impl MemberStatus {
    /// Returns whether the member counts as alive. A suspect does.
    pub fn is_alive(self) -> bool {
        match self {
            Self::Alive | Self::Suspect => true,
            Self::Down | Self::Left => false,
        }
    }
}

/// A SWIM update: the state of one member, as nodes send it to each other.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Encode, Decode)]
pub struct MemberUpdate {
    /// The member.
    pub identity: Identity,
    /// How often the member refuted a suspicion with this identity (SWIM §4.2).
    pub incarnation: u16,
    /// Its state.
    pub state: MemberStatus,
}

impl MemberUpdate {
    pub(super) fn to_foca(self) -> foca::Member<Identity> {
        let state = match self.state {
            MemberStatus::Alive => foca::State::Alive,
            MemberStatus::Suspect => foca::State::Suspect,
            MemberStatus::Down | MemberStatus::Left => foca::State::Down,
        };
        foca::Member::new(self.identity, self.incarnation, state)
    }

    pub(super) fn from_foca(member: &foca::Member<Identity>) -> Self {
        let state = match member.state() {
            foca::State::Alive => MemberStatus::Alive,
            foca::State::Suspect => MemberStatus::Suspect,
            foca::State::Down => MemberStatus::Down,
        };
        Self {
            identity: *member.id(),
            incarnation: member.incarnation(),
            state,
        }
    }
}

/// A row of the member table.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SwimMember {
    /// The member.
    pub identity: Identity,
    /// Its state.
    pub state: MemberStatus,
    /// How often it refuted a suspicion with this identity.
    pub incarnation: u16,
    /// Start of the current state.
    pub since: Instant,
}

impl SwimMember {
    /// Returns the update that other nodes receive about this member.
    pub fn to_update(&self) -> MemberUpdate {
        MemberUpdate {
            identity: self.identity,
            incarnation: self.incarnation,
            state: self.state,
        }
    }
}

/// The state of this node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct OwnState {
    pub(super) identity: Identity,
    pub(super) incarnation: u16,
    pub(super) has_left: bool,
}

impl OwnState {
    pub(super) fn new(identity: Identity) -> Self {
        Self {
            identity,
            incarnation: 0,
            has_left: false,
        }
    }

    /// Returns the state as other nodes should see it.
    pub(super) fn to_update(self) -> MemberUpdate {
        MemberUpdate {
            identity: self.identity,
            incarnation: self.incarnation,
            state: if self.has_left {
                MemberStatus::Left
            } else {
                MemberStatus::Alive
            },
        }
    }

    /// Returns whether a claim declares the current identity of this node down.
    pub(super) fn is_declared_down(&self, claim: &MemberUpdate) -> bool {
        claim.state == MemberStatus::Down
            && claim.identity.node == self.identity.node
            && !self.identity.is_newer_than(&claim.identity)
    }
}
