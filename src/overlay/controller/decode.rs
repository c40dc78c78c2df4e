//! Decodes stream messages without processing them. Entry point for fuzz tests.

use weft_agent::light::LightQuery;
use weft_cluster::{MessageDirection, calls::requests::MemberRequest};
use weft_core::wire::codec;
use weft_transport::streams::Service;

use crate::{bench::BenchReply, diagnosis};

/// Decodes bytes as every type that a service may receive or return, and encodes each result again.
///
/// Messages of the network database are tested with [`Node::handle_stream`](weft_core::node::Node::handle_stream).
pub fn decode_any(service: Service, direction: MessageDirection, bytes: &[u8]) -> Vec<Vec<u8>> {
    let mut read = weft_cluster::decode_any(service, direction, bytes);
    if service == Service::Keys && direction == MessageDirection::Answer {
        diagnosis::decode_any(bytes);
        read.extend(codec::decode::<BenchReply>(bytes).map(|reply| codec::encode(&reply)));
    } else if service == Service::Keys
        && let Ok(MemberRequest::Diagnose(query)) = codec::decode(bytes)
    {
        diagnosis::decode_any(&query);
    } else if service == Service::Keys
        && let Some(Ok(query)) = LightQuery::from_request(bytes)
    {
        read.push(query.to_request().into());
    }
    read
}
