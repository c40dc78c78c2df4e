//! `weft service`, `weft host` and `weft endpoint drain`.

use std::time::Duration;

use weft_api::{
    client::Client,
    http::{
        services::{CreateService, JoinHost, JoinedHost, Service, ServiceBackend, UpdateEndpoint},
        types::{Code, Endpoint, Failure},
    },
};
use weft_core::services::ports::MappingRange;

use super::{
    args::{HostCommand, ServiceCommand, ServiceNames},
    error::CliError,
    network::check_replicated,
    output::{Listing, Output, Tone},
    several::for_each,
};

pub(super) async fn run(
    client: &Client,
    output: Output,
    command: ServiceCommand,
) -> Result<(), CliError> {
    match command {
        ServiceCommand::Create {
            network,
            name,
            ports,
            publish,
            on,
            sticky,
            addresses,
        } => {
            let requested = CreateService {
                name,
                addresses,
                ports: ports.into_iter().flatten().collect(),
                publish: publish.into_iter().flatten().collect(),
                on: on.into_iter().collect(),
                sticky,
            };
            let service = client.service_create(&network, &requested).await?;
            Ok(output.answer(&service, |it| show(std::slice::from_ref(it)))?)
        }
        ServiceCommand::Ls { network } => {
            let services = client.services(network.as_deref()).await?;
            Ok(output.answer(&services, |services| show(services))?)
        }
        ServiceCommand::Inspect(ServiceNames { network, services }) => {
            for_each(output, services, async |name| {
                Ok(output.answer(&client.service(&network, name).await?, show_detail)?)
            })
            .await
        }
        ServiceCommand::Retry(ServiceNames { network, services }) => {
            for_each(output, services, async |name| {
                let service = client.service_retry(&network, name).await?;
                Ok(output.answer(&service, |service| show(std::slice::from_ref(service)))?)
            })
            .await
        }
        ServiceCommand::Rm(ServiceNames { network, services }) => {
            for_each(output, services, async |name| {
                client.service_remove(&network, name).await?;
                let removed = serde_json::json!({ "removed": name, "network": network });
                Ok(output.answer(&removed, |_| format!("service {name} removed"))?)
            })
            .await
        }
    }
}

pub(super) async fn host(
    client: &Client,
    output: Output,
    command: HostCommand,
) -> Result<(), CliError> {
    match command {
        HostCommand::Join {
            network,
            allow,
            addresses,
        } => {
            let allow = allow.into_iter().collect();
            let joined = client
                .host_join(&network, &JoinHost { addresses, allow })
                .await?;
            Ok(output.answer(&joined, show_host)?)
        }
        HostCommand::Leave { network } => {
            client.host_leave(&network).await?;
            let left = serde_json::json!({ "left": network });
            Ok(output.answer(&left, |_| format!("this host has left network {network}"))?)
        }
    }
}

/// Drains the endpoints of this node with a name or id, or else its backends of a service, in one network or in all.
/// `undo` lets them get connections again.
pub(super) async fn drain(
    client: &Client,
    output: Output,
    (network, name): (Option<&str>, &str),
    wait: Option<Duration>,
    undo: bool,
) -> Result<(), CliError> {
    let node = client.status().await?.node;
    let mut endpoints = client.endpoints(network).await?;
    endpoints.retain(|endpoint| endpoint.node == node);
    let is_named =
        |endpoint: &Endpoint| endpoint.name.as_str() == name || endpoint.id.to_string() == name;
    if endpoints.iter().any(is_named) {
        endpoints.retain(is_named);
    } else {
        let mut services = client.services(network).await?;
        services.retain(|service| service.name.as_str().eq_ignore_ascii_case(name));
        let backends = || services.iter().flat_map(|service| &service.backends);
        endpoints.retain(|endpoint| backends().any(|backend| backend.id == endpoint.id));
    }
    if endpoints.is_empty() {
        let message = format!(
            "this node has no endpoint {name}, and no backend of such a service; `weft endpoint ls` shows the endpoints and their nodes"
        );
        return Err(Failure::new(Code::NoSuchEndpoint, message).into());
    }
    let place = |it: &Endpoint| (it.network.to_string(), it.id.to_string());
    let update = UpdateEndpoint {
        draining: Some(!undo),
        ..UpdateEndpoint::default()
    };
    for (network, id) in endpoints.iter().map(place) {
        client.endpoint_update(&network, &id, &update).await?;
    }
    for ((network, id), limit) in endpoints.iter().filter_map(|it| Some((place(it), wait?))) {
        let drained = client.endpoint_drain(&network, &id, limit).await?;
        check_replicated(Some(&drained.applied), limit)?;
        if drained.open_connections > 0 {
            let count = drained.open_connections;
            let message = format!(
                "{name} gets no new connections, but after {limit:?} it still has {count}: wait longer with --timeout, or stop it"
            );
            return Err(Failure::new(Code::TimedOut, message).into());
        }
    }
    let state = match (undo, wait) {
        (true, _) => "gets new connections again",
        (false, None) => "gets no new connections",
        (false, Some(_)) => "has no connections",
    };
    Ok(output.answer(&endpoints, |_| format!("{name} {state}"))?)
}

