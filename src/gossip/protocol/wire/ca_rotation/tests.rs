//! CA rotations in a simulated cluster: members that are down or do not answer, and leaders that fail.

use proptest::prelude::*;
use rand::{Rng, RngExt, SeedableRng, rngs::StdRng};

use super::*;

const LIFE: Duration = Duration::from_hours(1);
const FORMER: &[u8] = b"former";
const NEXT: &[u8] = b"next";

/// A member with the CAs that it trusts, and the issuer of its certificate.
#[derive(Clone, Debug)]
struct Member {
    trusts: Vec<Vec<u8>>,
    version: u64,
    certified_by: Vec<u8>,
    live: bool,
}

/// The committed CA list, and the state of each member.
struct Cluster {
    agreed: CommittedAuthorities,
    members: BTreeMap<NodeId, Member>,
    now: Now,
}

impl Cluster {
    /// Creates a cluster in which the next CA has just been announced.
    fn announced(members: u64) -> Self {
        let member = Member {
            trusts: vec![FORMER.to_vec()],
            version: 0,
            certified_by: FORMER.to_vec(),
            live: true,
        };
        Self {
            agreed: CommittedAuthorities {
                version: 1,
                signs: FORMER.to_vec(),
                other: Some(OtherAuthority::Next {
                    cert_der: NEXT.to_vec(),
                    cross_der: b"next by former".to_vec(),
                }),
                skips_unreachable: false,
            },
            members: (1..=members)
                .map(|node| (NodeId(node), member.clone()))
                .collect(),
            now: Now::default(),
        }
    }

    fn member(&mut self, node: u64) -> &mut Member {
        self.members.get_mut(&NodeId(node)).unwrap()
    }

    fn present(&self) -> MembersByState {
        let (live, away): (Vec<_>, Vec<_>) =
            self.members.iter().partition(|(_, member)| member.live);
        let ids = |nodes: Vec<(&NodeId, &Member)>| nodes.into_iter().map(|(id, _)| *id).collect();
        MembersByState {
            live: ids(live),
            away: ids(away),
        }
    }

    fn pass(&mut self, time: Duration) {
        self.now.instant += time;
        self.now.wall.0 += u64::try_from(time.as_millis()).unwrap();
    }

    /// Requests the next step and performs it. `answers` selects the members that respond. Checks the invariants of
    /// the step.
    fn step(
        &mut self,
        change: &mut CaRotationPlanner,
        mut answers: impl FnMut(NodeId) -> bool,
    ) -> CaRotationStep {
        let step = change.step(&self.agreed, &self.present(), self.now);
        let force = self.agreed.skips_unreachable;
        match &step {
            CaRotationStep::Distribute(members) => {
                for node in members.iter().filter(|node| answers(**node)) {
                    let member = self.members.get_mut(node).unwrap();
                    member.trusts = self.agreed.trusted().into_iter().map(Vec::from).collect();
                    member.version = self.agreed.version;
                    member.certified_by.clone_from(&self.agreed.signs);
                    let has = MemberTrust {
                        version: self.agreed.version,
                        certified: true,
                    };
                    change.handle_trust(*node, has);
                }
                self.pass(Duration::from_millis(10));
            }
            CaRotationStep::Promote => {
                let mut live = self.members.values().filter(|member| member.live);
                let next = NEXT.to_vec();
                assert!(force || live.all(|member| member.trusts.contains(&next)));
                self.agreed.version += 1;
                self.agreed.signs = next;
                self.agreed.other = Some(OtherAuthority::Former {
                    cert_der: FORMER.to_vec(),
                    cross_der: b"next by former".to_vec(),
                    since: self.now.wall,
                });
            }
            CaRotationStep::Retire => {
                let run_out = |since| elapsed(since, self.now.wall) > LIFE;
                let Some(OtherAuthority::Former { since, .. }) = &self.agreed.other else {
                    panic!("no former CA to remove");
                };
                let mut members = self.members.values();
                let all = members.all(|member| member.certified_by == NEXT);
                assert!(force || all || run_out(*since));
                self.agreed.version += 1;
                self.agreed.other = None;
            }
            CaRotationStep::Wait(pause, _) => self.pass(*pause),
            CaRotationStep::Done => assert_eq!(self.agreed.trusted(), [NEXT]),
        }
        step
    }

    fn until_done(&mut self, change: &mut CaRotationPlanner, most: usize) -> Vec<CaRotationStep> {
        let mut steps = Vec::new();
        while steps.last() != Some(&CaRotationStep::Done) && steps.len() < most {
            steps.push(self.step(change, |_all| true));
        }
        steps
    }
}

