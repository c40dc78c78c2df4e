//! SWIM cluster membership, built on the `foca` crate. No other module uses foca.
//!
//! foca probes members, suspects them and gossips. Its dissemination is neither fast nor complete enough, so this
//! module adds:
//!
//! - **Refuted suspicions** are dropped before foca sees their timer. foca 2.0 would otherwise notify a healthy
//!   member that it is down.
//! - **Repeated datagrams:** a ping is sent again every few milliseconds until its ack arrives. Most other datagrams
//!   are sent twice, and the receiver drops the second copy.
//! - **Stream ping:** a member that does not answer a probe is asked on a stream before it is suspected.
//! - **Ring neighbours:** a predecessor that is silent for longer than the digest interval is probed at once, so that
//!   crash detection does not depend on the random probe order (see `neighbours`).
//! - **Suspect notification:** a node that starts to suspect a member sends it the suspicion repeatedly, so that it
//!   can refute. The nearest nodes on the ring do so too, because the suspecting node may be the one that cannot
//!   reach the member. So does each node that receives a datagram from a suspect, because foca never ends a suspicion
//!   that it only received.
//! - **Pushed updates:** joins, refutations, failures and leaves are sent at once to both neighbours on a ring of all
//!   members and to two random members. A receiver forwards each update once. Without packet loss, the ring alone
//!   reaches every member. A large cluster combines updates (see `push_batch`), and repeats them only with packet loss.
//! - **Down claims of other nodes** are treated as suspicions first. The member is accepted as down if it does not
//!   refute in time. In a real crash, the suspicion arrives long before the claim (see `swim::incoming`). Claims from before
//!   the end of a partition leave the member more time.
//! - **Leaves and address changes** are accepted only from the member itself, on a stream (see `direct_confirmation`).
//! - **Partitioned nodes:** a node that receives no packets, or that was declared down, assumes that it was
//!   partitioned. It does not gossip which members it marked down, and their next packet marks them alive again.
//! - **Overload:** a node with late timers extends its probes and suspicions, and a member that was slow to
//!   refute gets more time (see `overload`).
//! - **Rejoin:** a member that was declared down and still sends packets is notified. It returns with a higher rejoin
//!   count.
//! - **Member list repair:** an ack carries a hash of the members that its sender sees. A node whose own hash stays
//!   different requests the sender's list.
//! - **Reconnect:** while no member answers, all known members are contacted without a time limit. Members that are
//!   down are contacted now and then, so that a partition of any length heals.
//!
//! `Membership` decodes records, drops their duplicates and answers queries. `Swim` runs the protocol and owns its state.
//! `FocaAdapter` is the only caller of foca.
//!
//! **Invariant:** only authenticated records reach this module, because any SWIM packet can add a member.

mod config;
mod contact;
mod direct_confirmation;
mod duplicates;
mod foca_adapter;
mod history;
mod identity;
mod local_pause;
mod neighbours;
mod outbox;
mod output;
mod overload;
mod packet;
mod probe;
mod probe_stats;
mod push_batch;
mod state_machine;
mod suspicions;
mod swim;
mod table;
mod timer_queue;
mod tunables;

pub use config::{MembershipConfig, Profile, UnknownProfile};
pub use foca_adapter::ClusterSizeTuning;
pub use history::{
    MEMBER_TRANSITIONS_MAX, MemberHistory, MemberTransition, MemberTransitions, RECENT_MAX,
    RevisedTransition, TransitionCause, TransitionKind, TransitionsDropped,
};
pub use identity::{Identity, MemberStatus, MemberUpdate, SwimMember};
pub use output::{MembershipError, MembershipEvent, MembershipStats, OutgoingRecord, PacketError};
pub use probe_stats::{MemberHealth, PROBES_MAX};
pub use state_machine::Membership;
pub(crate) use table::LARGE_ABOVE;
pub(crate) use tunables::read_time;
pub use tunables::{TUNABLES, Tunable, TunableError, TunableOverride, TunableValue};

#[cfg(test)]
mod tests;
