//! `weft policy`.

use std::{collections::BTreeMap, time::Duration};

use serde_json::json;
use tokio::time::sleep;
use weft_api::{
    client::Client,
    http::{
        Exit,
        policy::{Denial, DenialReport, NetworkDenials, Permission, PolicyListing, PolicyMode},
    },
};
use weft_core::{
    diagnosis::{label, list},
    model::{ContainerLabels, Name, printable},
    policy::{ALLOW, AllowList, MODE_OPTION},
};
use weft_transport::clock;

use super::{
    args::PolicyCommand,
    error::CliError,
    members::age,
    output::{Listing, Output, Tone, print_notice},
    status::show_duration,
};

/// Interval at which `--watch` asks the nodes.
const WATCH_EVERY: Duration = Duration::from_secs(1);

pub(super) async fn run(
    client: &Client,
    output: Output,
    command: PolicyCommand,
) -> Result<(), CliError> {
    match command {
        PolicyCommand::Ls { network } => {
            let listings = client.policies(network.as_deref()).await?;
            Ok(output.answer(&listings, |listings| show_all(listings, show_listing))?)
        }
        PolicyCommand::Denied {
            network,
            watch: true,
        } => watch(client, output, network.as_deref()).await,
        PolicyCommand::Denied { network, .. } => {
            let report = client.denials(network.as_deref()).await?;
            output.answer(&report, |report| {
                let mut text = show_all(&report.networks, show_denials);
                text.extend(missing(report).iter().map(|line| format!("\n{line}")));
                text
            })?;
            if report.silent.is_empty() {
                return Ok(());
            }
            Err(CliError::Reported(Exit::Unavailable))
        }
    }
}

/// Refuses an invalid `weft.allow`, which the daemon would store and report.
pub(super) fn check_labels(labels: &ContainerLabels) -> Result<(), CliError> {
    for (_, value) in labels
        .iter()
        .filter(|(key, _)| key.eq_ignore_ascii_case(ALLOW))
    {
        let invalid = |error| CliError::Usage(format!("the label {ALLOW} is invalid: {error}"));
        value.parse::<AllowList>().map_err(invalid)?;
    }
    Ok(())
}

async fn watch(client: &Client, output: Output, network: Option<&str>) -> Result<(), CliError> {
    let mut printed = BTreeMap::new();
    let mut notices = Vec::new();
    loop {
        let report = client.denials(network).await?;
        let mut current = missing(&report);
        current.extend(report.networks.is_empty().then(without_policy));
        for notice in current.iter().filter(|notice| !notices.contains(*notice)) {
            print_notice(notice);
        }
        notices = current;
        let before = std::mem::take(&mut printed);
        for of_network in &report.networks {
            let network = &of_network.network;
            for denial in &of_network.denials {
                let flow = format!(
                    "{network}: {} -> {} {}",
                    clients(denial),
                    denial.server,
                    port(denial)
                );
                let key = (flow.clone(), denial.sources.clone());
                if before.get(&key) != Some(&denial.packets) {
                    let value = json!({ "network": network, "denial": denial });
                    let line = format!("{flow}, packets: {}; {}", denial.packets, remedy(denial));
                    output.each(&value, |_| printable(&line))?;
                }
                printed.insert(key, denial.packets);
            }
        }
        sleep(WATCH_EVERY).await;
    }
}

fn show_all<T>(networks: &[T], show: fn(&T) -> String) -> String {
    if networks.is_empty() {
        return without_policy();
    }
    networks.iter().map(show).collect::<Vec<_>>().join("\n")
}

fn without_policy() -> String {
    format!(
        "no policy is set; begin with `weft network update NETWORK --option {MODE_OPTION}=audit`"
    )
}

fn heading(network: &impl std::fmt::Display, mode: PolicyMode) -> String {
    let effect = if mode == PolicyMode::Enforce {
        "connections without a permission are refused"
    } else {
        "all connections pass"
    };
    format!("network {network}: {}, {effect}", label(mode))
}

