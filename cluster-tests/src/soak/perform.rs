//! Execution of the operations.

use std::time::Duration;

use tokio::{
    process::Command,
    task::JoinSet,
    time::{Instant, sleep, sleep_until},
};

use super::{
    first_queries,
    model::{
        Attachment, BRIDGE, Container, ENCRYPTED, LAN, Model, NETWORKS, OUTSIDE, PROJECT, SERVICES,
    },
    operation::{HostBoot, Operation},
    podman,
};
use crate::cluster::{EngineHost, Engines, IMAGE, Observation, run, until};

/// As `netfilter-persistent` does it: `iptables-save` does not include the tables of other programs.
const RELOAD_FIREWALL: &str =
    "rules=$(iptables-save) && nft flush ruleset && echo \"$rules\" | iptables-restore";

/// Creates the networks, and the containers that are in no Weft network.
pub(super) async fn prepare(engines: &Engines, is_previous: bool) -> anyhow::Result<()> {
    match is_previous {
        true => create_networks_with_weft(engines).await?,
        false => create_networks_with_compose(engines).await?,
    }
    for host in engines.hosts() {
        host.docker(&["network", "create", LAN]).await?.done()?;
        let options = ["run", "--detach", "--restart", "always", "--name", OUTSIDE];
        let more = ["--network", BRIDGE, "--stop-signal", "KILL"];
        let command = [IMAGE, "sh", "-c", &script()];
        let run = [&options[..], &more, &command].concat();
        host.docker(&run).await?.done()?;
    }
    Ok(())
}

/// Uses the same file on each host. Compose creates only networks that a service uses.
async fn create_networks_with_compose(engines: &Engines) -> anyhow::Result<()> {
    let names = NETWORKS.map(|(name, _)| name).join(", ");
    let service = format!("{{image: {IMAGE}, command: echo, networks: [{names}]}}");
    let mut file = format!("version: '2.4'\nservices: {{job: {service}}}\nnetworks:\n");
    for (name, subnet) in NETWORKS {
        let ipam = format!("{{driver: weft, config: [{{subnet: {subnet}}}]}}");
        let options = format!("driver_opts: {{encrypted: '{}'}}", name == ENCRYPTED);
        file += &format!("  {name}: {{name: {name}, driver: weft, {options}, ipam: {ipam}}}\n");
    }
    for host in engines.hosts() {
        host.compose("base", &file, "run --rm -T job").await?;
    }
    Ok(())
}

/// For releases that cannot create networks from Compose.
async fn create_networks_with_weft(engines: &Engines) -> anyhow::Result<()> {
    for (name, subnet) in NETWORKS {
        let option = format!("encrypted={}", name == ENCRYPTED);
        let create = ["network", "create", name, "--subnet", subnet, "-o", &option];
        engines.hosts()[0].weft(&create).await?.done()?;
        for host in engines.hosts() {
            until("the engine has the network", async || {
                host.docker(&["network", "inspect", name]).await?.done()?;
                Ok(Observation::Satisfied(()))
            })
            .await?;
        }
    }
    Ok(())
}

/// Returns the command of each container: its first queries, and a web server that returns its unique host name.
fn script() -> String {
    let queries = first_queries::script();
    format!("{queries}\necho $HOSTNAME > /www/index.html\nexec httpd -f -h /www")
}

/// Executes an operation. An error means that a command failed.
pub(super) async fn perform(
    engines: &mut Engines,
    model: &Model,
    operation: &Operation,
) -> anyhow::Result<()> {
    let docker = async |host: usize, args: &[&str]| {
        let ran = engines.hosts()[host].docker(args).await?;
        ran.done().map(drop)
    };
    match operation {
        Operation::Run(container) => start(engines, container).await,
        Operation::Move { host, name, to } => {
            docker(*host, &["rm", "--force", name]).await?;
            let moved = model.find(*host, name).map(|container| Container {
                host: *to,
                ..container.clone()
            });
            match moved {
                Some(moved) => start(engines, &moved).await,
                None => Ok(()),
            }
        }
        Operation::Stop { host, name } => docker(*host, &["stop", name]).await,
        Operation::Start { host, name } => docker(*host, &["start", name]).await,
        Operation::Restart { host, name } => docker(*host, &["restart", name]).await,
        Operation::Rename { host, name, to } => docker(*host, &["rename", name, to]).await,
        Operation::Exchange {
            host,
            names: [a, b],
        } => {
            docker(*host, &["rename", a, "former"]).await?;
            docker(*host, &["rename", b, a]).await?;
            docker(*host, &["rename", "former", b]).await
        }
        Operation::Remove { host, name } => docker(*host, &["rm", "--force", name]).await,
        Operation::Connect { host, name, to } => connect(&engines.hosts()[*host], name, to).await,
        Operation::Disconnect {
            host,
            name,
            network,
        } => docker(*host, &["network", "disconnect", network, name]).await,
        Operation::InstallPodman { host } => podman::install(&engines.hosts()[*host], *host).await,
        Operation::RestartPodmanService { host } => {
            podman::restart_service(&engines.hosts()[*host], *host).await
        }
        Operation::ComposeUp { host } => compose(&engines.hosts()[*host], "up --detach").await,
        Operation::ComposeDown { host } => compose(&engines.hosts()[*host], "down").await,
        Operation::Jobs { host, count } => run_jobs(&engines.hosts()[*host], model, *count).await,
        Operation::RestartEngine { host, is_killed } => {
            restart_engine(engines.host(*host), *is_killed).await
        }
        Operation::DaemonsAway {
            hosts,
            outage,
            time,
        } => {
            for host in hosts {
                engines.host(*host).begin_outage(*outage)?;
            }
            sleep(*time).await;
            for host in hosts {
                engines.host(*host).end_outage(*outage)?;
            }
            for host in hosts {
                engines.host(*host).until_up().await?;
            }
            Ok(())
        }
        Operation::Upgrade { host, program } => {
            let host = engines.host(*host);
            host.stop_weft()?;
            host.set_program(program.clone());
            host.start_weft(&[])?;
            host.until_up().await
        }
        Operation::Reboot(boots) => reboot(engines, model, boots).await,
        Operation::ReloadFirewall { host } => {
            let reload = ["sh", "-c", RELOAD_FIREWALL];
            let reloaded = engines.hosts()[*host].command(&reload).await?;
            reloaded.done().map(drop)
        }
    }
}

