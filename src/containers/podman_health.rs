//! Reports the labels, the health and new names of a Podman container, which its network plugins do not receive.
//!
//! Podman has no daemon to ask, and shows a container only after its plugins have ended. So the plugin starts this process, with
//! Podman's environment. It ends after one inspection, unless the container has a health check or labels of Weft, or starts in a
//! network with a policy.

use std::{
    io::{self, Write},
    os::unix::process::CommandExt,
    path::PathBuf,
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
use weft_core::{
    keys::is_of_weft,
    model::{ContainerLabels, DnsName, EndpointId, Name},
    services::labels::mark_stateful,
};
use weft_transport::clock::wall;

use super::{
    own_labels::{OwnLabels, with_exposed_port},
    volumes::has_state,
};

/// The only argument of the process. Its input is a `FollowedContainer`.
pub const ARGUMENT: &str = "--internal-podman-health";
/// Number of attempts to report a state while the daemon is away, and their interval. Then the next result of the check is awaited.
const RETRY: (usize, Duration) = (30, Duration::from_secs(1));
/// Interval of inspections while Podman logs no events, or the endpoint lacks the new name.
const INSPECT_EVERY: Duration = Duration::from_secs(2);

/// A container and its endpoint.
#[derive(Serialize, Deserialize)]
pub(super) struct FollowedContainer {
    pub(super) socket: PathBuf,
    pub(super) network: String,
    pub(super) endpoint: EndpointId,
    pub(super) container: String,
    /// Its name at the start.
    pub(super) name: String,
    pub(super) aliases: Vec<DnsName>,
    pub(super) has_policy: bool,
    /// The names of the options of Podman's network that Weft does not apply.
    pub(super) unapplied_options: Vec<String>,
}

/// Starts the process, and does not wait for it.
pub(super) fn start(followed: &FollowedContainer) -> io::Result<()> {
    let mut command = std::process::Command::new("/proc/self/exe");
    command.arg0("weft").arg(ARGUMENT).process_group(0);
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
        let reports_health = has_check(&inspected) || labels.keys().any(|key| is_of_weft(key));
        if Vec::deserialize(&inspected["Mounts"]).is_ok_and(|mounts| has_state(&mounts)) {
            mark_stateful(&mut labels);
        }
        let mut update = UpdateEndpoint {
            labels: Some(with_exposed_port(labels, exposed)),
            healthy: Some(is_ready(&inspected)),
            draining: None,
        };
        let sandbox = inspected["NetworkSettings"]["SandboxKey"].clone();
        // The endpoint of a pod has the name of the pod.
        let has_own_name = inspected["IsInfra"].as_bool() != Some(true);
        let name_in = |shown: &Value| {
            shown["Name"]
                .as_str()
                .filter(|_| has_own_name)
                .map(str::to_owned)
        };
        let mut name = name_in(&inspected);
        // `None` after an incomplete rename.
        let mut applied_name = name.as_ref().map(|_| self.name.clone());
        let is_followed = reports_health || (self.has_policy && name.is_some());
        drop(inspected);
        if !self.report(&update).await || !is_followed {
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
                _ = inspections.tick(), if !has_events || lacks_health_events || name != applied_name => Value::Null,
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
                Some("rename") => {
                    name = name_in(&event).or(name);
                    update.healthy == Some(true)
                }
                Some("unpause") | None => {
                    let now = self.inspect().await;
                    if !now.is_null() && now["NetworkSettings"]["SandboxKey"] != sandbox {
                        return Ok(());
                    }
                    name = name_in(&now).or(name);
                    !now.is_null() && is_ready(&now)
                }
                Some(_) => continue,
            });
            if !reports_health {
                // It only checks that the endpoint exists, so labels from `weft endpoint label` stay.
                update = UpdateEndpoint::default();
            }
            let new_name = name.as_ref().filter(|_| name != applied_name);
            let is_renamed = match new_name {
                Some(new_name) => self.rename(new_name).await,
                None => false,
            };
            if !self.report(&update).await {
                return Ok(());
            }
            if let Some(new_name) = new_name {
                // A service that is named after the container has kept the former name as an alias until that report.
                let is_complete = is_renamed && self.rename(new_name).await;
                applied_name = is_complete.then(|| new_name.clone());
            }
        }
    }

    /// Returns `false` if the request must be repeated: it has failed, or another endpoint still has the name.
    async fn rename(&self, name: &str) -> bool {
        let own = DnsName::new(name).ok();
        let fits_record = own.is_some() && Name::new(name).is_ok();
        let names = Vec::from_iter(own.into_iter().chain(self.aliases.iter().cloned()));
        let client = Client::new(&self.socket);
        let endpoint = self.endpoint.to_string();
        let renamed = client
            .endpoint_rename(&self.network, &endpoint, &names)
            .await;
        renamed.is_ok_and(|renamed| !fits_record || renamed.name.as_str() == name)
    }

    /// Returns null if Podman does not show the container.
    async fn inspect(&self) -> Value {
        let all = inspect("container", &self.container)
            .await
            .unwrap_or_default();
        all[0].clone()
    }

    /// Returns `false` if the endpoint does not exist, or the daemon is of an older release.
    async fn report(&self, update: &UpdateEndpoint) -> bool {
        let (client, endpoint) = (Client::new(&self.socket), self.endpoint.to_string());
        for _ in 0..RETRY.0 {
            match client
                .endpoint_update(&self.network, &endpoint, update)
                .await
            {
                Ok(_) => break,
                Err(ClientError::Refused(it)) if it.code.exit() != Exit::Unavailable => {
                    return false;
                }
                Err(_) => sleep(RETRY.1).await,
            }
        }
        true
    }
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
            let images = inspect("image", id).await.unwrap_or_default();
            images.get(0).and_then(|image| labels(&image["Labels"]))
        }
        None => None,
    };
    let image = container["ImageName"].as_str().unwrap_or_default();
    OwnLabels::new(all, image, of_image.as_ref())
}

async fn inspect(kind: &str, id: &str) -> io::Result<Value> {
    let output = podman(&[kind, "inspect", id]).output();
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
