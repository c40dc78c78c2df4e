//! Every state change of a member is recorded as a transition, and the last transition equals the current state.

use std::collections::BTreeMap;

use weft_core::{
    membership::{Identity, MemberStatus, MemberTransition, TransitionCause, TransitionKind},
    model::{Instant, NodeId},
    node::Node,
};

use super::Violation;

const PROPERTY: &str = "every state change of a member is recorded as a transition";

/// The identity and state of each member.
type Shown = BTreeMap<NodeId, (Identity, MemberStatus)>;

/// The recorded transitions of each machine since its start, replayed.
#[derive(Default, Debug)]
pub struct Histories {
    replays: BTreeMap<usize, (u64, Shown)>,
    /// Number of replayed transitions.
    pub transitions: u64,
    violation: Option<String>,
}

impl Histories {
    /// Starts the replay from the current members of a started node, as a watcher does after a list.
    pub fn begin(&mut self, at: usize, node: &Node) {
        let listed = (node.membership().history().revision(), shown(node));
        self.replays.insert(at, listed);
    }

    /// Replays the new transitions of a machine and compares the result with its member list.
    pub fn follow(&mut self, at: usize, now: Instant, node: &Node) {
        let Some((revision, mut replay)) = self.replays.remove(&at) else {
            return;
        };
        let membership = node.membership();
        match membership.history().after(revision, usize::MAX) {
            Ok(revised) => {
                self.transitions += revised.len() as u64;
                for revised in revised {
                    self.replay(at, &mut replay, &revised.transition);
                }
            }
            Err(missed) => self.violate(format!("machine {at}: {missed}")),
        }
        let shown = shown(node);
        if replay != shown {
            let differs = shown
                .iter()
                .find(|(member, is)| replay.get(*member) != Some(*is));
            self.violate(format!(
                "machine {at} at {now:?}: member list and replayed transitions differ, first in {differs:?}"
            ));
        }
        let ends = |(member, is): (&NodeId, &(Identity, MemberStatus))| {
            let last = membership.history().last(*member);
            last.is_some_and(|last| (last.identity, last.state) == (is.0, Some(is.1)))
        };
        if !shown.iter().all(ends) {
            self.violate(format!(
                "machine {at} at {now:?}: the last transition of a member differs from its current state"
            ));
        }
        self.replays
            .insert(at, (membership.history().revision(), replay));
    }

    fn replay(&mut self, at: usize, replay: &mut Shown, transition: &MemberTransition) {
        let identity = transition.identity;
        let before = match transition.state {
            Some(state) => replay.insert(identity.node, (identity, state)),
            None => replay.remove(&identity.node),
        };
        // A node that rejoins reports itself that its previous incarnation has ended.
        let was_alive = before == Some((identity, MemberStatus::Alive));
        if transition.kind == TransitionKind::Down
            && was_alive
            && transition.cause != TransitionCause::SelfReport
        {
            self.violate(format!(
                "machine {at}: marked as down without being suspect first: {transition:?}"
            ));
        }
    }

    fn violate(&mut self, seen: String) {
        self.violation.get_or_insert(seen);
    }

    /// Checks the property.
    pub fn check(&self) -> Result<(), Violation> {
        Violation::fail_if_some(PROPERTY, self.violation.as_ref())
    }
}

fn shown(node: &Node) -> Shown {
    let membership = node.membership();
    let us = membership.as_member();
    membership
        .members()
        .map(|member| (member.identity.node, (member.identity, member.state)))
        .chain([(us.identity.node, (us.identity, us.state))])
        .collect()
}
