//! `weft network prune`.

use std::time::Duration;

use serde::Serialize;

use super::{consistency, error::CliError, output::Output};
use crate::{
    api::{
        client::Client,
        http::{
            members::MemberState,
            types::{Code, Failure, SyncState},
        },
    },
    core::model::Name,
};

/// How long this node waits for the endpoints of a network.
const SYNCED_WITHIN: Duration = Duration::from_secs(5);

/// Result of the command.
#[derive(Serialize)]
struct PrunedNetworks {
    /// The networks without endpoints.
    unused: Vec<Name>,
    /// Whether they were removed.
    removed: bool,
}

/// Removes the networks without endpoints. Removes none if this node may not see all endpoints.
pub(super) async fn prune(client: &Client, output: Output, dry_run: bool) -> Result<(), CliError> {
    consistency::ensure(client, output, true).await?;
    let not_ready = |message: String| Err(Failure::new(Code::NotReady, message).into());
    let members = client.members().await?;
    if let Some(down) = members
        .iter()
        .find(|member| member.state == MemberState::Down)
    {
        let name = down
            .name
            .as_ref()
            .map_or_else(|| down.node.to_string(), Name::to_string);
        return not_ready(format!(
            "node {name} is down, so its endpoints are not visible: start it, remove it with `weft node rm {name}`, or use `weft network rm`"
        ));
    }
    let mut unused = Vec::new();
    for network in client.networks().await? {
        let detail = client
            .network_until_synced(network.name.as_str(), SYNCED_WITHIN)
            .await?;
        if !detail.endpoints.is_empty() {
            continue;
        }
        if detail.sync != Some(SyncState::Synced) {
            return not_ready(format!(
                "network {} is not synced on this node, so endpoints may be missing: try again, or use `weft network rm`",
                network.name
            ));
        }
        unused.push(network.name);
    }
    if !dry_run {
        for name in &unused {
            client.network_remove(name.as_str()).await?;
        }
    }
    let pruned = PrunedNetworks {
        unused,
        removed: !dry_run,
    };
    output.answer(&pruned, show)?;
    Ok(())
}

fn show(pruned: &PrunedNetworks) -> String {
    if pruned.unused.is_empty() {
        return "all networks have endpoints".to_owned();
    }
    let what = if pruned.removed {
        "removed"
    } else {
        "would be removed"
    };
    let lines = pruned.unused.iter();
    lines
        .map(|name| format!("network {name} {what}\n"))
        .collect()
}
