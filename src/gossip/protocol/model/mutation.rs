//! Mutations: deliberate defects, which prove that the simulator's checkers detect them.
//!
//! Some are not defects, but switch off an optimisation: `SkipSuspectNotification`, `SkipUpdatePush`, `SkipListRepair`,
//! `SkipListRequest`, `IgnoreOwnPartition`, `IgnoreStalls` and `KeepSilentNeighbours`. The cluster still converges, so the module
//! `extensions` of the simulator's tests has a check for each.
//!
//! Debug builds and builds with the feature `mutations` contain them. In other builds the checks are compiled to `false`.

/// A rule that is broken, or a part that is switched off.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Mutation {
    /// The timer of a refuted suspicion still expires (a defect of foca 2.0 that membership works around).
    RunRefutedTimer,
    /// A claim that a member is down is accepted immediately, from any node.
    AcceptIndirectClaims,
    /// A suspected member is not notified of the suspicion.
    SkipSuspectNotification,
    /// Joins, refutations, leaves and failures are not pushed, only piggybacked on probes.
    SkipUpdatePush,
    /// A node does not request members that the hash in an ack shows to be missing.
    SkipListRepair,
    /// A starting node does not request the complete member list.
    SkipListRequest,
    /// A node that was partitioned gossips the members that it marked down, and accepts no correction.
    IgnoreOwnPartition,
    /// A node that was stalled does not extend the deadlines of other members.
    IgnoreStalls,
    /// A suspicion without a refutation never expires.
    NeverExpireSuspicion,
    /// A truncated sync response is marked as complete, so the log entries that it lacks count as received.
    CompleteTruncatedLog,
    /// A replica below a floor does not receive the list of current log entries.
    SkipSnapshot,
    /// If two nodes own a key, the version that was written or received first is visible.
    IgnoreOrder,
    /// A log entry is not pushed past ring neighbours that do not answer.
    KeepSilentNeighbours,
    /// A digest contains its last item twice, which is malformed.
    DuplicateDigestItem,
    /// Failure detection keeps its speed while this node or a member is overloaded.
    IgnoreOverload,
}

#[expect(non_upper_case_globals, reason = "they stand for variants")]
impl Mutation {
    /// Former name of [`Self::AcceptIndirectClaims`].
    #[deprecated(note = "renamed to `AcceptIndirectClaims`")]
    pub const BelieveHearsay: Self = Self::AcceptIndirectClaims;
    /// Former name of [`Self::SkipSuspectNotification`].
    #[deprecated(note = "renamed to `SkipSuspectNotification`")]
    pub const TellNoSuspect: Self = Self::SkipSuspectNotification;
    /// Former name of [`Self::SkipUpdatePush`].
    #[deprecated(note = "renamed to `SkipUpdatePush`")]
    pub const PushNoNews: Self = Self::SkipUpdatePush;
    /// Former name of [`Self::SkipListRepair`].
    #[deprecated(note = "renamed to `SkipListRepair`")]
    pub const RepairNothing: Self = Self::SkipListRepair;
    /// Former name of [`Self::SkipListRequest`].
    #[deprecated(note = "renamed to `SkipListRequest`")]
    pub const AskForNoList: Self = Self::SkipListRequest;
    /// Former name of [`Self::IgnoreOwnPartition`].
    #[deprecated(note = "renamed to `IgnoreOwnPartition`")]
    pub const DoubtNothing: Self = Self::IgnoreOwnPartition;
    /// Former name of [`Self::NeverExpireSuspicion`].
    #[deprecated(note = "renamed to `NeverExpireSuspicion`")]
    pub const EndNoSuspicion: Self = Self::NeverExpireSuspicion;
    /// Former name of [`Self::CompleteTruncatedLog`].
    #[deprecated(note = "renamed to `CompleteTruncatedLog`")]
    pub const CoverHoles: Self = Self::CompleteTruncatedLog;
    /// Former name of [`Self::KeepSilentNeighbours`].
    #[deprecated(note = "renamed to `KeepSilentNeighbours`")]
    pub const StayWithSilent: Self = Self::KeepSilentNeighbours;
    /// Former name of [`Self::DuplicateDigestItem`].
    #[deprecated(note = "renamed to `DuplicateDigestItem`")]
    pub const TellTwice: Self = Self::DuplicateDigestItem;
}

/// The active mutation; none except in tests of the checkers.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Mutated {
    #[cfg(any(debug_assertions, feature = "mutations"))]
    by: Option<Mutation>,
}

impl Mutated {
    /// Activates a mutation.
    #[cfg(any(debug_assertions, feature = "mutations"))]
    pub fn by(mutation: Mutation) -> Self {
        Self { by: Some(mutation) }
    }

    /// Returns whether this mutation is active.
    #[cfg(any(debug_assertions, feature = "mutations"))]
    pub(crate) fn has(self, mutation: Mutation) -> bool {
        self.by == Some(mutation)
    }

    /// Returns `false`: mutations are not compiled in.
    #[cfg(not(any(debug_assertions, feature = "mutations")))]
    pub(crate) fn has(self, _mutation: Mutation) -> bool {
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[expect(deprecated, reason = "callers may use the former names")]
    fn former_name_works_as_value_and_as_pattern() {
        assert_eq!(Mutation::CoverHoles, Mutation::CompleteTruncatedLog);
        assert!(matches!(
            Mutation::AcceptIndirectClaims,
            Mutation::BelieveHearsay
        ));
    }
}
