//! `weft debug`.

use std::{path::Path, time::Duration};

use weft_api::{
    client::{Client, ClientError},
    http::{
        Exit,
        dataplane::{KernelObject, NetworkDataplane},
        diagnosis::Verification,
        members::MembershipSettings,
        types::{Code, Failure},
    },
};
use weft_core::model::Name;
use weft_daemon::{
    config::{Config, HostDefaults, Layer},
    namespaces, remove_engine_networks, remove_stale_names,
};
use weft_dataplane::{Dataplane as _, Kernel, Missing};

use super::{
    args::DebugCommand,
    bundle,
    error::CliError,
    output::{Listing, Output, Tone, print_notice},
    status_all::show_silent,
    transitions,
};

pub(super) async fn run(
    client: &Client,
    output: Output,
    command: DebugCommand,
) -> Result<(), CliError> {
    match command {
        DebugCommand::Member { member } => transitions::inspect(client, output, &member).await,
        DebugCommand::Verify => verify(client, output).await,
        DebugCommand::Bundle { file } => bundle::run(client, output, file).await,
        DebugCommand::Membership => {
            let membership = client.membership().await?;
            Ok(output.answer(&membership, show_membership)?)
        }
        DebugCommand::Dataplane {
            clean: true,
            docker_networks,
            keep_used,
            ..
        } => {
            clean(client, output).await?;
            if docker_networks {
                clean_engine(keep_used, output).await?;
            }
            Ok(())
        }
        DebugCommand::Dataplane { network, .. } => {
            let all = client.dataplane(network.as_deref()).await?;
            output.answer(&all, |all| show(all))?;
            match all.iter().all(|one| one.as_desired) {
                true => Ok(()),
                false => Err(CliError::Reported(Exit::Failed)),
            }
        }
    }
}

async fn verify(client: &Client, output: Output) -> Result<(), CliError> {
    let result = client.verify().await?;
    output.answer(&result, show_verification)?;
    match (result.differences.is_empty(), result.silent.is_empty()) {
        (false, _) => Err(CliError::Reported(Exit::Failed)),
        (true, false) => Err(CliError::Reported(Exit::Unavailable)),
        (true, true) => Ok(()),
    }
}

fn show_verification(result: &Verification) -> String {
    let mut listing = Listing::new(&["NODE", "NETWORK", "TABLE", "KEY", "DIFFERENCE"]);
    for it in &result.differences {
        let network = it.network.as_ref().map(Name::as_str);
        let table = it.table.as_ref().map(|it| it.as_str());
        let cells = [
            Some(it.node.as_str()),
            network,
            table,
            it.key.as_deref(),
            Some(&it.text),
        ];
        listing.row(
            Tone::Bad,
            cells.map(|it| it.unwrap_or("-").to_owned()).into(),
        );
    }
    let (nodes, entries) = (result.nodes, result.entries);
    let compared = match result.differences.is_empty() {
        true => format!(
            "{nodes} nodes have the same {entries} entries; those with a data plane have the desired kernel state\n"
        ),
        false => listing.render(),
    };
    compared + &show_silent(&result.silent)
}

/// Removes the networks of a stopped daemon from the Docker engine.
async fn clean_engine(keeps_used: bool, output: Output) -> Result<(), CliError> {
    let host = HostDefaults::here();
    let named = std::env::var_os("WEFT_CONFIG").filter(|path| !path.is_empty());
    let of_file = Layer::default().with_file(named.as_ref().map(Path::new), &host);
    // The removal of the package is the last chance to do this.
    let config = of_file
        .and_then(|layer| Config::resolve(layer, &host))
        .or_else(|error| {
            if !output.is_json() {
                print_notice(&format!(
                    "using the default sockets of Docker, because the settings are invalid: {error}"
                ));
            }
            Config::resolve(Layer::default(), &host)
        })?;
    Ok(remove_engine_networks(&config, keeps_used).await?)
}

/// Removes the kernel state that a stopped daemon, or one that now runs without a data plane, has left.
async fn clean(client: &Client, output: Output) -> Result<(), CliError> {
    if carries_packets(client).await? {
        let message = format!(
            "the daemon at {} uses this kernel state: stop it first, or run `weft leave`, which removes the state",
            client.socket().display()
        );
        return Err(Failure::new(Code::InUse, message).into());
    }
    let place = namespaces(client.socket());
    let left = Kernel::left(&place);
    let kernel = open(&place).await?;
    let cleaned = kernel.clear().await;
    cleaned.map_err(anyhow::Error::from)?;
    Kernel::disconnect_stale_taps().await;
    remove_stale_names(client.socket()).await;
    let removed = serde_json::json!({ "removed": left });
    output.answer(&removed, |_| match left.as_slice() {
        [] => "no kernel state to remove".to_owned(),
        left => {
            let ids: Vec<String> = left.iter().map(ToString::to_string).collect();
            format!("removed kernel state of network {}", ids.join(", "))
        }
    })?;
    Ok(())
}

