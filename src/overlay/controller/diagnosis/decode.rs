//! Decodes the messages of a diagnosis without processing them, for fuzz tests.

use serde::{Serialize, de::DeserializeOwned};
use weft_cluster::NodeArrivals;
use weft_core::{
    diagnosis::{
        evidence::PlaceReport,
        replicas::{EntryHashes, ReplicaSummary},
        trace::Trace,
    },
    policy::NetworkDenials,
};

use super::{
    calls::DiagnosisQuery, light_nodes, node::ProbedReport, published::PortAnswer,
    sandboxes::ServerAnswer, trace::EndAnswer,
};

/// Decodes bytes as a query and as each answer, and encodes the results again.
pub(crate) fn decode_any(bytes: &[u8]) {
    round_trip::<DiagnosisQuery>(bytes);
    round_trip::<ProbedReport>(bytes);
    round_trip::<Vec<ServerAnswer>>(bytes);
    round_trip::<Vec<PortAnswer>>(bytes);
    round_trip::<Vec<PlaceReport>>(bytes);
    round_trip::<Trace>(bytes);
    round_trip::<EndAnswer>(bytes);
    round_trip::<ReplicaSummary>(bytes);
    round_trip::<EntryHashes>(bytes);
    round_trip::<NodeArrivals>(bytes);
    round_trip::<Vec<NetworkDenials>>(bytes);
    light_nodes::decode_any(bytes);
}

fn round_trip<T: Serialize + DeserializeOwned>(bytes: &[u8]) {
    if let Ok(message) = serde_json::from_slice::<T>(bytes) {
        std::hint::black_box(serde_json::to_vec(&message).ok());
    }
}
