//! A Docker swarm on a Weft host, and cleanup after a node has left or was removed.

use cluster_tests::cluster::{EngineHost, Engines, IMAGE, Observation, until};

pub(super) async fn conflicting_swarm_is_reported(engines: &Engines) -> anyhow::Result<()> {
    let third = &engines.hosts()[2];
    until_reported(third, "is in a swarm", false).await?;
    until("the new node is healthy", async || {
        let checked = third.weft(&["status", "--check"]).await?;
        Ok(Observation::when(checked.code == Some(0), || {
            format!("{checked:?}")
        }))
    })
    .await?;

    let init = ["swarm", "init", "--advertise-addr", third.address()];
    third.docker(&init).await?.done()?;

    until_reported(third, "is in a swarm", true).await?;
    let problem_state = third.client().status().await?.docker.unwrap_or_default();
    let reported = problem_state.problems.join(" ");
    for part in ["4789", "app", "vxlan_port"] {
        anyhow::ensure!(reported.contains(part), "{part} is missing: {reported}");
    }
    let checked = third.weft(&["status", "--check"]).await?;
    anyhow::ensure!(checked.code == Some(5), "{checked:?}");
    let diagnosed = third.weft(&["doctor"]).await?.stdout;
    anyhow::ensure!(diagnosed.contains("problem: swarm"), "{diagnosed}");
    third.docker(&["swarm", "leave", "--force"]).await?.done()?;
    Ok(())
}

async fn until_reported(host: &EngineHost, what: &str, is_reported: bool) -> anyhow::Result<()> {
    until(
        &format!("problem {what:?} is reported: {is_reported}"),
        async || {
            let docker = host.client().status().await?.docker.unwrap_or_default();
            let problem_state = docker.problems.iter().any(|problem| problem.contains(what));
            Ok(Observation::when(problem_state == is_reported, || {
                format!("{docker:?}")
            }))
        },
    )
    .await
}

/// Host 1 removes one stopped node. Another node leaves, joins again as a new node, and is removed while it runs. Each node has a
/// container in the network.
pub(super) async fn removed_node_leaves_no_network_state(
    engines: &mut Engines,
) -> anyhow::Result<()> {
    let [first, second, third] = engines.hosts() else {
        anyhow::bail!("expected three hosts")
    };
    first.weft(&["network", "rm", "app"]).await?.done()?;
    first.weft(&["network", "create", "last"]).await?.done()?;
    for host in [second, third] {
        run_in_last(host).await?;
    }

    until("all nodes vote", async || {
        let raft = first.client().status().await?.raft;
        Ok(Observation::when(raft.voters.len() == 3, || {
            format!("{raft:?}")
        }))
    })
    .await?;

    // If host 2 leads, it is the node that leaves: a leader transfers leadership first. A removed node loses its vote.
    let leader = first.client().status().await?.leader;
    let second_leads = leader == Some(second.client().status().await?.node);
    let (away, leaves) = if second_leads { (2, 1) } else { (1, 2) };
    engines.host(away).kill_weft()?;
    remove(engines, away).await?;
    let host = engines.host(away);
    host.start_weft(&[])?;
    until_cleaned_up(host, false).await?;

    engines.hosts()[leaves].weft(&["leave"]).await?.done()?;
    until_cleaned_up(engines.host(leaves), true).await?;

    engines.enter(leaves).await?;
    run_in_last(&engines.hosts()[leaves]).await?;
    remove(engines, leaves).await?;
    until_cleaned_up(engines.host(leaves), false).await?;

    // Host 1 is the only remaining voter.
    let first = &engines.hosts()[0];
    until("the last node can remove the network", async || {
        let removed = first.weft(&["network", "rm", "last"]).await?;
        Ok(Observation::when(removed.done().is_ok(), || {
            format!("{removed:?}")
        }))
    })
    .await
}

async fn run_in_last(host: &EngineHost) -> anyhow::Result<()> {
    until_listed(host, true).await?;
    let options = ["run", "--detach", "--name", "last", "--network", "last"];
    let command = ["--stop-signal", "KILL", IMAGE, "sleep", "600"];
    let run = [&options[..], &command].concat();
    host.docker(&run).await?.done()?;
    Ok(())
}

/// Removes a node by a command on host 1.
async fn remove(engines: &Engines, at: usize) -> anyhow::Result<()> {
    let [first, ..] = engines.hosts() else {
        anyhow::bail!("expected at least one host")
    };
    let name = engines.hosts()[at].name();
    // Keep the join token: one of the nodes joins again with it.
    let gone = first.client().member_remove(name, true).await?;
    until(
        "the cluster has a leader and the removed node is no voter",
        async || {
            let status = first.client().status().await?;
            let is_so = status.leader.is_some() && !status.raft.voters.contains(&gone.node);
            Ok(Observation::when(is_so, || format!("{:?}", status.raft)))
        },
    )
    .await
}

/// Waits until the daemon has exited, with or without an error. Checks that its container still runs and that the host has no
/// network state of Weft.
async fn until_cleaned_up(host: &mut EngineHost, in_peace: bool) -> anyhow::Result<()> {
    let ended = host.until_weft_ended().await?;
    anyhow::ensure!(ended == in_peace, "{}", host.name());
    until_listed(host, false).await?;
    let running = ["ps", "--format", "{{.Names}}"];
    let running = host.docker(&running).await?;
    anyhow::ensure!(running.done()? == "last\n", "{running:?}");
    let links = host.command(&["ip", "-o", "link"]).await?;
    let tables = host.command(&["nft", "list", "tables"]).await?;
    let is_clear = host.namespaces()?.is_empty()
        && !links.done()?.contains(": weft")
        && !tables.done()?.contains("inet weft");
    anyhow::ensure!(is_clear, "{}: {links:?} {tables:?}", host.name());
    let command = ["exec", "last", "ip", "-o", "link"];
    let inside = host.docker(&command).await?;
    anyhow::ensure!(!inside.done()?.contains("eth"), "{inside:?}");
    host.docker(&["rm", "--force", "last"]).await?.done()?;
    Ok(())
}

async fn until_listed(host: &EngineHost, is_listed: bool) -> anyhow::Result<()> {
    let what = format!("{}'s engine lists the network: {is_listed}", host.name());
    until(&what, async || {
        let listed = ["network", "ls", "--quiet", "--filter", "name=last"];
        let listed = host.docker(&listed).await?;
        let is_so = listed.done()?.is_empty() != is_listed;
        Ok(Observation::when(is_so, || listed.stdout.clone()))
    })
    .await
}
