//! The answers of light nodes to the questions of a diagnosis. They know only their own faults and their copy of the tables.

use std::time::Duration;

use serde_json::json;
use weft_agent::light::{LightFault, LightQuery, LightReplica};
use weft_cluster::calls::AskError;
use weft_core::{
    diagnosis::{
        Diagnosis, Finding, Severity,
        cluster::NodeReport,
        fault::{FaultCode, FaultSubject},
        replicas::{EntryHashes, ReplicaSummary},
    },
    model::Name,
    wire::codec,
};
use weft_transport::{
    MemberView,
    streams::{Dialer, Service},
};

use super::{calls::DiagnosisQuery, node::ProbedReport};

/// Asks a light node, and returns the JSON with which a daemon would answer.
pub(super) async fn ask(
    dialer: &Dialer,
    member: &MemberView,
    name: &Name,
    query: &DiagnosisQuery,
    limit: Duration,
) -> Result<Vec<u8>, AskError> {
    let call = |query: LightQuery| {
        dialer.call(
            member.node,
            member.addr,
            Service::Keys,
            query.to_request(),
            limit,
        )
    };
    let answer = match query {
        DiagnosisQuery::Report { .. } => {
            let faults: Vec<LightFault> = codec::decode(&call(LightQuery::Faults).await?)?;
            let mut report = NodeReport {
                node: member.node,
                name: name.clone(),
                diagnosis: Diagnosis {
                    findings: faults.into_iter().map(finding).collect(),
                    skipped: Vec::new(),
                },
                tunnels: Vec::new(),
            };
            report
                .diagnosis
                .skip_dataplane("the node has no data plane");
            json!(ProbedReport {
                report,
                failures: Some(Vec::new())
            })
        }
        DiagnosisQuery::Replica => {
            let replica: LightReplica = codec::decode(&call(LightQuery::Replica).await?)?;
            json!(ReplicaSummary {
                networks: replica.networks.into_iter().collect(),
                digests: replica.digests,
                entries: replica.entries,
                kernel: Vec::new(),
            })
        }
        DiagnosisQuery::Entries(table) => {
            let answer = call(LightQuery::Entries(table.clone())).await?;
            json!(codec::decode::<EntryHashes>(&answer)?)
        }
        // It has no containers.
        DiagnosisQuery::Denials(_) => json!([]),
        DiagnosisQuery::Serve { .. }
        | DiagnosisQuery::LimitsPort { .. }
        | DiagnosisQuery::ProbePorts { .. }
        | DiagnosisQuery::AwayAt(_)
        | DiagnosisQuery::Observe(_)
        | DiagnosisQuery::TracePort(_)
        | DiagnosisQuery::PathEnd(_)
        | DiagnosisQuery::Arrivals => {
            return Err(AskError::Failed(
                "it is a light node, which has only members and tables".to_owned(),
            ));
        }
    };
    Ok(answer.to_string().into_bytes())
}

/// Decodes bytes as each answer, for fuzz tests.
pub(super) fn decode_any(bytes: &[u8]) {
    let faults = codec::decode::<Vec<LightFault>>(bytes).unwrap_or_default();
    let findings = Vec::from_iter(faults.into_iter().map(finding));
    let digests = codec::decode::<LightReplica>(bytes).map(|replica| replica.digests);
    let hashes = codec::decode::<EntryHashes>(bytes);
    std::hint::black_box(json!([findings, digests.ok(), hashes.ok()]));
}

fn finding(fault: LightFault) -> Finding {
    let code = serde_json::from_value(json!(fault.code)).unwrap_or(FaultCode::External);
    let severity = if fault.is_problem {
        Severity::Problem
    } else {
        Severity::Warning
    };
    code.fault(severity, FaultSubject::ThisNode, fault.text)
        .into()
}
