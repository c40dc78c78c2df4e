//! Execution of the operations.

use std::{fs, time::Duration};

use tokio::{
    process::Command,
    task::JoinSet,
    time::{Instant, sleep_until},
};

use super::{
    model::{Attachment, Container, Model, NETWORKS, SERVICES, project},
    operation::{HostBoot, Operation},
};
use crate::cluster::{EngineHost, Engines, IMAGE, run};

/// The web server of a container returns its host name, which is unique, and the result of the container's first DNS query.
const SCRIPT: &str = "echo $HOSTNAME > /www/index.html
(nslookup -type=a ${PEER:-localhost} > /www/log 2>&1 && echo found || cat /www/log) > /www/first &
exec httpd -f -h /www";
/// As `netfilter-persistent` does it: `iptables-save` does not include the tables of other programs.
const RELOAD_FIREWALL: &str =
    "rules=$(iptables-save) && nft flush ruleset && echo \"$rules\" | iptables-restore";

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
        Operation::Run(container) => start(engines, model, container).await,
        Operation::Move { host, name, to } => {
            docker(*host, &["rm", "--force", name]).await?;
            let moved = model.find(*host, name).map(|container| Container {
                host: *to,
                ..container.clone()
            });
            match moved {
                Some(moved) => start(engines, model, &moved).await,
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
        Operation::ComposeUp { host } => {
            write_compose_file(&engines.hosts()[*host])?;
            let mut up = vec!["up".to_owned(), "--detach".to_owned()];
            for (service, count) in SERVICES {
                up.extend(["--scale".to_owned(), format!("{service}={count}")]);
            }
            compose(engines, *host, &up).await
        }
        Operation::ComposeDown { host } => compose(engines, *host, &["down".to_owned()]).await,
        Operation::Jobs { host, count } => run_jobs(&engines.hosts()[*host], *count).await,
        Operation::RestartEngine { host, is_killed } => {
            restart_engine(engines.host(*host), *is_killed).await
        }
        Operation::RestartDaemon { host, is_killed } => {
            restart_daemon(engines.host(*host), *is_killed).await
        }
        Operation::Upgrade { host, program } => {
            let host = engines.host(*host);
            host.stop_weft()?;
            host.set_program(program.clone());
            host.start_weft(&[])?;
            host.until_up().await
        }
        Operation::Reboot(boots) => reboot(engines, boots).await,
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

async fn restart_daemon(host: &mut EngineHost, is_killed: bool) -> anyhow::Result<()> {
    match is_killed {
        true => host.kill_weft()?,
        false => host.stop_weft()?,
    }
    host.start_weft(&[])?;
    host.until_up().await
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
async fn start(engines: &Engines, model: &Model, container: &Container) -> anyhow::Result<()> {
    let host = &engines.hosts()[container.host];
    let peer = format!("PEER={}", peer(model, container).unwrap_or_default());
    let mut create = vec!["create", "--name", &container.name, "--env", &peer];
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
    create.extend(["--stop-signal", "KILL", IMAGE, "sh", "-c", SCRIPT]);
    host.docker(&create).await?.done()?;
    for attachment in others {
        connect(host, &container.name, attachment).await?;
    }
    host.docker(&["start", &container.name]).await?.done()?;
    Ok(())
}

/// Returns the name of a running container on another host in the same Weft network.
pub(super) fn peer<'a>(model: &'a Model, container: &Container) -> Option<&'a str> {
    let is_shared = |other: &Container| {
        let mut networks = container.networks.iter();
        networks.any(|it| it.is_weft() && other.is_in(it.network))
    };
    let mut others = model.containers.iter();
    let peer = others.find(|it| it.is_running && it.host != container.host && is_shared(it));
    peer.map(|peer| peer.name.as_str())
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

fn write_compose_file(host: &EngineHost) -> anyhow::Result<()> {
    let network = NETWORKS[0].0;
    let mut file = "version: '2.4'\nservices:\n".to_owned();
    for (service, _) in SERVICES {
        let command = serde_json::to_string(&["sh", "-c", &SCRIPT.replace('$', "$$")])?;
        file += &format!(
            "  {service}: {{image: {IMAGE}, command: {command}, networks: [{network}], restart: always, stop_signal: SIGKILL}}\n"
        );
    }
    file += &format!("networks: {{{network}: {{external: true}}}}\n");
    Ok(fs::write(
        host.directory().join("docker-compose.yml"),
        file,
    )?)
}

async fn compose(engines: &Engines, at: usize, args: &[String]) -> anyhow::Result<()> {
    let host = &engines.hosts()[at];
    let mut command = Command::new("docker-compose");
    command.args(["--project-name", &project(at)]).args(args);
    command.current_dir(host.directory());
    command.env("DOCKER_HOST", host.engine_socket());
    run(command, b"").await?.done().map(drop)
}

async fn run_jobs(host: &EngineHost, count: usize) -> anyhow::Result<()> {
    let engine = host.engine_socket();
    let mut jobs = JoinSet::new();
    for _ in 0..count {
        let mut job = Command::new("docker");
        job.args(["-H", &engine, "run", "--rm", "--network", NETWORKS[1].0]);
        job.args([IMAGE, "sleep", "1"]);
        jobs.spawn(run(job, b""));
    }
    for ended in jobs.join_all().await {
        ended?.done()?;
    }
    Ok(())
}

async fn reboot(engines: &mut Engines, boots: &[HostBoot]) -> anyhow::Result<()> {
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
    }
    for boot in boots {
        engines.host(boot.host).until_up().await?;
        engines.hosts()[boot.host].until_engine().await?;
    }
    Ok(())
}
