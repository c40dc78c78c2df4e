//! `weft network`.

use std::{net::IpAddr, time::Duration};

use weft_api::{
    client::Client,
    http::types::{
        Applied, Code, CreateIpam, CreateNetwork, CreateSubnet, Failure, LaggingMember,
        ListedNetwork, Network, NetworkDetail, OutdatedNode, Setup, SyncState, UpdateNetwork,
        UpdatedNetwork,
    },
};
use weft_controller::is_warning_of_network;
use weft_core::{
    keys::IPAM_AUXILIARY,
    model::{INTERNAL_OPTION, Prefix, Subnet, Vni, driver_name, printable},
    overlay::{is_encrypted, set_encrypted},
    services::{hosts::HOSTS_OPTION, labels::LABELS_OPTION},
};

use super::{
    args::NetworkCommand,
    consistency,
    encryption::show_encryption,
    endpoint::show_endpoints,
    error::CliError,
    output::{Listing, Output, Tone, print_notice},
    prune::prune,
    several::{for_each, print_ids},
};

pub(super) async fn run(
    client: &Client,
    output: Output,
    command: NetworkCommand,
) -> Result<(), CliError> {
    match command {
        NetworkCommand::Create {
            name,
            driver,
            subnets,
            gateways,
            ranges,
            reserved,
            ipv6,
            encrypted,
            internal,
            hosts,
            label_prefixes,
            options: driver_options,
            ipam_driver,
            ipam_options,
        } => {
            let addresses = Vec::from_iter(reserved.iter().map(|(_, address)| *address));
            let subnets = subnet_requests((&subnets, &gateways), &ranges, &addresses)?;
            let options = ipam_options.into_iter().collect();
            let mut requested = CreateNetwork {
                name,
                driver,
                options: driver_options.into_iter().collect(),
                subnets,
                ipam: ipam_driver.map(|driver| CreateIpam { driver, options }),
                ipv6,
            };
            if requested.driver.as_str() != "overlay" {
                let names = reserved.into_iter();
                let names =
                    names.map(|(name, address)| (format!("{IPAM_AUXILIARY}{address}"), name));
                requested.options.extend(names);
            }
            if encrypted {
                request_encryption(&mut requested)?;
            }
            if internal {
                requested
                    .options
                    .insert(INTERNAL_OPTION.to_owned(), "true".to_owned());
            }
            let prefixes = (!label_prefixes.is_empty()).then(|| label_prefixes.join(","));
            for (option, value) in [(HOSTS_OPTION, hosts), (LABELS_OPTION, prefixes)] {
                requested
                    .options
                    .extend(value.map(|value| (option.to_owned(), value)));
            }
            let network = client.network_create(&requested).await?;
            output.answer(&network, show_network)?;
            if !output.is_json() {
                print_warnings(client, &requested).await;
            }
        }
        NetworkCommand::Ls { confirmed, quiet } => {
            consistency::ensure(client, output, confirmed).await?;
            let networks = client.network_states().await?;
            if quiet {
                return print_ids(
                    output,
                    networks.iter().map(|listed| listed.network.id).collect(),
                );
            }
            output.answer(&networks, |networks| show_listed(networks))?;
        }
        NetworkCommand::Inspect {
            networks,
            wait,
            timeout,
        } => {
            let wait = wait.then_some(timeout);
            return for_each(output, networks, async |network| {
                inspect(client, output, network, wait).await
            })
            .await;
        }
        NetworkCommand::Applied {
            network,
            timeout,
            min_nodes,
        } => {
            return wait_until_applied(client, output, &network, timeout, min_nodes).await;
        }
        NetworkCommand::Update {
            network,
            options,
            remove_options,
        } => {
            let options = options.into_iter().collect();
            let requested = UpdateNetwork {
                options,
                remove_options,
            };
            let updated = client.network_update(&network, &requested).await?;
            if updated.outdated.is_empty() || output.is_json() {
                output.answer(&updated, show_updated)?;
            }
            check_updated(&updated)?;
        }
        NetworkCommand::Encrypt { network } => {
            let network = client.network_encrypt(&network).await?;
            output.answer(&network, |network| {
                format!("network {} is encrypted", network.name)
            })?;
        }
        NetworkCommand::Prune { dry_run } => return prune(client, output, dry_run).await,
        NetworkCommand::Rm { networks } => {
            return for_each(output, networks, async |network| {
                remove(client, output, network).await
            })
            .await;
        }
    }
    Ok(())
}