fn show(services: &[Service]) -> String {
    let mut listing = Listing::new(&["NAME", "NETWORK", "ADDRESS", "PORTS", "PUBLISHED", "READY"]);
    for service in services {
        let ready = service
            .backends
            .iter()
            .filter(|it| state(it) == "ready")
            .count();
        let cells = vec![
            service.name.to_string(),
            service.network.to_string(),
            words(&service.addresses, "-"),
            words(MappingRange::join(service.spec.ports.clone()), "all"),
            words(MappingRange::join(service.spec.publish.clone()), "-"),
            format!("{ready}/{}", service.backends.len()),
        ];
        listing.row(
            if ready == 0 {
                Tone::Warning
            } else {
                Tone::Plain
            },
            cells,
        );
    }
    listing.render()
}

fn show_detail(service: &Service) -> String {
    let mut listing = Listing::new(&["BACKEND", "ADDRESS", "NODE", "STATE"]);
    for backend in &service.backends {
        let cells = vec![
            backend.name.to_string(),
            words(&backend.addresses, "-"),
            backend.node.clone(),
            state(backend).to_owned(),
        ];
        listing.row(Tone::Plain, cells);
    }
    let spec = &service.spec;
    let notes = [
        (!spec.on.is_empty()).then(|| format!("published only on {}\n", words(&spec.on, ""))),
        spec.sticky
            .then(|| "sticky: the address of a client selects its backend\n".to_owned()),
        spec.from_labels
            .then(|| "defined by the labels of its containers\n".to_owned()),
    ];
    let notes: String = notes.into_iter().flatten().collect();
    format!(
        "{}{notes}\n{}",
        show(std::slice::from_ref(service)),
        listing.render()
    )
}

fn show_host(host: &JoinedHost) -> String {
    let JoinedHost {
        network,
        interface,
        domain,
        dns_server,
        ..
    } = host;
    let names = match host.resolved {
        true => format!("names      NAME.{domain}"),
        false => format!(
            "names      systemd-resolved is not in use: send the queries for {domain} to {dns_server}
           dnsmasq: server=/{domain}/{dns_server}
           nginx:   resolver {};",
            std::net::SocketAddr::new(*dns_server, 53)
        ),
    };
    format!(
        "this host is in network {network}\ninterface  {interface}\naddress    {}\nallowed    {}\n{names}",
        words(&host.addresses, "-"),
        words(&host.allow, "no port"),
    )
}

fn state(backend: &ServiceBackend) -> &'static str {
    match (backend.draining, backend.healthy) {
        (true, _) => "draining",
        (false, false) => "unhealthy",
        (false, true) => "ready",
    }
}

fn words(all: impl IntoIterator<Item: ToString>, if_empty: &str) -> String {
    let words: Vec<String> = all.into_iter().map(|it| it.to_string()).collect();
    match words.is_empty() {
        true => if_empty.to_owned(),
        false => words.join(" "),
    }
}
