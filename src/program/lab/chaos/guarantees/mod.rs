//! The guarantees of tables that `docs/reference/guarantees.md` names. Each has clients that record a history, and a check without IO.
//!
//! | guarantee | clients | check |
//! |---|---|---|
//! | last write wins | `contenders` | `last_write_wins` |
//! | claims | `claims` | in the same file |
//! | complete reads | `readers` | `complete_reads` |
//! | complete watches | `watchers` | `complete_watches` |
//! | replication on demand | `replicators` | `replication_on_demand` |
//! | current copies | `current_copies` | in the same file |
//! | expiry, endpoint entries | `lifetimes` | a comparison of sets, in the same file |
//!
//! [`super::entries`] checks durability and convergence. Times are milliseconds since the start of the run.
//!
//! **Invariant:** a case that a fault or a slow machine can explain is neither a violation nor counted as judged.

mod claims;
mod complete_reads;
mod complete_watches;
mod contenders;
mod current_copies;
mod last_write_wins;
mod lifetimes;
mod readers;
mod replication_on_demand;
mod replicators;
mod watchers;

use std::{collections::BTreeSet, path::PathBuf, time::Duration};

use anyhow::Context;
use futures_util::future::OptionFuture;
use serde::Serialize;
use weft_api::http::types::Blob;

use self::{
    claims::Claimants,
    contenders::Contenders,
    current_copies::CopyReaders,
    lifetimes::{LifetimeClients, LifetimeKind},
    readers::Readers,
    replicators::Replicators,
    watchers::Watchers,
};
use super::{
    detection::MemberViews,
    history::Recorder,
    impatience::Impatience,
    report::{ChaosCheck, ChaosReport},
};
use crate::{
    cluster::{LabCluster, NodeSlot, recovery::RECOVERED_WITHIN},
    conditions::ProgramBuild,
    error::ToolFailure,
};

/// The releases that lack these guarantees, and that an abandoned request can damage.
pub(super) const RELEASES_WITHOUT: [&str; 4] = ["0.1.", "0.2.", "0.3.", "0.4."];
/// The same for claims.
pub(super) const RELEASES_WITHOUT_CLAIMS: [&str; 5] = ["0.1.", "0.2.", "0.3.", "0.4.", "0.5."];

/// How many cases the checks have judged.
#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct JudgedCases {
    /// Winners that were compared with the entry of another owner.
    pub(super) conflicts: u64,
    /// Entries whose time was read before and after a restart of their owner.
    pub(super) restored_entries: u64,
    /// Claims that a later one has ended.
    pub(super) lost_claims: u64,
    pub(super) reads: u64,
    /// Those of the reads that were the first of a restarted node.
    pub(super) reads_after_start: u64,
    pub(super) resumed_watches: u64,
    /// Those of the watches whose revision came from another node.
    pub(super) moved_watches: u64,
    pub(super) demands: u64,
    /// Those of the demands that the faults made impossible.
    pub(super) impossible_demands: u64,
    /// Reads of healthy nodes.
    pub(super) healthy_reads: u64,
    /// Entries that had to vanish or to stay.
    pub(super) expiring_entries: u64,
    pub(super) endpoint_entries: u64,
}

pub(super) struct GuaranteeClients {
    contenders: Contenders,
    claimants: Option<Claimants>,
    readers: Readers,
    watchers: Watchers,
    replicators: Replicators,
    copies: CopyReaders,
    expiring: Option<LifetimeClients>,
    of_endpoints: Option<LifetimeClients>,
}

impl GuaranteeClients {
    /// Starts the clients, and writes the entries for the first round.
    pub(super) async fn start(
        cluster: &LabCluster,
        recorder: &Recorder,
        impatience: &Impatience,
        report: &ChaosReport,
    ) -> anyhow::Result<Self> {
        let seed = report.seed;
        let slots = &cluster.slots;
        let mut clients = Self {
            contenders: Contenders::start(slots, recorder, impatience, seed),
            claimants: match report.claims_skipped {
                Some(_) => None,
                None => Claimants::start(slots, seed).await,
            },
            readers: Readers::new(slots, recorder),
            watchers: Watchers::start(slots, seed)?,
            replicators: Replicators::start(slots, recorder, seed),
            copies: CopyReaders::start(slots, recorder),
            expiring: LifetimeClients::start(LifetimeKind::Ttl, slots).await,
            of_endpoints: LifetimeClients::start(LifetimeKind::Endpoint, cluster.daemons()).await,
        };
        clients.prepare_round(RECOVERED_WITHIN).await?;
        Ok(clients)
    }