/// Prints why a new network may not work on this host.
async fn print_warnings(client: &Client, created: &CreateNetwork) {
    let name = created.name.as_str();
    let is_of_docker = ["bridge", "host", "none"].contains(&name);
    if is_of_docker {
        print_notice(&format!(
            "warning: Docker has a network {name} of its own, so its containers cannot use this one by that name"
        ));
    }
    if !created.subnets.is_empty() {
        let dataplane = client
            .status()
            .await
            .ok()
            .and_then(|status| status.dataplane);
        let warnings = dataplane
            .into_iter()
            .flat_map(|dataplane| dataplane.warnings);
        for warning in warnings.filter(|warning| is_warning_of_network(warning, name)) {
            print_notice(&format!("warning: {warning}"));
        }
    }
}

async fn inspect(
    client: &Client,
    output: Output,
    network: &str,
    wait: Option<Duration>,
) -> Result<(), CliError> {
    let detail = match wait {
        Some(limit) => client.network_until_synced(network, limit).await?,
        None => client.network(network).await?,
    };
    output.answer(&detail, show_detail)?;
    wait.map_or(Ok(()), |limit| check_usable(&detail, limit))
}

async fn remove(client: &Client, output: Output, network: &str) -> Result<(), CliError> {
    client.network_remove(network).await?;
    let removed = serde_json::json!({ "removed": network });
    Ok(output.answer(&removed, |_| format!("network {network} removed"))?)
}

async fn wait_until_applied(
    client: &Client,
    output: Output,
    network: &str,
    timeout: Duration,
    min_nodes: usize,
) -> Result<(), CliError> {
    let waited = client.applied_on_at_least(network, timeout, min_nodes);
    let applied = waited.await?.applied;
    if applied.applied {
        output.answer(&applied, |applied| match applied.version.seq {
            1 => "1 change replicated to all live nodes".to_owned(),
            seq => format!("{seq} changes replicated to all live nodes"),
        })?;
    } else if output.is_json() {
        output.answer(&applied, |_| String::new())?;
    }
    check_replicated(Some(&applied), timeout)
}

fn show_updated(updated: &UpdatedNetwork) -> String {
    let down = updated.down.iter();
    let down: String = down
        .map(|node| format!("\nnode {node} is down: it applies the change when it returns"))
        .collect();
    format!("network {} updated{down}", updated.network.name)
}

/// Returns an error if a live node has not applied an update.
fn check_updated(updated: &UpdatedNetwork) -> Result<(), CliError> {
    if updated.outdated.is_empty() {
        return Ok(());
    }
    let describe = |node: &OutdatedNode| format!("{} ({})", node.name, node.reason);
    let nodes: Vec<String> = updated.outdated.iter().map(describe).collect();
    let message = format!(
        "the change is stored, but not in effect on {}; `weft network update {}` checks again",
        nodes.join(", "),
        updated.network.name
    );
    Err(Failure::new(Code::NotReady, message).into())
}

/// Another driver might ignore the option and send plain text.
fn request_encryption(requested: &mut CreateNetwork) -> Result<(), CliError> {
    if requested.driver.as_str() != "overlay" {
        return Err(CliError::Usage(
            "--encrypted needs the driver overlay".to_owned(),
        ));
    }
    set_encrypted(&mut requested.options);
    Ok(())
}

/// Returns an error if live members may lack changes that this node has written. The changes remain valid.
pub(super) fn check_replicated(applied: Option<&Applied>, limit: Duration) -> Result<(), CliError> {
    let lacking = applied.map_or(&[][..], |applied| &applied.lacking);
    if lacking.is_empty() {
        return Ok(());
    }
    let name = |lacking: &LaggingMember| match &lacking.name {
        Some(name) => name.to_string(),
        None => lacking.node.to_string(),
    };
    let names: Vec<String> = lacking.iter().map(name).collect();
    let message = format!(
        "the change is made, but after {limit:?} these nodes have not confirmed it: {}",
        names.join(", ")
    );
    Err(Failure::new(Code::TimedOut, message).into())
}