async fn restart_engine(host: &mut EngineHost, is_killed: bool) -> anyhow::Result<()> {
    match is_killed {
        true => host.kill_engine()?,
        false => host.stop_engine()?,
    }
    host.start_engine()?;
    host.until_engine().await
}

/// Removes the container that an operation could not start.
pub(super) async fn give_up(
    engines: &Engines,
    model: &mut Model,
    operation: &Operation,
) -> anyhow::Result<()> {
    let Some((host, name)) = operation.container() else {
        return Ok(());
    };
    let at = if let Operation::Move { to, .. } = operation {
        *to
    } else {
        host
    };
    let remove = ["rm", "--force", name];
    engines.hosts()[at].docker(&remove).await?.done()?;
    model.remove(host, name);
    Ok(())
}

/// Creates a container, connects it to its networks and starts it.
async fn start(engines: &Engines, container: &Container) -> anyhow::Result<()> {
    let host = &engines.hosts()[container.host];
    let script = script();
    let mut create = vec!["create", "--name", &container.name];
    if container.is_restarted {
        create.extend(["--restart", "always"]);
    }
    let (first, others) = container.networks.split_at(1);
    let address = first[0].address.map(|address| address.to_string());
    create.extend(["--network", first[0].network]);
    if let Some(address) = &address {
        create.extend(["--ip", address]);
    }
    if let Some(alias) = first[0].alias {
        create.extend(["--network-alias", alias]);
    }
    // The kernel would not deliver SIGTERM to process 1, and the engine would wait ten seconds.
    create.extend(["--stop-signal", "KILL", IMAGE, "sh", "-c", &script]);
    host.docker(&create).await?.done()?;
    for attachment in others {
        connect(host, &container.name, attachment).await?;
    }
    host.docker(&["start", &container.name]).await?.done()?;
    Ok(())
}

async fn connect(host: &EngineHost, name: &str, to: &Attachment) -> anyhow::Result<()> {
    let mut connect = vec!["network", "connect"];
    let address = to.address.map(|address| address.to_string());
    if let Some(address) = &address {
        connect.extend(["--ip", address]);
    }
    if let Some(alias) = to.alias {
        connect.extend(["--alias", alias]);
    }
    connect.extend([to.network, name]);
    host.docker(&connect).await?.done().map(drop)
}

/// Runs a command for the project. Its services are in its own Weft network and in an external one.
async fn compose(host: &EngineHost, args: &str) -> anyhow::Result<()> {
    let external = NETWORKS[0].0;
    let command = serde_json::to_string(&["sh", "-c", &script().replace('$', "$$")])?;
    let mut file = "version: '2.4'\nservices:\n".to_owned();
    for (service, count) in SERVICES {
        file += &format!(
            "  {service}: {{image: {IMAGE}, command: {command}, scale: {count}, networks: [default, {external}],
                restart: always, stop_signal: SIGKILL}}\n"
        );
    }
    file += "networks:\n  default: {driver: weft, ipam: {driver: weft}}\n";
    file += &format!("  {external}: {{external: true}}\n");
    host.compose(PROJECT, &file, args).await
}

/// A job fails if its first query does not find a container of its network.
async fn run_jobs(host: &EngineHost, model: &Model, count: usize) -> anyhow::Result<()> {
    let network = NETWORKS[1].0;
    let mut others = model.containers.iter();
    let peer = others.find(|it| it.is_running && it.is_in(network));
    let peer = peer.map_or("$HOSTNAME", |peer| &peer.name);
    let script = format!("nslookup -type=a -retry=1 -timeout=10 {peer}. && sleep 1");
    let engine = host.engine_socket();
    let mut jobs = JoinSet::new();
    for _ in 0..count {
        let mut job = Command::new("docker");
        job.args(["-H", &engine, "run", "--rm", "--network", network]);
        job.args([IMAGE, "sh", "-c", &script]);
        jobs.spawn(run(job, b""));
    }
    for ended in jobs.join_all().await {
        ended?.done()?;
    }
    Ok(())
}

async fn reboot(engines: &mut Engines, model: &Model, boots: &[HostBoot]) -> anyhow::Result<()> {
    for boot in boots {
        engines.reboot(boot.host).await?;
    }
    let begun = Instant::now();
    let mut starts: Vec<(Duration, usize, bool)> = Vec::new();
    for boot in boots {
        starts.push((boot.daemon, boot.host, true));
        starts.push((boot.engine, boot.host, false));
    }
    starts.sort();
    for (after, host, is_daemon) in starts {
        sleep_until(begun + after).await;
        match is_daemon {
            true => engines.host(host).start_weft(&[])?,
            false => engines.host(host).start_engine()?,
        }
        if !is_daemon && model.has_podman(host) {
            podman::start_in_background(&engines.hosts()[host], host).await?;
        }
    }
    for boot in boots {
        engines.host(boot.host).until_up().await?;
        engines.hosts()[boot.host].until_engine().await?;
    }
    Ok(())
}