    /// Checks the last round of a report in the recovered cluster, and prepares the next one.
    pub(super) async fn check(
        &mut self,
        report: &mut ChaosReport,
        views: &MemberViews,
        limit: Duration,
    ) {
        let faults = &report.faults;
        let round = &faults[faults.partition_point(|fault| fault.round < report.rounds)..];
        let judged = &mut report.judged;
        // The reads end first and are judged last, when the transitions of members that explain them have arrived.
        let reads = self.readers.end_round();
        let of_winners = self.contenders.check(faults, judged, limit).await;
        let of_claims = match &self.claimants {
            Some(claimants) => claimants.check(&mut judged.lost_claims, limit).await,
            None => Ok(()),
        };
        let of_watches = self.watchers.check(judged, limit).await;
        let of_demands =
            replication_on_demand::check(&self.replicators.take(), round, &report.nodes, judged);
        let of_copies = self.copies.check(judged);
        let disturbances = complete_reads::Disturbances {
            faults: round,
            regarded_down: views.regarded_down_since(reads.since_ms),
            has_nat: !report.nat.is_empty(),
        };
        let of_reads = complete_reads::check(&reads.reads, &disturbances, &report.nodes, judged);
        let (expiring, of_endpoints) = tokio::join!(
            OptionFuture::from(self.expiring.as_ref().map(|clients| clients.check(
                round,
                &mut judged.expiring_entries,
                limit
            ))),
            OptionFuture::from(self.of_endpoints.as_ref().map(|clients| clients.check(
                round,
                &mut judged.endpoint_entries,
                limit
            )))
        );
        report.add_result(ChaosCheck::Expiry, expiring.unwrap_or(Ok(())));
        report.add_result(ChaosCheck::EndpointEntries, of_endpoints.unwrap_or(Ok(())));
        report.add_result(ChaosCheck::LastWriteWins, of_winners);
        report.add_result(ChaosCheck::Claims, of_claims);
        report.add_result(ChaosCheck::CompleteReads, of_reads);
        report.add_result(ChaosCheck::CompleteWatches, of_watches);
        report.add_result(ChaosCheck::ReplicationOnDemand, of_demands);
        report.add_result(ChaosCheck::CurrentCopies, of_copies);
        if report.is_clean() {
            let prepared = self.prepare_round(limit).await;
            let prepared =
                prepared.context(ToolFailure("cannot prepare the next round".to_owned()));
            report.add_result(ChaosCheck::Convergence, prepared);
        }
    }

    async fn prepare_round(&mut self, limit: Duration) -> anyhow::Result<()> {
        self.contenders.add_keys().await;
        for clients in self.expiring.iter().chain(&self.of_endpoints) {
            clients.begin_round(limit).await?;
        }
        self.readers.begin_round(limit).await
    }
}

/// Returns why a run that changes between these programs cannot check the guarantees. The subject of such a run is the upgrade,
/// and the known faults of the older release would end it.
pub(super) async fn reason_to_skip(
    programs: &BTreeSet<&PathBuf>,
    lacking: &[&str],
) -> Option<String> {
    for program in programs {
        let version = match ProgramBuild::of(program).await {
            Ok(build) => build.version,
            Err(error) => return Some(error.to_string()),
        };
        if lacking.iter().any(|release| version.starts_with(release)) {
            return Some(format!(
                "the nodes change their program, and release {version} lacks these guarantees"
            ));
        }
    }
    None
}

/// Returns the interval of a client that runs on each node. Above five nodes, the cluster has the same total rate.
fn per_node(interval: Duration, slots: &[NodeSlot]) -> Duration {
    interval * slots.len().max(5) as u32 / 5
}

fn text(blob: &Blob) -> String {
    String::from_utf8_lossy(&blob.0).into_owned()
}

#[cfg(test)]
mod fixtures {
    use crate::{
        chaos::report::{FaultReport, NodeReport},
        faults::FaultKind,
    };

    /// Returns a fault that begins at 1 s, is in effect from 1.1 s, and ends at 5 s.
    pub(super) fn fault(kind: FaultKind, nodes: &[usize]) -> FaultReport {
        FaultReport {
            in_effect_ms: Some(1_100),
            end_ms: 5_000,
            ..FaultReport::begin(kind, nodes.to_vec(), false, 1_000)
        }
    }

    pub(super) fn nodes() -> [NodeReport; 3] {
        ["n1", "n2", "n3"].map(|name| NodeReport {
            name: name.to_owned(),
            ..NodeReport::default()
        })
    }
}
