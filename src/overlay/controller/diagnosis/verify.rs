//! `weft debug verify`: compares the replicas and the kernels of all nodes.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use tokio::time::sleep;
use weft_cluster::{Context, ControllerError, NodeHealth, feature::NetworkFeatures};
use weft_core::diagnosis::{
    cluster::SilentMember,
    replicas::{self, Difference, EntryHashes, ReplicaSummary, Verification},
};

use super::{
    DiagnosisInputs,
    calls::{AskedMembers, DiagnosisClient, DiagnosisQuery, collect_answers},
};
use crate::DriverReports;

/// Number of comparisons that must show a difference, and the pause in which a change arrives.
const COMPARISONS: usize = 3;
const PAUSE: Duration = Duration::from_secs(1);
/// Maximum number of reported differences. The others are left out.
const DIFFERENCES_MAX: usize = 10_000;

/// The differences, each with the hash of the entry on its node.
type Differences = BTreeSet<(Difference, Option<u64>)>;

/// Compares the nodes with each other.
pub(crate) struct ReplicaVerifier {
    context: Context,
    health: Arc<NodeHealth>,
    features: NetworkFeatures,
    drivers: DriverReports,
    client: Arc<DiagnosisClient>,
}

impl ReplicaVerifier {
    pub(super) fn new(inputs: &DiagnosisInputs<'_>, client: &Arc<DiagnosisClient>) -> Arc<Self> {
        Arc::new(Self {
            context: inputs.cluster.context.clone(),
            health: inputs.cluster.health.clone(),
            features: inputs.cluster.features.clone(),
            drivers: inputs.drivers.clone(),
            client: client.clone(),
        })
    }

    pub(crate) async fn verify(&self) -> Result<Verification, ControllerError> {
        let members = self.client.asked_members().await?;
        let (mut result, mut lasting) = self.compare_nodes(&members).await?;
        for _ in 1..COMPARISONS {
            if lasting.is_empty() {
                break;
            }
            sleep(PAUSE).await;
            let (next, differences) = self.compare_nodes(&members).await?;
            lasting.retain(|it| differences.contains(it));
            result = next;
        }
        let lasting = lasting.into_iter().map(|(difference, _)| difference);
        result.differences = lasting.take(DIFFERENCES_MAX).collect();
        Ok(result)
    }

    async fn compare_nodes(
        &self,
        members: &AskedMembers,
    ) -> Result<(Verification, Differences), ControllerError> {
        let ask = |member| {
            self.client
                .ask::<ReplicaSummary>(member, &DiagnosisQuery::Replica)
        };
        let (summaries, mut silent) = collect_answers(members, ask).await;
        let networks = self.context.network_list().await?.into_iter();
        let networks: BTreeMap<_, _> = networks.map(|it| (it.id, it.name)).collect();
        let mut differences = Differences::new();
        for (node, summary) in &summaries {
            let missing = networks
                .iter()
                .filter(|(id, _)| !members[node].is_light() && !summary.networks.contains(id));
            let missing =
                missing.map(|(_, name)| (name.clone(), "its entries are not synced".to_owned()));
            for (network, text) in missing.chain(summary.kernel.iter().cloned()) {
                let difference = Difference {
                    node: members[node].name.clone(),
                    network: Some(network),
                    table: None,
                    key: None,
                    text,
                };
                differences.insert((difference, None));
            }
        }
        for ((network, table), groups) in replicas::differing_tables(&summaries) {
            let query = DiagnosisQuery::Entries((network, table.clone()));
            let mut usual = None;
            for group in groups {
                let (node, member) = (group[0], &members[&group[0]]);
                let entries: EntryHashes = match self.client.ask(member, &query).await {
                    Ok(entries) => entries,
                    Err(error) => {
                        let reason = member.explain(&error);
                        let name = member.name.clone();
                        silent.push(SilentMember { node, name, reason });
                        continue;
                    }
                };
                let usual = usual.get_or_insert_with(|| entries.clone());
                for (key, text, hash) in replicas::differing_entries(&entries, usual) {
                    let of_node = |node| Difference {
                        node: members[node].name.clone(),
                        network: networks.get(&network).cloned(),
                        table: Some(table.clone()),
                        key: Some(key.clone()),
                        text: text.to_owned(),
                    };
                    differences.extend(group.iter().map(|node| (of_node(node), hash)));
                }
            }
        }
        let result = Verification {
            nodes: summaries.len() as u64,
            entries: summaries.values().map(|it| it.entries).max().unwrap_or(0),
            differences: Vec::new(),
            silent,
        };
        Ok((result, differences))
    }

    pub(super) async fn summarise_replica(&self) -> Result<ReplicaSummary, ControllerError> {
        let mut summary = self.health.summarise_replica().await?;
        for (network, view) in self.drivers.dataplane(None).await? {
            let items = view.compared.into_iter();
            let items = items.chain(self.features.compare(network.id).await?);
            let texts = items.filter(|it| it.differs()).map(|it| it.describe());
            let texts = view.problem.into_iter().chain(texts).take(DIFFERENCES_MAX);
            summary
                .kernel
                .extend(texts.map(|text| (network.name.clone(), text)));
        }
        Ok(summary)
    }
}