async fn carries_packets(client: &Client) -> Result<bool, CliError> {
    let overlay = Name::new("overlay").expect("letters are a name");
    match client.driver(overlay.as_str()).await {
        Ok(kinds) => Ok(kinds
            .iter()
            .any(|driver| driver.state["carries_packets"] == true)),
        Err(ClientError::NoDaemon { .. }) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

async fn open(place: &Path) -> Result<Kernel, CliError> {
    Kernel::open(place.to_owned()).await.map_err(|missing| {
        let missing: Vec<String> = missing.iter().map(Missing::to_string).collect();
        anyhow::anyhow!("cannot remove kernel state: missing {}", missing.join(", ")).into()
    })
}

fn show(all: &[NetworkDataplane]) -> String {
    match all {
        [] => "no network on this node has a data plane".to_owned(),
        all => all.iter().map(show_one).collect::<Vec<_>>().join("\n"),
    }
}

/// Shows the desired and the actual state of one network.
pub(super) fn show_one(one: &NetworkDataplane) -> String {
    let differing = one.items.iter().filter(|item| item.differs).count();
    let state = match (&one.problem, differing) {
        (Some(problem), _) => Tone::Bad.paint(problem),
        (None, 0) => Tone::Good.paint("as desired"),
        (None, count) => Tone::Bad.paint(&format!("{count} not as desired")),
    };
    let memory = match one.carries_packets {
        true => "",
        false => ", in memory only: this node has no kernel data plane",
    };
    let mut listing = Listing::new(&["KIND", "NAME", "DESIRED", "ACTUAL"]);
    for item in &one.items {
        let tone = if item.differs { Tone::Bad } else { Tone::Plain };
        listing.row(tone, cells(item));
    }
    let name = Tone::Heading.paint(one.name.as_str());
    let last = show_last(one);
    format!("{name}: {state}{memory}\n{last}\n{}", listing.render())
}

fn cells(item: &KernelObject) -> Vec<String> {
    let or_none = |text: &Option<String>| text.clone().unwrap_or_else(|| "-".to_owned());
    vec![
        item.kind.as_str().to_owned(),
        item.name.clone(),
        or_none(&item.desired),
        or_none(&item.actual),
    ]
}

fn show_last(one: &NetworkDataplane) -> String {
    let Some(last) = &one.last else {
        return "not reconciled yet".to_owned();
    };
    let ago = Duration::from_millis(last.ago_ms).as_secs_f64();
    let took = Duration::from_micros(last.took_us).as_secs_f64() * 1_000.0;
    let result = match (&last.error, last.steps) {
        (Some(error), _) => Tone::Bad.paint(error),
        (None, Some(0)) => "no changes needed".to_owned(),
        (None, steps) => format!("{} steps", steps.unwrap_or_default()),
    };
    let (count, failures) = (one.reconciliations, one.failures);
    format!(
        "reconciled {ago:.1} s ago ({}), in {took:.1} ms: {result}; {count} times since the start, {failures} failed",
        last.why
    )
}

fn show_membership(membership: &MembershipSettings) -> String {
    let mut listing = Listing::new(&["FIGURE", "VALUE", "PROFILE", "LEAST", "MOST", "WHAT"]);
    for setting in &membership.figures {
        let tone = match setting.value == setting.default {
            true => Tone::Plain,
            false => Tone::Good,
        };
        listing.row(
            tone,
            [
                &setting.name,
                &setting.value,
                &setting.default,
                &setting.least,
                &setting.most,
                &setting.what,
            ]
            .map(String::clone)
            .to_vec(),
        );
    }
    let (nodes, rides) = (membership.nodes, membership.rides);
    let profile = membership.profile.as_str();
    format!(
        "profile {profile}, for {nodes} nodes: each change is sent {rides} times\n{}",
        listing.render()
    )
}

#[cfg(test)]
mod tests {
    use weft_api::http::dataplane::{KernelObjectKind, LastReconciliation};
    use weft_core::model::NetworkId;

    use super::*;

    #[test]
    fn differences_are_shown_with_the_desired_state() {
        let mut one = NetworkDataplane {
            network: NetworkId(1),
            name: Name::new("app").unwrap(),
            carries_packets: true,
            as_desired: true,
            problem: None,
            items: Vec::new(),
            last: None,
            reconciliations: 2,
            steps: 5,
            failures: 1,
        };
        assert!(show(&[one.clone()]).contains("as desired"));
        one.items.push(KernelObject {
            kind: KernelObjectKind::Fdb,
            name: "vxlan 4096 02:00:00:00:00:02".to_owned(),
            desired: Some("192.0.2.2".to_owned()),
            actual: None,
            differs: true,
        });
        one.last = Some(LastReconciliation {
            ago_ms: 1_500,
            took_us: 2_500,
            why: "event".to_owned(),
            steps: None,
            error: Some("permission denied".to_owned()),
        });

        let shown = anstream::adapter::strip_str(&show(&[one])).to_string();

        let lines: Vec<&str> = shown.lines().collect();
        assert_eq!(lines[0], "app: 1 not as desired");
        assert!(lines[1].starts_with("reconciled 1.5 s ago (event), in 2.5 ms: permission denied"));
        let row: Vec<&str> = lines[3].split_whitespace().collect();
        assert_eq!(
            row[..],
            [
                "fdb",
                "vxlan",
                "4096",
                "02:00:00:00:00:02",
                "192.0.2.2",
                "-"
            ]
        );
    }
}
