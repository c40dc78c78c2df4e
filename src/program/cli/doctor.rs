//! `weft doctor`: the daemon runs the checks, or else this process runs those that need none.

use std::{net::IpAddr, path::Path, time::Duration};

use futures_util::future::OptionFuture;
use serde::Serialize;
use weft_api::{
    client::{Client, ClientError},
    http::{
        Exit,
        paths::{NatStatus, PortChoice},
        types::Status,
    },
};
use weft_containers::docker::engine;
use weft_controller::{HostSetup, check_host, engine_findings, kernel_finding, port_users};
use weft_core::{
    diagnosis::{Check, Diagnosis, Finding, Severity, label},
    model::{Port, PortProtocol, printable},
    overlay::TunnelSettings,
};
use weft_daemon::{
    config::{Config, HostDefaults, Layer, is_docker_expected},
    default_source, engine_cleanup, last_error,
};
use weft_dataplane::Kernel;
use weft_store::FILE_NAME;

use super::{
    daemon_process::DaemonProcess,
    error::CliError,
    output::{Output, Tone},
    service_unit,
};

/// Time after which a daemon that has not sent its status counts as frozen. It may wait 5 s for a helper process.
const STATUS_WITHIN: Duration = Duration::from_secs(7);
/// Time limit for the answers of the Docker engine.
const ENGINE_WITHIN: Duration = Duration::from_secs(2);
/// Time limit for the public address and the kind of cluster, which the daemon knows.
const NAT_WITHIN: Duration = Duration::from_secs(1);

#[derive(Serialize)]
struct DoctorReport<'a> {
    #[serde(flatten)]
    diagnosis: &'a Diagnosis,
    #[serde(skip_serializing_if = "Option::is_none")]
    nat: Option<NatStatus>,
}

pub(super) async fn run(
    client: &Client,
    output: Output,
    given: Layer,
    config: Option<&Path>,
) -> Result<(), CliError> {
    let mut diagnosis = diagnose(client, given, config).await?;
    let status = client.clone().with_deadline(NAT_WITHIN).status().await;
    if status.is_ok_and(|status| !status.has_allocator()) {
        diagnosis.skip(Check::Leader, "the cluster has no allocator");
    }
    // A daemon that is missing, frozen or older has its own finding.
    let nat = client.clone().with_deadline(NAT_WITHIN).nat().await;
    let report = DoctorReport {
        diagnosis: &diagnosis,
        nat: nat.ok().flatten(),
    };
    output.answer(&report, |report| service_unit::with_hint(show(report)))?;
    match diagnosis
        .findings
        .iter()
        .any(|it| it.severity == Severity::Problem)
    {
        true => Err(CliError::Reported(Exit::Failed)),
        false => Ok(()),
    }
}

/// Fails soon if the daemon is frozen.
pub(super) async fn brief_status(client: &Client) -> Result<Status, ClientError> {
    client.clone().with_deadline(STATUS_WITHIN).status().await
}

pub(super) async fn diagnose(
    client: &Client,
    given: Layer,
    config: Option<&Path>,
) -> Result<Diagnosis, CliError> {
    // Only the status is answered while the daemon starts.
    let (status, error) = match brief_status(client).await {
        Ok(status) => match client.diagnosis().await {
            Ok(diagnosis) => return Ok(diagnosis),
            Err(error) => (Some(status), error),
        },
        Err(error) => (None, error),
    };
    let host = HostDefaults::here();
    let config = Config::resolve(given.with_file(config, &host)?, &host)?;
    let has_daemon = !matches!(error, ClientError::NoDaemon { .. });
    let mut diagnosis = check_without_daemon(&config, &host, has_daemon).await;
    let own = env!("CARGO_PKG_VERSION");
    // They may be the reason why the daemon cannot run its checks.
    let problems = status.iter().flat_map(|status| &status.problems);
    let problems = problems.map(|problem| Check::State.problem(problem));
    diagnosis.findings.extend(problems);
    diagnosis.findings.extend(match status {
        Some(status) if status.version != own => {
            let text = format!("the daemon runs another release, and its checks need weft {own}");
            Some(with_systemctl(Check::State.warning(text), "restart"))
        }
        _ if has_daemon => Some(match DaemonProcess::stopped(client).await {
            Some(pid) => Check::State
                .problem(format!(
                    "the daemon does not respond, because a signal has stopped its process {pid}"
                ))
                .fixed_by(format!("kill -CONT {pid}")),
            None => Check::State.problem(format!("the daemon cannot run its checks: {error}")),
        }),
        _ => missing_daemon(&config.data_dir, client.socket()),
    });
    if !has_daemon && host.is_root {
        diagnosis.findings.extend(left_networks(&config).await);
    }
    diagnosis.findings.sort();
    Ok(diagnosis)
}

/// Returns the problem of a host that is no member, and whose Docker engine still has networks of Weft.
async fn left_networks(config: &Config) -> Option<Finding> {
    let is_due = engine_cleanup::is_due(&config.data_dir);
    let is_member = !is_due && config.data_dir.join(FILE_NAME).exists();
    let sockets = config.docker.as_ref().filter(|_| !is_member)?;
    let engine = engine::EngineConfig {
        socket: sockets.engine.clone(),
        driver: sockets.driver(),
    };
    let count = engine::count_networks(&engine, ENGINE_WITHIN).await;
    count.map_or(is_due, |count| count > 0).then(|| {
        let text = "this host is no member, but Docker still has networks of Weft; unless the service weft starts first, Docker waits 15 s for each at its start";
        let start = if count.is_none() { "systemctl start docker && " } else { "" };
        Check::Engine
            .problem(text)
            .fixed_by(format!("{start}weft debug dataplane --clean --docker-networks"))
    })
}

