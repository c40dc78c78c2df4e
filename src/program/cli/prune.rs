//! `weft network prune`.

use std::time::Duration;

use serde::Serialize;
use weft_api::{
    client::{Client, ClientError},
    http::{
        members::MemberState,
        types::{Code, Failure, SyncState},
    },
};
use weft_core::{model::Name, tables::is_reserved};

use super::{error::CliError, output::Output};

/// How long this node waits for the networks, and for the endpoints of each one.
const SYNCED_WITHIN: Duration = Duration::from_secs(5);

/// Result of the command.
#[derive(Serialize)]
struct PrunedNetworks {
    /// The networks that are not in use.
    unused: Vec<Name>,
    /// Whether they were removed.
    removed: bool,
}

/// Removes the networks without endpoints, services and entries of users. Removes none if this node may not see all of them.
pub(super) async fn prune(client: &Client, output: Output, dry_run: bool) -> Result<(), CliError> {
    let not_ready = |message: String| Err(Failure::new(Code::NotReady, message).into());
    if !client.confirm(SYNCED_WITHIN).await?.is_confirmed() {
        let message = "no leader has confirmed the list of networks: try again; `weft cluster voters` shows the voters";
        return Err(Failure::new(Code::NoLeader, message).into());
    }
    // The leader also lists members that this node has not seen since its start.
    let (seen, admitted) = (client.members().await?, client.voters().await?.nodes);
    let seen = seen
        .into_iter()
        .filter(|member| member.state == MemberState::Down);
    let admitted = admitted.into_iter().filter(|member| !member.up);
    let mut down = seen
        .map(|member| (member.node, member.name))
        .chain(admitted.map(|member| (member.node, member.name)));
    if let Some((node, name)) = down.next() {
        let name = name.map_or_else(|| node.to_string(), |name| name.to_string());
        return not_ready(format!(
            "node {name} is down, so its endpoints are not visible: start it, remove it with `weft node rm {name}`, or use `weft network rm`"
        ));
    }
    // A daemon of an older release has no services.
    let services = match client.services(None).await {
        Err(ClientError::Refused(failure)) if failure.code == Code::NoSuchRoute => Vec::new(),
        services => services?,
    };
    let mut unused = Vec::new();
    for network in client.networks().await? {
        let detail = client
            .network_until_synced(network.name.as_str(), SYNCED_WITHIN)
            .await?;
        if !detail.endpoints.is_empty() || services.iter().any(|it| it.network == network.name) {
            continue;
        }
        if detail.sync != Some(SyncState::Synced) {
            return not_ready(format!(
                "network {} is not synced on this node, so endpoints may be missing: try again, or use `weft network rm`",
                network.name
            ));
        }
        let tables = client.tables(network.name.as_str()).await?;
        if tables.iter().all(|table| is_reserved(&table.name)) {
            unused.push(network.name);
        }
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
        return "all networks have endpoints, services or table entries".to_owned();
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