/// Returns an error if the network is not set up on this node, or not synced.
fn check_usable(detail: &NetworkDetail, limit: Duration) -> Result<(), CliError> {
    let sync = detail.sync.map_or("not attached", SyncState::as_str);
    if detail.setup == Setup::Ready && detail.sync == Some(SyncState::Synced) {
        return Ok(());
    }
    let message = format!(
        "network {} is {} and {sync} on this node after {limit:?}",
        detail.network.name,
        detail.setup.as_str(),
    );
    Err(Failure::new(Code::NotReady, message).into())
}

/// Returns the requested subnets, each with its gateway, range and reserved addresses.
fn subnet_requests(
    (subnets, gateways): (&[Prefix], &[IpAddr]),
    ranges: &[Prefix],
    reserved: &[IpAddr],
) -> Result<Vec<CreateSubnet>, CliError> {
    let mut requests = with_gateways(subnets, gateways)?;
    add_ranges(&mut requests, ranges)?;
    add_reserved(&mut requests, reserved)?;
    Ok(requests)
}

/// Assigns each gateway to the subnet that contains it.
fn with_gateways(subnets: &[Prefix], gateways: &[IpAddr]) -> Result<Vec<CreateSubnet>, CliError> {
    let mut requests: Vec<CreateSubnet> = subnets
        .iter()
        .map(|prefix| CreateSubnet {
            prefix: Some(*prefix),
            ..CreateSubnet::default()
        })
        .collect();
    for gateway in gateways {
        let location = |requested: &&mut CreateSubnet| {
            requested
                .prefix
                .is_some_and(|prefix| prefix.0.contains(gateway))
        };
        let Some(requested) = requests.iter_mut().find(location) else {
            return Err(CliError::Usage(format!(
                "gateway {gateway} is not in any of the subnets"
            )));
        };
        if let Some(first) = requested.gateway.replace(*gateway) {
            return Err(CliError::Usage(format!(
                "gateways {first} and {gateway} are in the same subnet"
            )));
        }
    }
    Ok(requests)
}

fn add_ranges(subnets: &mut [CreateSubnet], ranges: &[Prefix]) -> Result<(), CliError> {
    for range in ranges {
        let location = |requested: &&mut CreateSubnet| {
            requested
                .prefix
                .is_some_and(|prefix| prefix.0.contains(&range.0))
        };
        let Some(requested) = subnets.iter_mut().find(location) else {
            return Err(CliError::Usage(format!(
                "range {range} is not in any of the subnets"
            )));
        };
        if let Some(first) = requested.range.replace(*range) {
            return Err(CliError::Usage(format!(
                "ranges {first} and {range} are in the same subnet"
            )));
        }
    }
    Ok(())
}

fn add_reserved(subnets: &mut [CreateSubnet], reserved: &[IpAddr]) -> Result<(), CliError> {
    for address in reserved {
        let location = |requested: &&mut CreateSubnet| {
            requested
                .prefix
                .is_some_and(|prefix| prefix.0.contains(address))
        };
        let Some(requested) = subnets.iter_mut().find(location) else {
            return Err(CliError::Usage(format!(
                "auxiliary address {address} is not in any of the subnets"
            )));
        };
        requested.reserved.push(*address);
    }
    Ok(())
}

/// Columns of a network that do not depend on the node.
const COLUMNS: [&str; 6] = ["ID", "NAME", "DRIVER", "SUBNET", "GATEWAY", "VNI"];
/// The last column, because scripts may read the others by position.
const ENCRYPTED: &str = "ENCRYPTED";

fn show_network(network: &Network) -> String {
    let mut listing = Listing::new(&[&COLUMNS[..], &[ENCRYPTED]].concat());
    let mut cells = cells(network);
    cells.push(encrypted_cell(network).to_owned());
    listing.row(Tone::Plain, cells);
    listing.render()
}