fn show_listing(listing: &PolicyListing) -> String {
    let mut table = Listing::new(&["TO", "NODE", "PORTS", "FROM", "WHICH IS"]);
    let cells = |permission: &Permission| {
        let (tone, clients) = match listing.sources.get(&permission.source) {
            None => (Tone::Plain, "all containers and hosts".to_owned()),
            Some(clients) if clients.is_empty() => (Tone::Warning, "none at present".to_owned()),
            Some(clients) => (Tone::Plain, list(clients)),
        };
        let ports = permission.ports.map(|ports| ports.to_string());
        let ports = ports.unwrap_or("all".to_owned());
        (tone, [ports, permission.source.to_string(), clients])
    };
    let mut add = |to: [&str; 2], (tone, cells): (Tone, [String; 3])| {
        let to = to.into_iter().map(str::to_owned);
        table.row(tone, to.chain(cells).collect());
    };
    for permission in &listing.allow {
        add(["(all)", ""], cells(permission));
    }
    for container in &listing.containers {
        let mut rows: Vec<_> = container.allow.iter().map(cells).collect();
        for port in &container.published {
            let clients = "the clients of a published port".to_owned();
            let from = "(published)".to_owned();
            rows.push((Tone::Plain, [port.to_string(), from, clients]));
        }
        let none = |tone, text| (tone, ["-".to_owned(), "-".to_owned(), text]);
        rows.extend(container.error.clone().map(|error| none(Tone::Bad, error)));
        if rows.is_empty() {
            rows.push(none(Tone::Faint, format!("it has no label {ALLOW}")));
        }
        for row in rows {
            add([container.name.as_str(), &container.node], row);
        }
    }
    let heading = heading(&listing.network, listing.mode);
    format!("{heading}\n{}", table.render())
}

fn show_denials(network: &NetworkDenials) -> String {
    let since = |at: u64| show_duration(age(at, clock::wall()));
    let mut text = heading(&network.network, network.mode);
    if network.since_ms > 0 {
        text += &format!("; recorded for {}", since(network.since_ms));
    }
    if network.overflows > 0 {
        text += "; some flows are missing, because there were too many";
    }
    if network.denials.is_empty() {
        return text + "\nno flow lacks a permission\n";
    }
    let mut table = Listing::new(&["FROM", "TO", "PORT", "PACKETS", "LAST", "TO PERMIT IT"]);
    for denial in &network.denials {
        let cells = vec![
            clients(denial),
            denial.server.clone(),
            port(denial),
            denial.packets.to_string(),
            format!("{} ago", since(denial.last_ms)),
            remedy(denial),
        ];
        table.row(Tone::Plain, cells);
    }
    text += &format!("\n{}", table.render());
    if !network.labels.is_empty() {
        let mut table = Listing::new(&["CONTAINER", "PROPOSED LABEL"]);
        for (container, allow) in &network.labels {
            let label = format!("{ALLOW}: \"{allow}\"");
            table.row(Tone::Plain, vec![container.clone(), label]);
        }
        text += &format!("\n{}", table.render());
    }
    let is_omitted = |denial: &Denial| {
        let has_item = denial.allow.is_some()
            && denial.port.is_some()
            && network.labels.contains_key(&denial.server);
        denial.address.is_none() && !has_item
    };
    if network.denials.iter().any(is_omitted) {
        text += "\nno label is proposed for flows that need another alias, all ports, or more ports than fit into a label\n";
    }
    text
}

fn clients(denial: &Denial) -> String {
    if denial.other_clients.is_empty() {
        return denial.client.to_string();
    }
    let others = Vec::from_iter(denial.other_clients.iter().map(Name::as_str)).join(", ");
    // The list has a limit, but the permission for their alias has none.
    format!(
        "all with the aliases of {}, such as {others}",
        denial.client
    )
}

fn port(denial: &Denial) -> String {
    let other = || format!("protocol {}", denial.protocol);
    denial.port.map_or_else(other, |port| port.to_string())
}

fn remedy(denial: &Denial) -> String {
    match (&denial.allow, denial.address) {
        (Some(permission), _) if permission.ports.is_none() => format!(
            "add {permission} to {ALLOW} of {}, which also opens all ports",
            denial.server
        ),
        (Some(permission), _) => format!("add {permission} to {ALLOW} of {}", denial.server),
        (None, Some(address)) => format!(
            "impossible: from {address}; only unicast between containers passes, with their own addresses"
        ),
        (None, None) => format!("give {} an alias that no other service has", denial.client),
    }
}

fn missing(report: &DenialReport) -> Vec<String> {
    let lines = report.silent.iter().map(|member| {
        let reason = printable(&member.reason);
        format!("the flows of node {} are missing: {reason}", member.name)
    });
    lines.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_of_several_containers_says_that_it_covers_their_aliases() {
        let shown = [vec![], vec!["my_blog"]].map(|others| {
            let denial = json!({
                "client": "my_shop", "other_clients": others, "sources": [], "server": "db",
                "protocol": 6, "packets": 1, "last_ms": 0,
            });
            clients(&serde_json::from_value(denial).unwrap())
        });

        assert_eq!(
            shown,
            [
                "my_shop",
                "all with the aliases of my_shop, such as my_blog"
            ]
        );
    }
}
