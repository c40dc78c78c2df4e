//! The servers of the daemon: the control API, metrics, the Docker plugin and DNS.

use std::time::Duration;

use weft_api::http;
use weft_containers::docker::{
    engine::{self, ChangeNotifier, StartingContainers},
    plugin as docker,
};
use weft_controller::Controller;
use weft_dns::{self as dns, Upstream};
use weft_lifecycle::MemberTasks;

use crate::{
    api_tls,
    config::{Config, is_docker_expected},
    listeners::{Listeners, PluginListener},
    stop::FollowedEngine,
};

/// Serves the sockets. Returns the engine, if the Docker integration is active.
pub(super) fn serve(
    tasks: &mut MemberTasks,
    listeners: Listeners,
    controller: &Controller,
    clients: dns::DnsClients,
    config: &Config,
) -> Option<FollowedEngine> {
    let (tls, stop) = (controller.cluster.parts.tls.clone(), tasks.stop.clone());
    let dns_address = listeners.dns.as_ref().map(|sockets| sockets.addr);
    let mut followed_engine = None;
    if let Some(server) = listeners.metrics {
        tracing::info!(url = %format_args!("http://{}/metrics", server.address()), "serving metrics");
        let routes = http::metrics_routes(controller.clone(), tls.clone());
        tasks.serve(
            "the metrics server",
            server.serve_public(routes, stop.clone()),
        );
    }
    let routes = http::routes(controller.clone(), tls, dns_address, stop.clone());
    if let Some((server, api)) = listeners.api {
        tracing::info!(url = %format_args!("https://{}", server.address()), "serving the control API");
        let handshake = move |stream| api_tls::accept(api.clone(), stream);
        let served = server.serve_tls(routes.clone(), handshake, stop.clone());
        tasks.serve("the control API on TCP", served);
    }
    if let Some(control) = listeners.control {
        tasks.serve("the control API", control.serve(routes, stop.clone()));
    }
    if let Some(PluginListener {
        unix_server,
        engine,
    }) = listeners.docker
    {
        let (changes, controller) = (ChangeNotifier::default(), controller.clone());
        let containers = (changes.clone(), StartingContainers::new(&engine));
        let served = docker::serve(unix_server, controller.clone(), containers, stop.clone());
        tasks.serve("the Docker plugin", served);
        let stop = stop.child_token();
        followed_engine = Some(FollowedEngine {
            config: engine.clone(),
            stop: stop.clone(),
        });
        let dns = (clients.clone(), dns_address);
        if is_docker_expected(&engine.socket) {
            // The version of the engine is not known yet.
            controller.engine.set_state(Default::default());
        }
        // Boxed: an unoptimised build would copy this large future several times on the stack.
        let followed = Box::pin(engine::run(engine, controller, changes, dns, stop));
        tasks.serve("the Docker integration", followed);
    }
    let server = listeners.dns.map(|sockets| dns::HostServer {
        upstream: match &config.dns_upstream {
            Some(servers) => Upstream::fixed(servers.clone(), sockets.addr),
            None => Upstream::of_host(sockets.addr),
        },
        sockets,
        clients,
        ttl: dns_ttl(config),
        allowed: config.dns_allow.clone(),
        has_engine: followed_engine.is_some(),
    });
    let answered = dns::run_all(
        controller.cluster.parts.handle.clone(),
        server,
        controller.sandbox_dns.clone(),
        controller.attachments.feed_positions(),
        stop,
    );
    tasks.serve("the DNS server", answered);
    followed_engine
}

pub(super) fn dns_ttl(config: &Config) -> Duration {
    config.dns_ttl.map_or(dns::TTL, |ttl| ttl.0)
}
