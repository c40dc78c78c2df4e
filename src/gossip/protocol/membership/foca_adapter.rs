//! The adapter for the `foca` crate. All calls into foca go through it.

use std::{
    num::{NonZeroU8, NonZeroUsize},
    time::Duration,
};

use foca::{Foca, NoCustomBroadcast, Notification, PeriodicParams, Timer};
use rand::rngs::StdRng;

use super::{
    Identity, MemberUpdate, MembershipConfig,
    packet::{ACK_HASH_LEN, PREAMBLE_LEN, Packet, PacketCodec},
};
use crate::{model::Instant, wire::record::BODY_MAX};

/// Settings that depend on the size of the cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ClusterSizeTuning {
    /// Number of live nodes, this one included.
    pub nodes: usize,
    /// How often one update is gossiped (SWIM §4.1).
    pub retransmissions: u8,
}

/// The requests of foca in one or more calls, in order.
#[derive(Debug, Default)]
pub(super) struct FocaOutput {
    /// Packets to send, with preamble.
    pub(super) packets: Vec<(Identity, Vec<u8>)>,
    /// Timers to return to foca, with their delay.
    pub(super) timers: Vec<(Timer<Identity>, Duration)>,
    /// Our incarnation from the newest packet. foca has no other way to read it.
    pub(super) incarnation: Option<u16>,
}

impl FocaOutput {
    /// Adds the output of a later call.
    pub(super) fn append(&mut self, later: Self) {
        self.packets.extend(later.packets);
        self.timers.extend(later.timers);
        self.incarnation = later.incarnation.or(self.incarnation);
    }

    /// Returns whether foca started to suspect a member.
    pub(super) fn has_new_suspect(&self) -> bool {
        let mut timers = self.timers.iter();
        timers.any(|(timer, _)| matches!(timer, Timer::ChangeSuspectToDown { .. }))
    }
}

impl foca::Runtime<Identity> for FocaOutput {
    /// Ignored: changes are read from foca's member list, which also contains suspicions and incarnations.
    fn notify(&mut self, _notification: Notification<'_, Identity>) {}

    fn send_to(&mut self, to: Identity, data: &[u8]) {
        if let Ok(packet) = Packet::read(data) {
            self.incarnation = Some(packet.header.src_incarnation);
        }
        self.packets.push((to, data.to_vec()));
    }

    fn submit_after(&mut self, timer: Timer<Identity>, after: Duration) {
        self.timers.push((timer, after));
    }
}

/// foca's state machine.
///
/// An error of foca is logged and has no other effect: packets are validated before, so only an outdated timer can cause one.
pub(super) struct FocaAdapter {
    foca: Foca<Identity, PacketCodec, StdRng, NoCustomBroadcast>,
    /// Number of live nodes, this one included, for which gossip is tuned.
    nodes: usize,
    /// The next gossip timer and its deadline, while there are no updates to send. So an idle node wakes for probes and
    /// digests only.
    gossip: Option<(Instant, Timer<Identity>)>,
}

impl FocaAdapter {
    pub(super) fn new(config: &MembershipConfig, identity: Identity, rng: StdRng) -> Self {
        Self {
            foca: Foca::new(identity, foca_config(config, 1), rng, PacketCodec),
            nodes: 1,
            gossip: None,
        }
    }

    /// Returns the identity of this node. foca renews it when other nodes have declared it down.
    pub(super) fn identity(&self) -> Identity {
        *self.foca.identity()
    }

    /// Returns the state of all members, as foca stores it.
    pub(super) fn members(&self) -> impl Iterator<Item = MemberUpdate> {
        let members = self.foca.iter_membership_state();
        members.map(MemberUpdate::from_foca)
    }

    /// Handles a packet with its preamble.
    pub(super) fn handle_packet(&mut self, packet: &[u8]) -> FocaOutput {
        self.call(|foca, output| foca.handle_data(packet, output))
    }

    /// Handles a timer of an earlier output.
    pub(super) fn handle_timer(&mut self, timer: Timer<Identity>) -> FocaOutput {
        self.call(|foca, output| foca.handle_timer(timer, output))
    }

