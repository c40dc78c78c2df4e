//! Reports the labels, the health and the storage of a Podman container, which its network plugins do not receive.
//!
//! Podman has no daemon to ask, and shows a container only after its plugins have ended. So the plugin starts this process, with
//! Podman's environment. It ends after one inspection, unless the container has a health check or labels of Weft.

use std::{
    io::{self, Write},
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    process::Command,
    time::{MissedTickBehavior, interval, sleep},
};
use weft_api::{
    client::{Client, ClientError},
    http::{Exit, services::UpdateEndpoint},
};
use weft_controller::{
    PodmanReport,
    engines::{
        own_labels::{OwnLabels, published_ports, with_exposed_port},
        volumes::has_state,
    },
};
use weft_core::{
    keys::{CONTAINER_PORTS, is_of_weft},
    model::{ContainerLabels, DnsName, EndpointId},
    services::labels::{PROPERTIES, SERVICE, compose_service, mark_stateful},
};
use weft_transport::clock::wall;

/// The only argument of the process. Its input is a `FollowedContainer`.
pub const ARGUMENT: &str = "--internal-podman-health";
/// Number of attempts to report a state while the daemon is away, and their interval. Then the next result of the check is awaited.
const RETRY: (usize, Duration) = (30, Duration::from_secs(1));
/// Interval of inspections while Podman logs no events.
const INSPECT_EVERY: Duration = Duration::from_secs(2);

/// A container and its endpoint.
#[derive(Serialize, Deserialize)]
pub(super) struct FollowedContainer {
    pub(super) socket: PathBuf,
    pub(super) network: String,
    pub(super) endpoint: EndpointId,
    pub(super) container: String,
    /// The names that stay after a rename.
    pub(super) aliases: Vec<DnsName>,
    /// The names of the options of Podman's network that Weft does not apply.
    pub(super) unapplied_options: Vec<String>,
    /// Whether only the storage is reported. With CNI, the labels come from the configuration, and health is not followed.
    pub(super) is_of_cni: bool,
}

/// Starts the process, and does not wait for it.
pub(super) fn start(followed: &FollowedContainer) -> io::Result<()> {
    let mut command = std::process::Command::new("/proc/self/exe");
    command.arg0("weft").arg(ARGUMENT).process_group(0);
    // With this variable, the program would run as a plugin.
    command.env_remove("CNI_COMMAND");
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    let mut input = command.spawn()?.stdin.ok_or(io::ErrorKind::BrokenPipe)?;
    input.write_all(&serde_json::to_vec(followed)?)
}

/// Runs the process.
pub fn follow() -> io::Result<()> {
    let followed: FollowedContainer = serde_json::from_reader(io::stdin())?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    runtime?.block_on(followed.run())
}

