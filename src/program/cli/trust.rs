//! `weft secret`, `weft keys` and `weft node`.

use weft_api::{
    client::Client,
    http::{
        trust::{KeyRotationReport, Keys, RemovedMember},
        types::Member,
    },
};
use weft_core::model::Name;
use weft_transport::trust::SharedSecrets;

use super::{
    args::{KeysCommand, NodeCommand},
    error::CliError,
    members,
    output::Output,
    several::{for_each, print_ids, with_full_id},
    status::show_certificate,
    transitions,
};

pub(super) fn secret(output: Output) -> Result<(), CliError> {
    let secret = SharedSecrets::generate().map_err(anyhow::Error::from)?;
    Ok(output.answer(&serde_json::json!({ "secret": secret }), |_| secret.clone())?)
}

pub(super) async fn keys(
    client: &Client,
    output: Output,
    command: KeysCommand,
) -> Result<(), CliError> {
    match command {
        KeysCommand::Ls => output.answer(&client.keys().await?, show_keys)?,
        KeysCommand::Rotate { retire } => {
            output.answer(&client.keys_rotate(retire).await?, show_rotated)?;
        }
    }
    Ok(())
}

pub(super) async fn node(
    client: &Client,
    output: Output,
    command: NodeCommand,
) -> Result<(), CliError> {
    match command {
        NodeCommand::Ls { quiet: false } => members::list(client, output).await,
        NodeCommand::Ls { quiet: true } => print_ids(output, members::ids(client).await?),
        NodeCommand::Inspect { nodes } => {
            for_each(output, nodes, async |node| {
                transitions::inspect(client, output, node).await
            })
            .await
        }
        NodeCommand::Add { host } => members::add(client, output, &host).await,
        NodeCommand::Label { changes } => members::label(client, output, changes).await,
        NodeCommand::Rm {
            nodes,
            keep_token,
            powered_off,
        } => {
            for_each(output, nodes, async |node| {
                remove(client, output, node, keep_token, powered_off).await
            })
            .await
        }
    }
}

async fn remove(
    client: &Client,
    output: Output,
    node: &str,
    keep_token: bool,
    is_powered_off: bool,
) -> Result<(), CliError> {
    let request = async |node: &str| {
        client
            .member_remove_as(node, keep_token, is_powered_off)
            .await
    };
    let removed = with_full_id(node, request, async || members::ids(client).await).await?;
    let others = client.members().await.unwrap_or_default();
    // Without an answer, the wait is mentioned.
    let has_networks = !client.networks().await.is_ok_and(|all| all.is_empty());
    let wait = if has_networks && !is_powered_off {
        "\nits addresses stay blocked for five minutes, because its host may still use them"
    } else {
        ""
    };
    Ok(output.answer(&removed, |removed| {
        show_removed(removed) + wait + &show_away(&others)
    })?)
}

fn show_keys(keys: &Keys) -> String {
    let others: Vec<String> = keys.keys.iter().skip(1).map(u8::to_string).collect();
    let opens = if others.is_empty() {
        "no previous keys".to_owned()
    } else {
        format!("previous keys {}", others.join(", "))
    };
    let ring = format!(
        "active key {}; {opens}; keyring version {}",
        keys.primary, keys.version
    );
    match &keys.certificate {
        Some(certificate) => format!("{ring}\n{}", show_certificate(certificate)),
        None => ring,
    }
}

fn show_rotated(rotated: &KeyRotationReport) -> String {
    let former = if rotated.retired {
        "previous keys are rejected"
    } else {
        "the previous key is accepted until the next rotation"
    };
    let behind = show_behind(&rotated.behind);
    format!("active key {}; {former}{behind}", rotated.primary)
}

fn show_behind(behind: &[Name]) -> String {
    if behind.is_empty() {
        return String::new();
    }
    let names: Vec<&str> = behind.iter().map(Name::as_str).collect();
    format!(
        "; these nodes have not confirmed it and will fetch it later: {}",
        names.join(", ")
    )
}

/// Names the hosts that cannot apply a removal.
fn show_away(members: &[Member]) -> String {
    let away = members.iter().filter(|member| member.away.is_some());
    let names: Vec<String> = away.map(members::show_name).collect();
    match names.is_empty() {
        true => String::new(),
        false => format!(
            "\nthese hosts accept its packets until their daemon returns: {}",
            names.join(", ")
        ),
    }
}

fn show_removed(removed: &RemovedMember) -> String {
    let name = removed.name.as_ref().map_or("", Name::as_str);
    let token = if removed.token_rotated {
        "\nthe join token was replaced: `weft token` shows the new one"
    } else {
        ""
    };
    // A removal retires the keys, unless the cluster has a secret.
    let keys = if removed.keys.retired {
        show_rotated(&removed.keys)
    } else {
        "its name and vote are free\nthis revokes nothing: with the secret, its host can return as a new node".to_owned()
    };
    format!("node {name} {} removed; {keys}{token}", removed.node)
}
