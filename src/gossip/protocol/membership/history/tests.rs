//! Which transitions are stored, and what is dropped at the limits.

use super::*;
use crate::{membership::Membership, model::Boot};

fn identity(node: u64, boot: u32, rejoin: u16) -> Identity {
    Identity {
        node: NodeId(node),
        addr: ([10, 0, 0, 7], 9338).into(),
        boot: Boot(boot),
        rejoin,
    }
}

fn member((boot, rejoin): (u32, u16), incarnation: u16, state: MemberStatus) -> SwimMember {
    SwimMember {
        identity: identity(7, boot, rejoin),
        state,
        incarnation,
        since: Instant::default(),
    }
}

fn transition(node: u64, kind: TransitionKind, state: Option<MemberStatus>) -> MemberTransition {
    MemberTransition {
        at: Instant::default(),
        kind,
        cause: TransitionCause::Update(NodeId(1)),
        identity: identity(node, 1, 0),
        state,
        incarnation: 0,
        moved_from: None,
    }
}

impl TransitionLog {
    fn suspect(&mut self, node: u64) {
        let suspected = transition(node, TransitionKind::Suspected, Some(MemberStatus::Suspect));
        self.record(None, suspected);
    }

    fn kept(&self, node: u64) -> &StoredTransitions {
        &self.members[&NodeId(node)]
    }

    /// Returns the number of stored transitions, and checks the index of superseded ones.
    fn stored(&self) -> usize {
        let members = self.members.values();
        let stored: usize = members.map(|kept| kept.transitions.len()).sum();
        assert_eq!(stored, self.members.len() + self.superseded.len());
        stored
    }
}

fn machine(boot: u32) -> Membership {
    let config = crate::membership::MembershipConfig::lan();
    Membership::new(config, identity(1, boot, 0), 1, Instant::default())
}

#[test]
fn each_change_has_a_transition_type() {
    use MemberStatus::{Alive, Down, Left, Suspect};
    let first = |incarnation, state| member((1, 0), incarnation, state);
    let rejoined = |state| member((1, 1), 0, state);
    let restarted = |state| member((2, 0), 0, state);
    for (before, after, expected) in [
        (None, first(0, Alive), Some(TransitionKind::Joined)),
        (None, first(0, Suspect), Some(TransitionKind::Suspected)),
        (None, first(0, Down), Some(TransitionKind::Down)),
        (None, first(0, Left), Some(TransitionKind::Left)),
        (Some(first(0, Alive)), first(0, Alive), None),
        (
            Some(first(0, Alive)),
            first(0, Suspect),
            Some(TransitionKind::Suspected),
        ),
        (Some(first(0, Suspect)), first(0, Suspect), None),
        (
            Some(first(0, Suspect)),
            first(1, Suspect),
            Some(TransitionKind::Suspected),
        ),
        (
            Some(first(0, Suspect)),
            first(1, Alive),
            Some(TransitionKind::Refuted),
        ),
        (
            Some(first(0, Suspect)),
            rejoined(Alive),
            Some(TransitionKind::Returned),
        ),
        (
            Some(first(0, Alive)),
            first(1, Alive),
            Some(TransitionKind::Refuted),
        ),
        (
            Some(first(3, Alive)),
            rejoined(Alive),
            Some(TransitionKind::Returned),
        ),
        (
            Some(first(0, Alive)),
            restarted(Alive),
            Some(TransitionKind::Restarted),
        ),
        (
            Some(first(0, Suspect)),
            restarted(Alive),
            Some(TransitionKind::Restarted),
        ),
        (
            Some(first(0, Suspect)),
            first(0, Down),
            Some(TransitionKind::Down),
        ),
        (Some(first(0, Down)), first(1, Down), None),
        (
            Some(first(0, Down)),
            rejoined(Down),
            Some(TransitionKind::Down),
        ),
        (
            Some(first(0, Down)),
            first(0, Left),
            Some(TransitionKind::Left),
        ),
        (
            Some(first(0, Down)),
            first(0, Alive),
            Some(TransitionKind::Returned),
        ),
        (
            Some(first(0, Down)),
            restarted(Alive),
            Some(TransitionKind::Returned),
        ),
        (
            Some(first(0, Left)),
            restarted(Suspect),
            Some(TransitionKind::Suspected),
        ),
    ] {
        let found = transition_kind(before.as_ref(), &after);

        assert_eq!(found, expected, "{before:?} to {after:?}");
    }
}

