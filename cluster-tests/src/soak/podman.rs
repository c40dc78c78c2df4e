//! Containers of Podman on every second host: a service with a fixed address that is replaced at each start, as by Quadlet, and a
//! container with the restart policy `always`.

use std::net::Ipv4Addr;

use super::model::{Attachment, Container, NETWORKS};
use crate::cluster::{EngineHost, IMAGE};

/// The names of the two containers.
const SERVICE: &str = "unit";
const RESTARTED: &str = "kept";
/// The command of both.
const SERVER: &str = "echo $HOSTNAME > /www/index.html; exec httpd -f -h /www";

/// Returns the containers of a host.
pub(super) fn containers(host: usize) -> [Container; 2] {
    [(SERVICE, Some(address(host))), (RESTARTED, None)].map(|(name, address)| Container {
        host,
        name: name.to_owned(),
        networks: vec![Attachment {
            address,
            ..Attachment::new(NETWORKS[0].0)
        }],
        is_restarted: true,
        is_running: true,
        is_composed: false,
        is_of_podman: true,
    })
}

fn address(host: usize) -> Ipv4Addr {
    Ipv4Addr::new(10, 60, 0, 254 - u8::try_from(host).unwrap_or_default())
}

/// Configures Podman and starts the containers.
pub(super) async fn install(host: &EngineHost, at: usize) -> anyhow::Result<()> {
    let network = NETWORKS[0].0;
    host.install_podman().await?;
    let script = format!(
        "podman network create --driver weft {network}
        podman create --restart always --stop-signal KILL --network {network} --name {RESTARTED} {IMAGE} sh -c \"$COMMAND\"
        {}",
        boot(at)
    );
    host.podman(&script, SERVER).await.map(drop)
}

/// Starts the containers once, as the units of systemd do. The check of the rules waits for them.
pub(super) async fn start_in_background(host: &EngineHost, at: usize) -> anyhow::Result<()> {
    let script = format!("({}) >>podman.log 2>&1 &", boot(at));
    host.podman(&script, SERVER).await.map(drop)
}

/// Replaces the service by a new container.
pub(super) async fn restart_service(host: &EngineHost, at: usize) -> anyhow::Result<()> {
    host.podman(&run_service(at), SERVER).await.map(drop)
}

fn boot(at: usize) -> String {
    format!(
        "{}; podman start --all --filter restart-policy=always",
        run_service(at)
    )
}

fn run_service(at: usize) -> String {
    let network = format!("{}:ip={}", NETWORKS[0].0, address(at));
    format!(
        "podman run --detach --rm --replace --stop-signal KILL --network {network} --name {SERVICE} {IMAGE} sh -c \"$COMMAND\""
    )
}