/// Returns the problem of a host that has been a member.
fn missing_daemon(data: &Path, socket: &Path) -> Option<Finding> {
    if let Some(reason) = last_error::read(data) {
        return Some(Check::State.problem(format!("the last daemon has ended: {reason}")));
    }
    data.join(FILE_NAME).exists().then(|| {
        let text = format!(
            "{} has the data of a node, but no daemon answers at {}",
            data.display(),
            socket.display()
        );
        with_systemctl(Check::State.problem(text), "start")
    })
}

/// Adds the command if systemd runs, and has the unit.
fn with_systemctl(finding: Finding, verb: &str) -> Finding {
    Finding {
        command: service_unit::command(verb),
        ..finding
    }
}

async fn check_without_daemon(config: &Config, host: &HostDefaults, has_daemon: bool) -> Diagnosis {
    let seeds = config.join.iter().filter_map(|seed| seed.address());
    let peers: Vec<IpAddr> = seeds.map(|it| it.ip()).collect();
    let listen = Some(config.listen.ip()).filter(|it| !it.is_unspecified());
    let routed = || default_source(peers.first().copied().unwrap_or([0; 4].into()));
    let setup = HostSetup {
        address: config.advertise.map(|it| it.ip).or(listen).or_else(routed),
        port: config.listen.port(),
        peers: peers.clone(),
        has_tunnels: false,
        dialed_port: None,
        tunnel_ports: [TunnelSettings::PORT].into(),
        encrypted_ports: [].into(),
        data: config.data_dir.clone(),
    };
    let socket = config.docker.as_ref().map(|it| it.engine.clone());
    let socket = socket.filter(|it| is_docker_expected(it));
    let (mut diagnosis, engine, missing) = tokio::join!(
        check_host(&setup),
        OptionFuture::from(socket.map(|it| engine::inspect(it, ENGINE_WITHIN))),
        OptionFuture::from(host.is_root.then(Kernel::missing)),
    );
    match missing {
        Some(missing) => {
            for requirement in missing {
                let finding = kernel_finding(&requirement.to_string(), requirement.needs_root());
                diagnosis.findings.push(finding);
            }
        }
        None => diagnosis.skip(Check::Kernel, "needs root"),
    }
    match engine.flatten() {
        Some(engine) => diagnosis.findings.extend(engine_findings(&engine)),
        None => {
            let reason = if host.is_root {
                "there is no Docker engine to serve"
            } else {
                "needs root"
            };
            diagnosis.skip(Check::Engine, reason);
            diagnosis.skip(Check::Swarm, reason);
        }
    }
    match (has_daemon, host.is_root) {
        (true, _) => diagnosis.skip(Check::Ports, "the daemon has them"),
        (false, false) => diagnosis.skip(Check::Ports, "needs root"),
        (false, true) => diagnosis.findings.extend(used_ports(setup.port)),
    }
    for check in Check::ALL.into_iter().filter(|check| check.needs_daemon()) {
        diagnosis.skip(check, "needs a running daemon");
    }
    diagnosis
}

fn used_ports(own: u16) -> impl Iterator<Item = Finding> {
    let ports = [
        (PortProtocol::Tcp, own),
        (PortProtocol::Udp, own),
        (PortProtocol::Udp, TunnelSettings::PORT),
    ];
    ports.into_iter().filter_map(move |(protocol, number)| {
        let port = Port { protocol, number };
        let user = port_users::find(port)?;
        let option = if number == own {
            "`listen`"
        } else {
            "the option `vxlan_port` of networks"
        };
        let text =
            format!("{user} uses port {port}: stop it, or choose another port with {option}");
        Some(Check::Ports.problem(text))
    })
}

fn show(DoctorReport { diagnosis, nat }: &DoctorReport<'_>) -> String {
    let mut lines = String::new();
    for check in Check::ALL {
        let skipped = diagnosis.skipped.iter().filter(|it| it.check == check);
        let reasons = skipped.map(|skipped| format!("not checked: {}", printable(&skipped.reason)));
        let mut states = Vec::from_iter(reasons.map(|reason| Tone::Faint.paint(&reason)));
        if states.is_empty() && diagnosis.findings.iter().all(|it| it.check != check) {
            states.push(Tone::Good.paint("ok"));
        }
        for state in states {
            lines += &format!("{:<12} {state}\n", label(check));
        }
    }
    if let Some(nat) = nat {
        lines += &format!("{:<12} {}\n", "nat", show_nat(nat));
    }
    for finding in &diagnosis.findings {
        lines += &format!("\n{}", show_finding(finding, ""));
    }
    lines
}

fn show_nat(nat: &NatStatus) -> String {
    let Some((address, kind)) = nat.public_address.zip(nat.kind) else {
        return "public address unknown: no member has answered over UDP".to_owned();
    };
    let kind = if kind == PortChoice::RandomPorts {
        "random ports, so paths to other hosts behind NAT are relayed".to_owned()
    } else {
        label(kind).replace('_', " ")
    };
    format!("public address {address}, {kind}")
}

/// Shows a finding and its command. `place` follows the name of the check.
pub(super) fn show_finding(finding: &Finding, place: &str) -> String {
    let tone = match finding.severity {
        Severity::Problem => Tone::Bad,
        Severity::Warning => Tone::Warning,
    };
    let title = format!(
        "{}: {}{place}",
        label(finding.severity),
        label(finding.check)
    );
    let command = finding
        .command
        .iter()
        .map(|it| format!("  fix: {}\n", printable(it)));
    let command: String = command.collect();
    format!(
        "{}\n  {}\n{command}",
        tone.paint(&title),
        printable(&finding.text)
    )
}