fn show_listed(networks: &[ListedNetwork]) -> String {
    let mut listing = Listing::new(&[&COLUMNS[..], &["SETUP", "SYNC", ENCRYPTED]].concat());
    for listed in networks {
        let (tone, sync) = match listed.sync {
            Some(SyncState::Synced) => (Tone::Plain, SyncState::Synced.as_str()),
            Some(SyncState::Syncing) => (Tone::Warning, SyncState::Syncing.as_str()),
            Some(SyncState::Degraded) => (Tone::Bad, SyncState::Degraded.as_str()),
            None => (Tone::Warning, "-"),
        };
        let mut cells = cells(&listed.network);
        cells.extend([listed.setup.as_str().to_owned(), sync.to_owned()]);
        cells.push(encrypted_cell(&listed.network).to_owned());
        listing.row(tone, cells);
    }
    listing.render()
}

/// Only the driver `overlay` is known to follow the option.
fn encrypted_cell(network: &Network) -> &'static str {
    if network.driver.as_str() != "overlay" {
        "-"
    } else if is_encrypted(&network.options) {
        "yes"
    } else {
        "no"
    }
}

fn cells(network: &Network) -> Vec<String> {
    let each = |show: fn(&Subnet) -> String| {
        let shown: Vec<String> = network.subnets.iter().map(show).collect();
        if shown.is_empty() {
            "-".to_owned()
        } else {
            shown.join(",")
        }
    };
    vec![
        network.id.to_string(),
        network.name.to_string(),
        driver_name::text(&network.driver).into_owned(),
        each(|subnet| subnet.prefix.to_string()),
        each(|subnet| subnet.gateway.to_string()),
        each(|subnet| {
            subnet
                .vni
                .map_or_else(|| "-".to_owned(), |vni: Vni| vni.to_string())
        }),
    ]
}

fn show_detail(detail: &NetworkDetail) -> String {
    let setup = match &detail.setup {
        Setup::Ready => Tone::Good.paint("ready"),
        Setup::Pending { reason: None } => Tone::Warning.paint("pending"),
        Setup::Pending {
            reason: Some(reason),
        } => Tone::Bad.paint(&format!("pending: {reason}")),
        Setup::Removing => Tone::Warning.paint("removing"),
    };
    let sync = match detail.sync {
        Some(SyncState::Synced) => Tone::Good.paint("synced"),
        Some(SyncState::Syncing) => Tone::Warning.paint("syncing: entries may be missing"),
        Some(SyncState::Degraded) => {
            Tone::Bad.paint("degraded: a member does not answer, entries may be missing")
        }
        None => Tone::Warning.paint("not attached"),
    };
    let options: String = detail
        .network
        .options
        .iter()
        .map(|(name, value)| printable(&format!("  {name} = {value}")) + "\n")
        .collect();
    let driver = serde_json::to_string_pretty(&detail.driver_state)
        .expect("a JSON value can be written as JSON");
    let heading = |text: &str| Tone::Heading.paint(text);
    let encryption = detail
        .encryption
        .as_ref()
        .map_or_else(String::new, |status| {
            format!("{} {}\n", heading("WireGuard:"), show_encryption(status))
        });
    let engine = match &detail.engine_problem {
        Some(problem) => format!("{} {}\n", heading("Docker:"), Tone::Bad.paint(problem)),
        None => String::new(),
    };
    format!(
        "{}\n{} {setup}, {sync}\n{engine}{encryption}{options}\n{}\n{}\n{driver}\n",
        show_network(&detail.network).trim_end(),
        heading("on this node:"),
        show_endpoints(&detail.endpoints).trim_end(),
        heading("\ndriver:"),
    )
}

#[cfg(test)]
mod tests {
    use weft_api::http::types::LogPosition;
    use weft_core::model::{Generation, Name, NetworkId, NodeId};

    use super::*;