#[test]
fn rotation_waits_for_all_members_at_each_step() {
    let mut cluster = Cluster::announced(3);
    let mut change = CaRotationPlanner::new(LIFE);

    let steps = cluster.until_done(&mut change, 100);

    let all = CaRotationStep::Distribute((1..=3).map(NodeId).collect());
    let wanted = [
        all.clone(),
        CaRotationStep::Promote,
        all.clone(),
        CaRotationStep::Retire,
        all,
        CaRotationStep::Done,
    ];
    assert_eq!(steps, wanted);
}

#[test]
fn silent_live_member_delays_the_rotation() {
    let mut cluster = Cluster::announced(3);
    let mut change = CaRotationPlanner::new(LIFE);

    for _ in 0..200 {
        let step = cluster.step(&mut change, |node| node != NodeId(2));

        if let CaRotationStep::Wait(_, members) = step {
            assert_eq!(members, BTreeSet::from([NodeId(2)]));
        }
    }

    assert_eq!(cluster.agreed.version, 1);
    cluster.until_done(&mut change, 100);
    assert_eq!(cluster.agreed.version, 3);
}

#[test]
fn former_ca_stays_trusted_until_a_down_member_returns() {
    let mut cluster = Cluster::announced(3);
    cluster.member(2).live = false;
    let mut change = CaRotationPlanner::new(LIFE);

    cluster.until_done(&mut change, 100);
    assert_eq!(
        cluster.agreed.trusted(),
        [NEXT, FORMER],
        "the next CA is active, the former one still trusted"
    );
    cluster.member(2).live = true;
    cluster.until_done(&mut change, 100);

    assert_eq!(cluster.agreed.trusted(), [NEXT]);
}

#[test]
fn member_with_expired_certificate_does_not_delay_the_rotation() {
    let mut cluster = Cluster::announced(3);
    cluster.member(2).live = false;
    let mut change = CaRotationPlanner::new(LIFE);
    cluster.until_done(&mut change, 10);

    cluster.pass(LIFE);
    cluster.until_done(&mut change, 100);

    assert_eq!(cluster.agreed.trusted(), [NEXT]);
}

#[test]
fn forced_rotation_finishes_in_limited_time() {
    let mut cluster = Cluster::announced(4);
    cluster.agreed.skips_unreachable = true;
    cluster.member(3).live = false;
    let mut change = CaRotationPlanner::new(LIFE);

    while cluster.step(&mut change, |node| node != NodeId(2)) != CaRotationStep::Done {
        assert!(cluster.now.instant < Instant::default() + 4 * STEP_TIMEOUT);
    }
}

#[test]
fn next_leader_continues_an_interrupted_rotation() {
    for after in 0..6 {
        let mut cluster = Cluster::announced(3);
        let mut lost = CaRotationPlanner::new(LIFE);
        for _ in 0..after {
            cluster.step(&mut lost, |_all| true);
        }

        let steps = cluster.until_done(&mut CaRotationPlanner::new(LIFE), 100);

        assert_eq!(
            steps.last(),
            Some(&CaRotationStep::Done),
            "after {after}: {steps:?}"
        );
        assert_eq!(cluster.agreed.version, 3);
    }
}

/// Randomly starts and stops members and replaces the leader.
fn disturb(cluster: &mut Cluster, change: &mut CaRotationPlanner, rng: &mut impl Rng) {
    let members = cluster.members.len() as u64;
    let node = rng.random_range(1..=members);
    match rng.random_range(0..10) {
        0 => cluster.member(node).live = false,
        1 | 2 => cluster.member(node).live = true,
        3 => *change = CaRotationPlanner::new(LIFE),
        4 => cluster.pass(Duration::from_secs(rng.random_range(0..600))),
        _ => {}
    }
}

proptest! {
    /// `Cluster::step` checks the invariants.
    #[test]
    fn rotation_finishes_despite_failures_and_locks_out_no_member(seed in any::<u64>(), members in 1u64..6) {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut cluster = Cluster::announced(members);
        let mut change = CaRotationPlanner::new(LIFE);

        for _ in 0..100 {
            disturb(&mut cluster, &mut change, &mut rng);
            let mut answering = StdRng::seed_from_u64(rng.random());
            if cluster.step(&mut change, |_| answering.random_bool(0.7)) == CaRotationStep::Done {
                return Ok(());
            }
        }
        for node in 1..=members {
            cluster.member(node).live = true;
        }

        let steps = cluster.until_done(&mut change, 1_000);
        prop_assert_eq!(steps.last(), Some(&CaRotationStep::Done));
    }
}
