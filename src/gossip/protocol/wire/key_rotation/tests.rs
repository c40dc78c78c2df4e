//! Key rotations in a simulated cluster: members that do not answer, interrupted and concurrent rotations.

use proptest::prelude::*;
use rand::{RngExt, SeedableRng, rngs::StdRng};

use super::*;
use crate::wire::keyring::{ClusterKey, Keyring};

/// The committed key ring, and the version that each member has.
struct Cluster {
    ring: CommittedKeyring,
    /// The ring version of each live member except the one that rotates.
    members: BTreeMap<NodeId, u64>,
    now: Instant,
    rng: StdRng,
    added: usize,
}

impl Cluster {
    fn new(members: u64, seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let first = KeyId(rng.random());
        Self {
            ring: CommittedKeyring {
                version: 0,
                keys: Keyring::new(first, ClusterKey::random(&mut rng)),
            },
            members: (1..=members).map(|node| (NodeId(node), 0)).collect(),
            now: Instant::default(),
            rng,
            added: 0,
        }
    }

    fn alive(&self) -> BTreeSet<NodeId> {
        self.members.keys().copied().collect()
    }

    fn seals(&self) -> KeyId {
        self.ring.keys.primary().0
    }

    fn begin(&self, goal: KeyRotationGoal) -> KeyRotationPlanner {
        KeyRotationPlanner::new(goal, self.now)
    }

    /// Requests the next step and performs it. `answers` selects the members that respond. Returns the step.
    fn step(
        &mut self,
        rotation: &mut KeyRotationPlanner,
        answers: impl Fn(NodeId) -> bool,
    ) -> KeyRotationStep {
        let step = rotation.step(&self.ring, &self.alive(), self.now);
        match &step {
            KeyRotationStep::Add => {
                let id = self.ring.keys.free_id();
                let key = ClusterKey::random(&mut self.rng);
                self.ring.keys.add(id, key);
                self.ring.version += 1;
                self.added += 1;
                rotation.handle_added(id);
            }
            KeyRotationStep::Promote(id) => {
                assert!(self.ring.keys.promote(*id));
                self.ring.version += 1;
            }
            KeyRotationStep::Retire => {
                self.ring.keys.retire();
                self.ring.version += 1;
            }
            KeyRotationStep::Distribute {
                members_behind,
                within,
                ..
            } => {
                assert!(*within <= DISTRIBUTE_FOR);
                for node in members_behind.iter().filter(|node| answers(**node)) {
                    let has = self.ring.version;
                    self.members.insert(*node, has);
                    rotation.handle_version(*node, has);
                }
            }
            KeyRotationStep::Pause(pause) => self.now += *pause,
            KeyRotationStep::Done(_) | KeyRotationStep::Overtaken => {}
        }
        step
    }

    fn finish(&mut self, rotation: &mut KeyRotationPlanner) -> Vec<KeyRotationStep> {
        let mut steps = Vec::new();
        while !matches!(
            steps.last(),
            Some(KeyRotationStep::Done(_) | KeyRotationStep::Overtaken)
        ) {
            steps.push(self.step(rotation, |_all| true));
        }
        steps
    }
}

fn is_distribute(step: &KeyRotationStep) -> bool {
    matches!(step, KeyRotationStep::Distribute { .. })
}

#[test]
fn keys_are_distributed_before_they_are_used_or_removed() {
    let mut cluster = Cluster::new(3, 1);
    let mut rotation = cluster.begin(KeyRotationGoal::Replace);

    let steps = cluster.finish(&mut rotation);

    let key = cluster.seals();
    assert!(
        is_distribute(&steps[1]) && is_distribute(&steps[3]) && is_distribute(&steps[5]),
        "{steps:?}"
    );
    assert_eq!(
        (&steps[0], &steps[2]),
        (&KeyRotationStep::Add, &KeyRotationStep::Promote(key))
    );
    assert_eq!(
        steps[4..],
        [
            KeyRotationStep::Retire,
            steps[5].clone(),
            KeyRotationStep::Done(key)
        ]
    );
    assert_eq!(cluster.ring.keys.keys().count(), 1);
}

#[test]
fn interrupted_rotation_is_continued_without_a_second_key() {
    let mut cluster = Cluster::new(3, 1);
    let first = cluster.seals();
    let mut lost = cluster.begin(KeyRotationGoal::Rotate);
    cluster.step(&mut lost, |node| node == NodeId(1));
    cluster.step(&mut lost, |node| node == NodeId(1));
    let added = cluster.ring.keys.newest();
    drop(lost);

    let mut next = cluster.begin(KeyRotationGoal::Rotate);
    let steps = cluster.finish(&mut next);

    assert!(is_distribute(&steps[0]), "{steps:?}");
    assert_eq!((cluster.added, cluster.seals()), (1, added));
    assert!(cluster.ring.keys.get(first).is_some());
}

#[test]
fn replacement_never_uses_an_existing_key() {
    let mut cluster = Cluster::new(3, 1);
    let mut lost = cluster.begin(KeyRotationGoal::Rotate);
    cluster.step(&mut lost, |_all| true);
    let known_to_the_removed = cluster.ring.keys.newest();

    let mut next = cluster.begin(KeyRotationGoal::Replace);
    cluster.finish(&mut next);

    assert_ne!(cluster.seals(), known_to_the_removed);
    assert_eq!(cluster.ring.keys.get(known_to_the_removed), None);
}