impl FollowedContainer {
    async fn run(&self) -> io::Result<()> {
        let begun = wall().0;
        // Without an answer, the container counts as healthy.
        let inspected = self.inspect().await;
        if self.is_of_cni {
            let mut unsent = self.describe(&inspected, &ContainerLabels::new()).await;
            self.report(&mut unsent, None).await;
            return Ok(());
        }
        let own = own_labels(&inspected).await;
        let mut labels = own.report(&self.unapplied_options);
        let ports = [
            &inspected["Config"]["ExposedPorts"],
            &inspected["NetworkSettings"]["Ports"],
        ];
        let exposed = ports
            .into_iter()
            .filter_map(Value::as_object)
            .flat_map(|ports| ports.keys());
        // Podman's configuration can turn off these events, or all.
        let mut lacks_health_events = has_check(&inspected);
        let is_followed = has_check(&inspected) || labels.keys().any(|key| is_of_weft(key));
        if Vec::deserialize(&inspected["Mounts"]).is_ok_and(|mounts| has_state(&mounts)) {
            mark_stateful(&mut labels);
        }
        let bindings = inspected["NetworkSettings"]["Ports"].as_object();
        let bound = bindings
            .into_iter()
            .flatten()
            .filter(|(_, bound)| !bound.is_null());
        let published = published_ports(bound.map(|(port, _)| port));
        labels.extend(published.map(|ports| (CONTAINER_PORTS.to_owned(), ports)));
        let mut unsent = self.describe(&inspected, &labels).await;
        let mut update = UpdateEndpoint {
            labels: Some(with_exposed_port(labels, exposed)),
            healthy: Some(is_ready(&inspected)),
            draining: None,
        };
        let sandbox = inspected["NetworkSettings"]["SandboxKey"].clone();
        drop(inspected);
        if !self.report(&mut unsent, Some(&update)).await || !is_followed {
            return Ok(());
        }
        let since = format!("--since={}.{:03}", begun / 1_000, begun % 1_000);
        let filter = format!("--filter=container={}", self.container);
        let mut events = podman(&["events", "--format=json", &since, &filter]).spawn()?;
        let output = events.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?;
        let mut lines = BufReader::new(output).lines();
        let mut has_events = true;
        // Other events, such as those of `podman exec`, must not postpone an inspection.
        let mut inspections = interval(INSPECT_EVERY);
        inspections.set_missed_tick_behavior(MissedTickBehavior::Delay);
        inspections.reset();
        loop {
            let event: Value = tokio::select! {
                line = lines.next_line(), if has_events => {
                    let line = line?;
                    has_events = line.is_some();
                    serde_json::from_str(&line.unwrap_or_default()).unwrap_or_default()
                }
                _ = inspections.tick(), if !has_events || lacks_health_events => Value::Null,
            };
            update.healthy = Some(match event["Status"].as_str() {
                Some("died" | "cleanup" | "remove") => return Ok(()),
                Some("health_status") => {
                    lacks_health_events = false;
                    // The name of the field depends on the version.
                    ["HealthStatus", "health_status"]
                        .iter()
                        .any(|field| event[field] == "healthy")
                }
                Some("pause") => false,
                Some("unpause") | None => {
                    let now = self.inspect().await;
                    if !now.is_null() && now["NetworkSettings"]["SandboxKey"] != sandbox {
                        return Ok(());
                    }
                    !now.is_null() && is_ready(&now)
                }
                Some(_) => continue,
            });
            if !self.report(&mut unsent, Some(&update)).await {
                return Ok(());
            }
        }
    }

    /// Returns `None` if Podman does not show the storage.
    async fn describe(&self, inspected: &Value, labels: &ContainerLabels) -> Option<PodmanReport> {
        // The paths begin with `DIRECTORY/ID/userdata`.
        let own = Path::new(&self.container).join("userdata");
        let directory = |field: &str| {
            let path = Path::new(inspected[field].as_str()?);
            let data = path.ancestors().find(|path| path.ends_with(&own))?;
            Some(data.parent()?.parent()?.to_owned())
        };
        let mut directories = vec![directory("StaticDir")?];
        // A transient store has its list in the run root. Options can move some of these files.
        let in_run_root = ["HostnamePath", "PidFile", "ConmonPidFile"];
        directories.extend(in_run_root.into_iter().find_map(directory));
        let has_label = |key: &str| labels.keys().any(|label| label.eq_ignore_ascii_case(key));
        Some(PodmanReport {
            container: self.container.clone(),
            directories,
            aliases: self.aliases.clone(),
            is_pod: inspected["IsInfra"].as_bool() == Some(true),
            is_of_compose: compose_service(labels).is_some(),
            has_unnamed_service: !has_label(SERVICE) && PROPERTIES.into_iter().any(has_label),
            lacks_public_names: lacks_public_names(inspected).await,
        })
    }

    /// Returns null if Podman does not show the container.
    async fn inspect(&self) -> Value {
        let all = inspect("container", &[&self.container])
            .await
            .unwrap_or_default();
        all[0].clone()
    }