    /// Applies updates, and gossips them if `spread`.
    pub(super) fn apply(
        &mut self,
        updates: impl IntoIterator<Item = MemberUpdate>,
        spread: bool,
    ) -> FocaOutput {
        let updates = updates.into_iter().map(MemberUpdate::to_foca);
        self.call(|foca, output| foca.apply_many(updates, spread, output))
    }

    /// Requests the member list of a member, and announces this node to it.
    pub(super) fn announce(&mut self, to: Identity) -> FocaOutput {
        self.call(|foca, output| foca.announce(to, output))
    }

    /// Replaces the identity of this node.
    pub(super) fn change_identity(&mut self, identity: Identity) -> FocaOutput {
        self.call(|foca, output| foca.change_identity(identity, output))
    }

    /// Removes a member that is down. foca ignores updates about such a member.
    pub(super) fn forget(&mut self, member: Identity) {
        let _no_output = self.handle_timer(Timer::RemoveDown(member));
    }

    /// Adapts gossip to the number of live nodes.
    pub(super) fn tune(&mut self, config: &MembershipConfig, nodes: usize) {
        if nodes == self.nodes {
            return;
        }
        self.nodes = nodes;
        log_error(self.foca.set_config(foca_config(config, nodes)));
    }

    /// Returns the settings for the current size of the cluster.
    pub(super) fn size_tuning(&self, config: &MembershipConfig) -> ClusterSizeTuning {
        ClusterSizeTuning {
            nodes: self.nodes,
            retransmissions: config.retransmissions_for(self.nodes),
        }
    }

    /// Keeps the gossip timer until there are updates to send.
    pub(super) fn hold_gossip(&mut self, due: Instant, timer: Timer<Identity>) {
        self.gossip = Some((due, timer));
    }

    /// Returns the gossip timer if there are updates, with the time at which the periodic timer would have expired.
    pub(super) fn release_gossip(
        &mut self,
        now: Instant,
        every: Duration,
    ) -> Option<(Instant, Timer<Identity>)> {
        if self.foca.updates_backlog() == 0 {
            return None;
        }
        let (due, timer) = self.gossip.take()?;
        let passed = now.saturating_duration_since(due).div_duration_f64(every);
        Some((due + every.mul_f64(passed.ceil()), timer))
    }

    fn call(
        &mut self,
        call: impl FnOnce(
            &mut Foca<Identity, PacketCodec, StdRng, NoCustomBroadcast>,
            &mut FocaOutput,
        ) -> Result<(), foca::Error>,
    ) -> FocaOutput {
        let mut output = FocaOutput::default();
        log_error(call(&mut self.foca, &mut output));
        output
    }
}

fn log_error(handled: Result<(), foca::Error>) {
    if let Err(error) = handled {
        tracing::debug!(%error, "foca rejected its input, ignored");
    }
}

fn foca_config(config: &MembershipConfig, nodes: usize) -> foca::Config {
    let at_least_one = |number: usize| NonZeroUsize::new(number).unwrap_or(NonZeroUsize::MIN);
    let retransmissions = config.retransmissions_for(nodes);
    foca::Config {
        probe_period: config.probe_period,
        probe_rtt: config.probe_timeout,
        num_indirect_probes: at_least_one(config.indirect_probes),
        max_transmissions: NonZeroU8::new(retransmissions).unwrap_or(NonZeroU8::MIN),
        suspect_to_down_after: config.suspect_for,
        // `Swim::remove_departed` removes members, because it also limits their number.
        remove_down_after: None,
        // An ack gets its hash after foca has filled it.
        max_packet_size: at_least_one(PREAMBLE_LEN + BODY_MAX - ACK_HASH_LEN),
        notify_down_members: true,
        periodic_announce: Some(PeriodicParams {
            frequency: config.announce_every,
            num_members: NonZeroUsize::MIN,
        }),
        // The timer `ContactDownMember` does this, because foca would also contact members that have left.
        periodic_announce_to_down_members: None,
        periodic_gossip: Some(PeriodicParams {
            frequency: config.gossip_every,
            num_members: at_least_one(config.gossip_to),
        }),
    }
}