#[test]
fn member_history_keeps_newest_and_counts_dropped() {
    let mut history = TransitionLog::new(0);
    history.suspect(8);
    for _ in 0..MEMBER_TRANSITIONS_MAX + 10 {
        history.suspect(7);
    }

    let kept = history.kept(7);

    assert_eq!(kept.transitions.len(), MEMBER_TRANSITIONS_MAX);
    assert_eq!(kept.dropped, 10);
    assert_eq!(
        kept.transitions.back().unwrap().revision,
        history.recent.newest()
    );
    assert_eq!(history.kept(8).transitions.len(), 1);
    assert_eq!(history.stored(), MEMBER_TRANSITIONS_MAX + 1);
}

#[test]
fn limit_drops_oldest_but_keeps_last_transition_of_each_member() {
    let mut history = TransitionLog::new(0);
    let members = 1_000;
    for _ in 0..MEMBER_TRANSITIONS_MAX {
        for node in 0..members {
            history.suspect(node);
        }
    }

    assert_eq!(history.stored(), SUPERSEDED_MAX + members as usize);
    let kept = (0..members).map(|node| history.kept(node).transitions.len());
    let (least, most) = (kept.clone().min().unwrap(), kept.max().unwrap());
    assert!(most - least <= 1, "{least} to {most}");
    // A quiet member keeps its last transition, however many changes the others have.
    history.suspect(members);
    for _ in 0..2 * MEMBER_TRANSITIONS_MAX {
        for node in 0..members {
            history.suspect(node);
        }
    }
    assert_eq!(history.kept(members).transitions.len(), 1);
}

#[test]
fn removed_member_loses_history_and_watchers_are_notified() {
    let mut machine = machine(1);
    for _ in 0..5 {
        machine.swim.history_mut().suspect(7);
    }
    let before = machine.history().revision();

    let expired = transition(7, TransitionKind::Expired, None);
    machine.swim.history_mut().record(None, expired);

    assert_eq!(machine.history().of(NodeId(7)), None);
    assert_eq!(machine.swim.history_mut().stored(), 1);
    let received = machine.history().after(before, 10).unwrap();
    assert_eq!(received.len(), 1);
    assert_eq!(received[0].transition, expired);
    // Its earlier transitions are removed too.
    assert_eq!(
        machine.history().after(before - 1, 10),
        Err(TransitionsDropped { oldest: before })
    );
    for _ in 0..RECENT_MAX {
        machine.swim.history_mut().suspect(8);
    }
    assert!(machine.swim.history_mut().expired.is_empty());
}

#[test]
fn watcher_receives_each_transition_once_or_an_error() {
    let mut machine = machine(1);
    for node in 0..RECENT_MAX as u64 + 5 {
        machine.swim.history_mut().suspect(10 + node);
    }
    let newest = machine.history().revision();
    let oldest = newest - RECENT_MAX as u64;

    assert_eq!(
        machine.history().after(oldest - 1, 1),
        Err(TransitionsDropped { oldest })
    );
    let first = machine.history().after(oldest, 2).unwrap();
    let rest = machine.history().after(oldest + 2, usize::MAX).unwrap();
    let revisions = |received: &[RevisedTransition]| {
        received.iter().map(|one| one.revision).collect::<Vec<_>>()
    };
    assert_eq!(revisions(&first), [oldest + 1, oldest + 2]);
    assert_eq!(first[0].transition.identity.node, NodeId(15));
    assert_eq!(rest.len(), RECENT_MAX - 2);
    assert_eq!(machine.history().after(newest, 9), Ok(Vec::new()));
    assert!(machine.history().after(newest + 1, 9).is_err());
}

#[test]
fn dropped_transitions_of_a_member_are_reported_to_watcher() {
    let mut machine = machine(1);
    let began = machine.history().revision();
    for _ in 0..MEMBER_TRANSITIONS_MAX + 1 {
        machine.swim.history_mut().suspect(7);
    }

    let missed = machine.history().after(began, usize::MAX);

    let oldest = began + 1;
    assert_eq!(missed, Err(TransitionsDropped { oldest }));
    let received = machine.history().after(oldest, usize::MAX).unwrap();
    assert_eq!(received.len(), MEMBER_TRANSITIONS_MAX);
}

#[test]
fn revision_of_former_start_is_rejected() {
    let mut before = machine(1_000);
    let mut after = machine(1_001);
    for _ in 0..10 {
        before.swim.history_mut().suspect(7);
        after.swim.history_mut().suspect(7);
    }

    assert!(
        after
            .history()
            .after(before.history().revision(), 100)
            .is_err()
    );
}