#[test]
fn rotation_waits_a_limited_time_for_silent_members() {
    let mut cluster = Cluster::new(3, 1);
    let mut rotation = cluster.begin(KeyRotationGoal::Rotate);

    let mut last = KeyRotationStep::Add;
    while !matches!(last, KeyRotationStep::Done(_) | KeyRotationStep::Overtaken) {
        last = cluster.step(&mut rotation, |node| node != NodeId(2));
    }

    assert_eq!(last, KeyRotationStep::Done(cluster.seals()));
    let behind = rotation.behind(cluster.ring.version, &cluster.alive());
    assert_eq!(behind, BTreeSet::from([NodeId(2)]));
    let passed = cluster.now.since_start();
    assert!(passed >= 2 * DISTRIBUTE_FOR, "{passed:?}");
    assert!(passed < 2 * DISTRIBUTE_FOR + 2 * RETRY_AFTER, "{passed:?}");
}

#[test]
fn rotation_does_not_wait_for_down_members() {
    let mut cluster = Cluster::new(3, 1);
    let mut rotation = cluster.begin(KeyRotationGoal::Rotate);
    cluster.step(&mut rotation, |_none| false);
    cluster.step(&mut rotation, |node| node != NodeId(2));

    cluster.members.remove(&NodeId(2));
    cluster.finish(&mut rotation);

    assert!(cluster.now.since_start() <= RETRY_AFTER);
}

#[test]
fn rotation_fails_if_its_key_is_removed() {
    let mut cluster = Cluster::new(1, 1);
    let mut rotation = cluster.begin(KeyRotationGoal::Replace);
    cluster.step(&mut rotation, |_all| true);
    cluster.ring.keys.retire();

    let steps = cluster.finish(&mut rotation);

    assert_eq!(steps.last(), Some(&KeyRotationStep::Overtaken));
    assert_eq!(cluster.added, 1);
}

#[test]
fn rotation_is_due_after_its_interval_or_an_interruption() {
    let mut cluster = Cluster::new(0, 1);
    let every = Duration::from_hours(12);
    let at = |seconds: u64| UnixMillis(seconds * 1000);
    let due = |cluster: &Cluster, now| is_due(&cluster.ring, at(100), at(now), every);

    assert!(!due(&cluster, 100 + 43_199));
    assert!(due(&cluster, 100 + 43_200));
    assert!(!due(&cluster, 0), "the clock was set back");
    let mut lost = cluster.begin(KeyRotationGoal::Rotate);
    cluster.step(&mut lost, |_all| true);
    assert!(
        !due(&cluster, 100 + 29),
        "the rotation may still be running"
    );
    assert!(due(&cluster, 100 + 30));
}

proptest! {
    /// Runs interrupted rotations with lost responses. A key becomes primary only when all live members have it or
    /// their time has passed. No unnecessary key is added, and the last rotation finishes.
    #[test]
    fn interruptions_and_lost_responses_never_promote_a_key_early(
        seed in any::<u64>(),
        members in 0_u64..6,
        cuts in prop::collection::vec((any::<bool>(), 0_usize..12), 0..6),
    ) {
        let mut cluster = Cluster::new(members, seed);
        let mut replacements = 0;
        for (replace, steps) in cuts {
            let goal = if replace { KeyRotationGoal::Replace } else { KeyRotationGoal::Rotate };
            replacements += usize::from(replace);
            let mut rotation = cluster.begin(goal);
            for _ in 0..steps {
                walk(&mut cluster, &mut rotation)?;
            }
        }
        let (before, left) = (cluster.seals(), cluster.ring.keys.newest());
        let known = cluster.added;

        let mut last = cluster.begin(KeyRotationGoal::Rotate);
        let steps = cluster.finish(&mut last);

        prop_assert!(matches!(steps.last(), Some(KeyRotationStep::Done(_))), "{:?}", steps);
        prop_assert_ne!(cluster.seals(), before);
        prop_assert_eq!(cluster.added - known, usize::from(left == before));
        prop_assert!(cluster.added <= 7 + replacements);
        prop_assert!(cluster.members.values().all(|has| *has == cluster.ring.version));
    }
}

/// Performs one step in which random responses are lost.
fn walk(cluster: &mut Cluster, rotation: &mut KeyRotationPlanner) -> Result<(), TestCaseError> {
    let lost = cluster.rng.random::<u64>();
    let began = cluster.now;
    let (seals, version) = (cluster.seals(), cluster.ring.version);
    let step = cluster.step(rotation, |node| lost >> (node.0 % 64) & 1 == 0);
    if let KeyRotationStep::Promote(key) = step {
        let all_have = cluster.members.values().all(|has| *has >= version);
        let waited = rotation
            .distribution
            .as_ref()
            .is_some_and(|distribution| began >= distribution.until);
        prop_assert!(all_have || waited);
        prop_assert!(key.is_after(seals));
    }
    Ok(())
}
