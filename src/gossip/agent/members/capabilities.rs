//! The optional features that each node publishes at its start.

use std::collections::BTreeMap;

use weft_protocol::{
    model::{Name, NetworkId, NodeId, inserted},
    tables::CAPABILITIES,
};
use weft_transport::{Handle, Stopped};

/// The capability of nodes that carry the built-in network.
pub const BUILT_IN_CAPABILITY: &str = "cluster-tables";
/// Marks a node that has only members and the built-in network.
pub const LIGHT_CAPABILITY: &str = "light";
/// Maximum number of capabilities of a node that are shown. No version has as many.
const CAPABILITIES_MAX: usize = 64;

/// Returns the capabilities of all live nodes.
pub async fn of_live_nodes(handle: &Handle) -> Result<BTreeMap<NodeId, Vec<Name>>, Stopped> {
    let rows = handle.rows(CAPABILITIES).await?.into_iter();
    let capabilities = rows.map(|mut row| {
        row.record.capabilities.truncate(CAPABILITIES_MAX);
        (row.key, row.record.capabilities)
    });
    Ok(inserted(capabilities))
}

/// Removes the light nodes from a list. They answer no request about networks.
pub async fn remove_light_nodes<T>(
    handle: &Handle,
    members: &mut Vec<T>,
    id: impl Fn(&T) -> NodeId,
) -> Result<(), Stopped> {
    // The id of each light node is ephemeral.
    let candidates = Vec::from_iter(members.iter().map(&id).filter(|node| node.is_ephemeral()));
    if !candidates.is_empty() {
        let published = handle.records(CAPABILITIES, &candidates).await?;
        members.retain(|member| {
            let record = published.get(&id(member));
            !record.is_some_and(|record| is_light(&record.capabilities))
        });
    }
    Ok(())
}

pub fn is_light(capabilities: &[Name]) -> bool {
    has(capabilities, LIGHT_CAPABILITY)
}

/// Returns whether a node with these capabilities keeps a copy of a network.
pub(crate) fn carries(capabilities: &[Name], network: NetworkId) -> bool {
    if network == NetworkId::BUILT_IN {
        has(capabilities, BUILT_IN_CAPABILITY)
    } else {
        !is_light(capabilities)
    }
}

fn has(capabilities: &[Name], wanted: &str) -> bool {
    capabilities.iter().any(|name| name.as_str() == wanted)
}