    #[test]
    fn gateway_is_assigned_to_its_subnet() {
        let subnets = ["10.1.0.0/16", "fd00::/64"].map(|text| Prefix(text.parse().unwrap()));
        let gateways = ["fd00::9", "10.1.0.5"].map(|text| text.parse().unwrap());

        let requests = with_gateways(&subnets, &gateways).unwrap();

        assert_eq!(requests[0].gateway, Some(gateways[1]));
        assert_eq!(requests[1].gateway, Some(gateways[0]));
    }

    #[test]
    fn gateway_outside_the_subnets_and_second_gateway_are_rejected() {
        let subnets = [Prefix("10.1.0.0/16".parse().unwrap())];
        let refused = |gateways: &[&str]| {
            let gateways: Vec<IpAddr> = gateways.iter().map(|text| text.parse().unwrap()).collect();
            with_gateways(&subnets, &gateways).unwrap_err().to_string()
        };

        assert_eq!(
            refused(&["10.2.0.1"]),
            "gateway 10.2.0.1 is not in any of the subnets"
        );
        assert_eq!(
            refused(&["10.1.0.1", "10.1.0.2"]),
            "gateways 10.1.0.1 and 10.1.0.2 are in the same subnet"
        );
    }

    #[test]
    fn network_table_shows_ids_subnets_and_vnis() {
        let network = network();

        let shown = show_network(&network);

        insta::assert_snapshot!(anstream::adapter::strip_str(&shown).to_string(), @r"
        ID  NAME  DRIVER   SUBNET       GATEWAY   VNI   ENCRYPTED
        1   app   overlay  10.0.0.0/24  10.0.0.1  4096  no
        ");
    }

    #[test]
    fn network_list_shows_the_state_on_this_node() {
        let listed = |setup, sync| ListedNetwork {
            network: network(),
            setup,
            sync,
        };
        let mut networks = [
            listed(Setup::Ready, Some(SyncState::Synced)),
            listed(Setup::Ready, Some(SyncState::Degraded)),
            listed(Setup::Pending { reason: None }, None),
        ];
        set_encrypted(&mut networks[0].network.options);
        networks[2].network.driver = Name::new("other").unwrap();

        let shown = show_listed(&networks);

        insta::assert_snapshot!(anstream::adapter::strip_str(&shown).to_string(), @r"
        ID  NAME  DRIVER   SUBNET       GATEWAY   VNI   SETUP    SYNC      ENCRYPTED
        1   app   overlay  10.0.0.0/24  10.0.0.1  4096  ready    synced    yes
        1   app   overlay  10.0.0.0/24  10.0.0.1  4096  ready    degraded  no
        1   app   other    10.0.0.0/24  10.0.0.1  4096  pending  -         -
        ");
    }

    #[test]
    fn members_without_confirmation_are_named_and_exit_code_is_6() {
        let applied = |lacking: Vec<LaggingMember>| Applied {
            network: NetworkId(1),
            version: LogPosition {
                generation: Generation(1),
                epoch: 2,
                seq: 3,
            },
            applied: lacking.is_empty(),
            lacking,
        };
        let lacking = |node, name: Option<&str>| LaggingMember {
            node: NodeId(node),
            name: name.map(|name| Name::new(name).unwrap()),
        };
        let limit = Duration::from_millis(500);

        assert!(check_replicated(Some(&applied(vec![])), limit).is_ok());
        let some = applied(vec![lacking(1, Some("n1")), lacking(2, None)]);
        let refused = check_replicated(Some(&some), limit).unwrap_err();

        assert_eq!(refused.exit() as u8, 6);
        assert_eq!(
            refused.to_string(),
            "the change is made, but after 500ms these nodes have not confirmed it: n1, 0000000000000002"
        );
    }

    fn network() -> Network {
        Network {
            id: NetworkId(1),
            name: Name::new("app").unwrap(),
            driver: Name::new("overlay").unwrap(),
            options: Default::default(),
            subnets: vec![Subnet {
                prefix: Prefix("10.0.0.0/24".parse().unwrap()),
                gateway: "10.0.0.1".parse().unwrap(),
                vni: Vni::new(4096),
            }],
        }
    }
}
