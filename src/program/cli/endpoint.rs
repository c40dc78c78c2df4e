//! `weft endpoint`.

use std::{
    net::IpAddr,
    path::{Path, PathBuf},
};

use weft_api::{
    client::{Client, ClientError},
    http::services::UpdateEndpoint,
    http::types::{
        Blob, CreateEndpoint, Endpoint, EndpointDetail, EndpointState, JoinQuery, LaggingMember,
    },
};
use weft_core::model::{Family, Name, driver_name};

use super::{
    args::{EndpointCommand, EndpointName, EndpointNames, SandboxArgs},
    debug,
    error::CliError,
    network::check_replicated,
    output::{Listing, Output, Tone},
    policy::check_labels,
    service::drain,
    several::{for_each, print_ids, with_full_id},
};

pub(super) async fn run(
    client: &Client,
    output: Output,
    command: EndpointCommand,
) -> Result<(), CliError> {
    let endpoint = match command {
        EndpointCommand::Create {
            network,
            name,
            address,
            join,
            sandbox,
        } => {
            if sandbox.netns.is_some() && !join {
                return Err(CliError::Usage("--netns needs --join".to_owned()));
            }
            if sandbox.tap.is_some() && !join {
                return Err(CliError::Usage("--tap needs --join".to_owned()));
            }
            let (endpoint_request, query) = (endpoint_request(name, address)?, query(sandbox)?);
            let created = client.endpoint_create(&network, &endpoint_request).await?;
            match join {
                true => join_or_remove(client, &network, created, &query).await?,
                false => created,
            }
        }
        EndpointCommand::Join {
            at: EndpointName { network, endpoint },
            sandbox,
        } => {
            let query = query(sandbox)?;
            let join = async |it: &str| client.endpoint_enter(&network, it, &query).await;
            request(client, &network, &endpoint, join).await?
        }
        EndpointCommand::Label {
            at: EndpointName { network, endpoint },
            labels,
        } => {
            let labels = labels.into_iter().collect();
            check_labels(&labels)?;
            let update = UpdateEndpoint {
                labels: Some(labels),
                ..UpdateEndpoint::default()
            };
            let label = async |id: &str| client.endpoint_update(&network, id, &update).await;
            request(client, &network, &endpoint, label).await?
        }
        EndpointCommand::Leave {
            at: EndpointName { network, endpoint },
            wait,
        } => {
            let Some(limit) = wait.limit() else {
                let leave = async |it: &str| client.endpoint_leave(&network, it).await;
                let left = request(client, &network, &endpoint, leave).await?;
                return show(&left, output);
            };
            let leave = async |it: &str| client.endpoint_leave_applied(&network, it, limit).await;
            let left = request(client, &network, &endpoint, leave).await?;
            output.answer(&left, |left| {
                show_endpoints(std::slice::from_ref(&left.endpoint))
            })?;
            return check_replicated(left.applied.as_ref(), limit);
        }
        EndpointCommand::Drain {
            names,
            wait,
            timeout,
            undo,
        } => {
            let mut names = names.iter().rev().map(String::as_str);
            let (name, network) = (names.next().unwrap_or_default(), names.next());
            return drain(
                client,
                output,
                (network, name),
                wait.then_some(timeout),
                undo,
            )
            .await;
        }
        EndpointCommand::Repair(EndpointName { network, endpoint }) => {
            let repair = async |name: &str| client.endpoint_repair(&network, name).await;
            request(client, &network, &endpoint, repair).await?
        }
        EndpointCommand::Inspect(EndpointNames { network, endpoints }) => {
            return for_each(output, endpoints, async |endpoint| {
                let inspect = async |it: &str| client.endpoint(&network, it).await;
                let detail = request(client, &network, endpoint, inspect).await?;
                Ok(output.answer(&detail, show_detail)?)
            })
            .await;
        }
        EndpointCommand::Rm(EndpointNames { network, endpoints }) => {
            return for_each(output, endpoints, async |endpoint| {
                let remove = async |it: &str| client.endpoint_remove(&network, it).await;
                request(client, &network, endpoint, remove).await?;
                let removed = serde_json::json!({ "removed": endpoint, "network": network });
                Ok(output.answer(&removed, |_| format!("endpoint {endpoint} removed"))?)
            })
            .await;
        }
        EndpointCommand::Ls { network, quiet } => {
            let endpoints = client.endpoints(network.as_deref()).await?;
            if quiet {
                return print_ids(
                    output,
                    endpoints.iter().map(|endpoint| endpoint.id).collect(),
                );
            }
            output.answer(&endpoints, |endpoints| show_endpoints(endpoints))?;
            return Ok(());
        }
    };
    show(&endpoint, output)
}

/// Sends a request about an endpoint, which may be given by a shortened id.
async fn request<T>(
    client: &Client,
    network: &str,
    endpoint: &str,
    send: impl AsyncFn(&str) -> Result<T, ClientError>,
) -> Result<T, ClientError> {
    with_full_id(endpoint, send, async || {
        let endpoints = client.endpoints(Some(network)).await?;
        Ok(endpoints
            .iter()
            .map(|endpoint| endpoint.id.to_string())
            .collect())
    })
    .await
}