    /// Returns `false` if the endpoint does not exist, or the daemon is of an older release.
    async fn report(
        &self,
        unsent: &mut Option<PodmanReport>,
        update: Option<&UpdateEndpoint>,
    ) -> bool {
        let (client, endpoint) = (Client::new(&self.socket), self.endpoint.to_string());
        for _ in 0..RETRY.0 {
            if let Some(report) = unsent.as_ref() {
                let sent = client
                    .endpoint_report_podman(&self.network, &endpoint, report)
                    .await;
                // A daemon of 0.4.0 refuses it, and still needs the labels.
                if sent.is_err_and(|error| !is_final(&error)) {
                    sleep(RETRY.1).await;
                    continue;
                }
                *unsent = None;
            }
            let Some(update) = update else {
                break;
            };
            match client
                .endpoint_update(&self.network, &endpoint, update)
                .await
            {
                Ok(_) => break,
                Err(error) if is_final(&error) => return false,
                Err(_) => sleep(RETRY.1).await,
            }
        }
        true
    }
}

fn is_final(error: &ClientError) -> bool {
    matches!(error, ClientError::Refused(failure) if failure.code.exit() != Exit::Unavailable)
}

fn has_check(container: &Value) -> bool {
    let kind = container["Config"]["Healthcheck"]["Test"][0].as_str();
    kind.is_some_and(|kind| kind != "NONE")
}

fn is_ready(container: &Value) -> bool {
    let state = &container["State"];
    let is_halted = matches!(state["Status"].as_str(), Some("paused" | "stopping"));
    !is_halted && (!has_check(container) || state["Health"]["Status"] == "healthy")
}

/// Returns the labels of a container without those of its image.
async fn own_labels(container: &Value) -> OwnLabels {
    let labels = |labels: &Value| {
        Option::<ContainerLabels>::deserialize(labels)
            .ok()
            .map(Option::unwrap_or_default)
    };
    let all = labels(&container["Config"]["Labels"]).unwrap_or_default();
    // By its id, because the name may belong to another image by now. A container with `--rootfs` has none.
    let of_image = match container["Image"].as_str() {
        _ if all.is_empty() => return OwnLabels::default(),
        Some("") => Some(ContainerLabels::new()),
        Some(id) => {
            let images = inspect("image", &[id]).await.unwrap_or_default();
            images.get(0).and_then(|image| labels(&image["Labels"]))
        }
        None => None,
    };
    let image = container["ImageName"].as_str().unwrap_or_default();
    OwnLabels::new(all, image, of_image.as_ref())
}

/// Returns whether a container has a default route, but only internal networks with Podman's resolver.
async fn lacks_public_names(container: &Value) -> bool {
    let networks = container["NetworkSettings"]["Networks"].as_object();
    let names = networks.into_iter().flat_map(|networks| networks.keys());
    let names: Vec<&str> = names.map(String::as_str).collect();
    // One of Weft, one with the resolver, and one with the route.
    if names.len() < 3 {
        return false;
    }
    let networks = inspect("network", &names).await.unwrap_or_default();
    let networks = networks.as_array().into_iter().flatten();
    let (resolving, others): (Vec<_>, Vec<_>) =
        networks.partition(|network| network["dns_enabled"] == true);
    let has_route = |network: &&Value| network["driver"] != "weft" && network["internal"] != true;
    !resolving.is_empty() && !resolving.iter().any(has_route) && others.iter().any(has_route)
}

async fn inspect(kind: &str, ids: &[&str]) -> io::Result<Value> {
    let output = podman(&[&[kind, "inspect"], ids].concat()).output();
    Ok(serde_json::from_slice(&output.await?.stdout)?)
}

fn podman(arguments: &[&str]) -> Command {
    let mut command = Command::new("podman");
    command
        .args(arguments)
        .stdout(Stdio::piped())
        .kill_on_drop(true);
    command
}
