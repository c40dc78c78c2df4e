//! The services of Swarm.

use std::{net::IpAddr, process::Command};

use anyhow::Context;
use cluster_tests::cluster::{EngineHost, IMAGE, Observation, until};

use crate::net::SWARM;

/// Returns whether the kernel has IPVS. An engine loads the module only for its first service.
pub(super) fn is_supported() -> bool {
    let loaded = Command::new("modprobe").arg("ip_vs").output();
    loaded.is_ok_and(|it| it.status.success())
}

/// Creates a service with its tasks on one host, and returns its address. Removed tasks are not replaced.
pub(super) async fn create(
    (manager, host): (&EngineHost, &EngineHost),
    name: &str,
    options: &str,
    command: &[&str],
) -> anyhow::Result<IpAddr> {
    let node = docker(host, "info --format {{.Swarm.NodeID}}").await?;
    // With a name, the engine would ask a registry.
    let image = docker(host, &format!("images --quiet --no-trunc {IMAGE}")).await?;
    let line = format!(
        "service create --detach --no-resolve-image --name {name} --network {SWARM} --constraint node.id=={node} \
         --restart-delay 24h --stop-signal KILL {options} {image}"
    );
    let words: Vec<&str> = line.split_whitespace().collect();
    manager.docker(&[&words, command].concat()).await?.done()?;
    task(host, name, 1).await?;
    // The address in the network `ingress` comes first.
    let format = "--format={{range .Endpoint.VirtualIPs}}{{.Addr}} {{end}}";
    let listed = manager
        .docker(&["service", "inspect", format, name])
        .await?;
    let last = listed.done()?.split_whitespace().last();
    let address = last.and_then(|it| it.split('/').next());
    Ok(address.context("no address")?.parse()?)
}

/// Waits until a task runs, and returns its container.
pub(super) async fn task(host: &EngineHost, service: &str, slot: usize) -> anyhow::Result<String> {
    let list = format!(r"ps --quiet --filter name=^{service}\.{slot}\.");
    until("the task runs", async || {
        Ok(match docker(host, &list).await? {
            id if id.is_empty() => Observation::NotYet("it has no container".to_owned()),
            id => Observation::Satisfied(id),
        })
    })
    .await
}

pub(super) async fn docker(host: &EngineHost, line: &str) -> anyhow::Result<String> {
    let ran = host.docker(&line.split(' ').collect::<Vec<_>>()).await?;
    Ok(ran.done()?.trim().to_owned())
}