/// Joins an endpoint that this command has created. If that fails, the endpoint is removed again.
async fn join_or_remove(
    client: &Client,
    network: &str,
    created: Endpoint,
    query: &JoinQuery,
) -> Result<Endpoint, CliError> {
    let id = created.id.to_string();
    let join_error = match client.endpoint_enter(network, &id, query).await {
        Ok(joined) => return Ok(joined),
        Err(join_error) => join_error,
    };
    match client.endpoint_remove(network, &id).await {
        Ok(()) => Err(join_error.into()),
        Err(error) => {
            let name = created.name;
            let message = format!(
                "{join_error}; endpoint {name} was created and could not be removed again ({error}): run `weft endpoint rm {network} {name}`"
            );
            Err(anyhow::anyhow!(message).into())
        }
    }
}

/// Converts the options for the interface. Relative paths become absolute, because the daemon has another working directory.
fn query(sandbox: SandboxArgs) -> Result<JoinQuery, CliError> {
    let by_name = |path: PathBuf| match path.components().count() == 1 && !path.exists() {
        true => Path::new("/run/netns").join(path),
        false => path,
    };
    let netns = sandbox
        .netns
        .map(by_name)
        .map(std::path::absolute)
        .transpose()?;
    let netns = netns.map(|path| path.into_os_string().into_string());
    let no_text =
        |_path| CliError::Usage("the path of the namespace is not valid UTF-8".to_owned());
    Ok(JoinQuery {
        netns: netns.transpose().map_err(no_text)?,
        interface: sandbox.interface,
        tap: sandbox.tap,
        ..JoinQuery::default()
    })
}

fn show(endpoint: &Endpoint, output: Output) -> Result<(), CliError> {
    output.answer(endpoint, |endpoint| {
        show_endpoints(std::slice::from_ref(endpoint))
    })?;
    Ok(())
}

fn show_detail(detail: &EndpointDetail) -> String {
    let heading = |text: &str| Tone::Heading.paint(text);
    let mut listing = Listing::new(&["TABLE", "KEY", "OWNER", "BYTES", "SAYS"]);
    for explained in &detail.entries {
        let entry = &explained.entry;
        let says = explained.says.iter();
        let says: Vec<String> = says
            .map(|(name, value)| format!("{name}: {value}"))
            .collect();
        listing.row(
            Tone::Plain,
            vec![
                entry.table.to_string(),
                shown_key(&entry.key),
                entry.owner.to_string(),
                entry.value.0.len().to_string(),
                says.join(", "),
            ],
        );
    }
    let applied = match &detail.applied {
        None => Tone::Faint.paint("unknown: run this command on the endpoint's node"),
        Some(applied) if applied.applied => Tone::Good.paint("all live members"),
        Some(applied) => {
            let name = |lacking: &LaggingMember| match &lacking.name {
                Some(name) => name.to_string(),
                None => lacking.node.to_string(),
            };
            let names: Vec<String> = applied.lacking.iter().map(name).collect();
            Tone::Warning.paint(&format!("all except possibly {}", names.join(", ")))
        }
    };
    let dataplane = detail.dataplane.as_ref().map(debug::show_one);
    format!(
        "{}{} {}\n{} {applied}\n\n{}\n{}",
        show_endpoints(std::slice::from_ref(&detail.endpoint)),
        heading("\ndriver:"),
        driver_name::text(&detail.driver),
        heading("applied by:"),
        listing.render(),
        dataplane.unwrap_or_default(),
    )
}

/// Shows a key as text, or in hexadecimal digits if it is binary, like the ids of endpoints.
fn shown_key(key: &Blob) -> String {
    match key.as_text() {
        Some(text) => text.to_owned(),
        None => key.0.iter().map(|byte| format!("{byte:02x}")).collect(),
    }
}

fn endpoint_request(name: Name, addresses: Vec<IpAddr>) -> Result<CreateEndpoint, CliError> {
    let mut wanted = addresses.into_iter();
    let endpoint_request = CreateEndpoint {
        address: wanted.next(),
        second_address: wanted.next(),
        ..CreateEndpoint::new(name)
    };
    let family = |wanted: Option<IpAddr>| wanted.map(Family::of);
    let is_twice = endpoint_request.address.is_some()
        && family(endpoint_request.address) == family(endpoint_request.second_address);
    match is_twice || wanted.next().is_some() {
        true => Err(CliError::Usage(
            "--address accepts one IPv4 and one IPv6 address".to_owned(),
        )),
        false => Ok(endpoint_request),
    }
}

fn addresses(endpoint: &Endpoint) -> String {
    let all = endpoint.address.into_iter().chain(endpoint.second_address);
    let all: Vec<String> = all.map(|address| address.to_string()).collect();
    match all.is_empty() {
        true => "-".to_owned(),
        false => all.join(" "),
    }
}

pub(super) fn show_endpoints(endpoints: &[Endpoint]) -> String {
    let mut listing = Listing::new(&["NAME", "NETWORK", "ADDRESS", "MAC", "NODE", "STATE", "ID"]);
    for endpoint in endpoints {
        let tone = match endpoint.state {
            EndpointState::Joined => Tone::Plain,
            EndpointState::Created => Tone::Faint,
        };
        let known = |name: &Option<Name>, id: String| name.as_ref().map_or(id, Name::to_string);
        listing.row(
            tone,
            vec![
                endpoint.name.to_string(),
                known(&endpoint.network_name, endpoint.network.to_string()),
                addresses(endpoint),
                endpoint.mac.to_string(),
                known(&endpoint.node_name, endpoint.node.to_string()),
                endpoint.state.as_str().to_owned(),
                endpoint.id.to_string(),
            ],
        );
    }
    listing.render()
}
