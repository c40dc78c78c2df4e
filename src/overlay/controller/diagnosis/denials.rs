//! `weft policy denied`: asks all nodes for the flows without a permission.

use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use weft_cluster::{Context, ControllerError};
use weft_core::{
    diagnosis::cluster::SilentMember,
    model::NetworkId,
    policy::{NetworkDenials, NetworkPolicy},
};

use super::{
    DiagnosisInputs,
    calls::{DiagnosisClient, DiagnosisQuery, collect_answers},
};
use crate::Policies;

/// `GET /v1/policy/denied`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct DenialReport {
    /// The networks with a policy.
    pub networks: Vec<NetworkDenials>,
    /// The members whose flows are missing.
    pub silent: Vec<SilentMember>,
}

/// Collects the denied flows of all nodes.
pub(crate) struct DenialCollector {
    context: Context,
    policies: Arc<Policies>,
    client: Arc<DiagnosisClient>,
}

impl DenialCollector {
    pub(super) fn new(inputs: &DiagnosisInputs<'_>, client: &Arc<DiagnosisClient>) -> Arc<Self> {
        Arc::new(Self {
            context: inputs.cluster.context.clone(),
            policies: inputs.policies.clone(),
            client: client.clone(),
        })
    }

    pub(crate) async fn denials(
        &self,
        network: Option<&str>,
    ) -> Result<DenialReport, ControllerError> {
        let mut records = self.context.one_network_or_all(network).await?;
        records.retain(|record| NetworkPolicy::of(record).is_active());
        if records.is_empty() {
            return Ok(DenialReport::default());
        }
        let members = self.client.asked_members().await?;
        let query = DiagnosisQuery::Denials(records.iter().map(|record| record.id).collect());
        let ask = |member| self.client.ask::<Vec<NetworkDenials>>(member, &query);
        let (answers, silent) = collect_answers(&members, ask).await;
        let mut reports: Vec<_> = answers.into_values().flatten().collect();
        let mut networks = Vec::new();
        for record in records {
            let own = reports.extract_if(.., |report| report.network == record.name);
            let own = own.collect();
            let snapshot = self.policies.snapshot(&record).await?;
            networks.push(snapshot.merge_denials(&record, own));
        }
        Ok(DenialReport { networks, silent })
    }

    pub(super) async fn own_denials(
        &self,
        networks: &[NetworkId],
    ) -> Result<Vec<NetworkDenials>, ControllerError> {
        let mut reports = Vec::new();
        for network in networks {
            reports.extend(self.policies.own_denials(*network).await?);
        }
        Ok(reports)
    }
}
