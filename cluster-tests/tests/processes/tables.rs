//! The guarantees in `docs/reference/guarantees.md`.

use std::time::Duration;

use anyhow::{Context, ensure};
use cluster_tests::{
    cluster::{Cluster, Node, Observation, Release, run, until},
    manual::{blocks, section},
};
use futures_util::future::try_join_all;
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::UnixStream,
    process::Command,
    time::{sleep, timeout},
};
use weft::api::{
    client::ClientError,
    http::types::{Code, Entry, WatchEvent, WatchQuery},
};

use crate::{WEFT, released::until_entries};

const TABLE: &str = "/v1/networks/app/tables/t";

#[tokio::test]
async fn restart_and_crash_do_not_change_the_winner() -> anyhow::Result<()> {
    let mut cluster = with_network(2).await?;
    succeed(&cluster[1], "table put app t k old --wait").await?;
    let old = first_read(&cluster[1], "k").await?;
    cluster[1].kill().await?;
    cluster.until_members(1).await?;
    succeed(&cluster[0], "table put app t k new").await?;

    for at in [1, 0] {
        if cluster[at].pid().is_some() {
            cluster[at].stop().await?;
        }
        cluster[at].start()?;
        cluster.until_members(2).await?;
        succeed(&cluster[at], "network applied app --min-nodes 1").await?;
        until_entries(&cluster, "app", "t", &["k=new"]).await?;
    }

    succeed(&cluster[0], "table rm app t k").await?;
    until_entries(&cluster, "app", "t", &["k=old"]).await?;
    assert_eq!(first_read(&cluster[1], "k").await?, old);
    cluster.end().await
}

#[tokio::test]
#[ignore = "needs the program of release 0.4.0"]
async fn before_release_entry_without_a_time_never_beats_one_with_a_time() -> anyhow::Result<()> {
    let released = Release("0.4.0").program()?;
    let mut cluster = with_network(2).await?;
    succeed(&cluster[1], "table put app t kept 1").await?;
    succeed(&cluster[1], "table put app t k first").await?;
    let kept = first_read(&cluster[1], "kept").await?;
    cluster[1].restart_with(released.as_ref()).await?;
    until_entries(&cluster, "app", "t", &["k=first", "kept=1"]).await?;
    succeed(&cluster[1], "table put app t k old").await?;
    cluster[1].stop().await?;
    cluster.until_members(1).await?;
    succeed(&cluster[0], "table put app t k new").await?;

    cluster[1].run_program(WEFT.as_ref());
    cluster[1].start()?;

    until_entries(&cluster, "app", "t", &["k=new", "kept=1"]).await?;
    assert_eq!(first_read(&cluster[1], "kept").await?, kept);
    succeed(&cluster[0], "table rm app t k").await?;
    until_entries(&cluster, "app", "t", &["k=old", "kept=1"]).await?;
    assert_eq!(first_read(&cluster[0], "k").await?.written_ms, 0);
    cluster.end().await
}

#[tokio::test]
#[cfg_attr(
    not(any(debug_assertions, feature = "mutations")),
    ignore = "needs the feature `mutations`"
)]
async fn refused_write_never_reaches_the_disk() -> anyhow::Result<()> {
    let mut cluster = with_network(1).await?;
    succeed(&cluster[0], "table put app t k first").await?;
    cluster[0].stop().await?;
    let mut up = cluster[0].up();
    up.env("WEFT_ABORT_AT", "after:1");
    cluster[0].start_as(up)?;
    first_read(&cluster[0], "k").await?;

    let second = cluster[0]
        .run_line("table put app t k second --create")
        .await?;

    second.refused(5, &["exists already"])?;
    cluster.end().await
}

#[tokio::test]
async fn first_read_after_a_restart_has_the_entries_of_a_new_member() -> anyhow::Result<()> {
    let mut cluster = with_network(2).await?;
    cluster[1].stop().await?;
    cluster.until_members(1).await?;
    cluster.join().await?;
    succeed(&cluster[2], "table put app t k v --wait --min-nodes 1").await?;

    cluster[1].start()?;

    assert_eq!(first_read(&cluster[1], "k").await?.value, "v".into());
    cluster.end().await
}

#[tokio::test]
async fn first_lists_after_a_restart_have_the_endpoints_of_other_nodes() -> anyhow::Result<()> {
    let mut cluster = with_network(2).await?;
    succeed(&cluster[1], "endpoint create app web").await?;
    succeed(&cluster[1], "endpoint join app web").await?;
    cluster[0].stop().await?;

    cluster[0].start()?;

    let first = async |line| {
        let answered = async || {
            Ok(Observation::Satisfied(
                request(&cluster[0], line, "").await?,
            ))
        };
        until("the daemon accepts a connection", answered).await
    };
    let (listed, inspected, removed) = tokio::try_join!(
        first("GET /v1/endpoints"),
        first("GET /v1/networks/app/endpoints/web"),
        first("DELETE /v1/networks/app"),
    )?;
    assert!(listed.1.contains("web"), "{listed:?}");
    assert_eq!(inspected.0, 200, "{inspected:?}");
    assert!(removed.1.contains("network_in_use"), "{removed:?}");
    cluster.end().await
}

#[tokio::test]
async fn node_is_ready_only_after_it_has_published_its_entries() -> anyhow::Result<()> {
    let mut cluster = with_network(2).await?;
    succeed(&cluster[1], "table put app t k v").await?;
    cluster[1].stop().await?;
    // The node then waits for the leader before it publishes.
    cluster[0].signal(Signal::SIGSTOP)?;

    cluster[1].start()?;

    let client = cluster[1].client();
    until("the node is ready", async || {
        Ok(Observation::when(client.status().await?.ready, String::new))
    })
    .await?;
    // The record with the version is the last one that a node publishes.
    let members = client.members().await?;
    assert!(members.iter().any(|member| member.version.is_some()));
    cluster[0].signal(Signal::SIGCONT)?;
    cluster.end().await
}

#[tokio::test]
async fn node_without_a_peer_serves_its_entries_and_denies_no_network() -> anyhow::Result<()> {
    let mut cluster = with_three_voters_and_one_member().await?;
    succeed(&cluster[3], "table put app t k v").await?;
    for at in (0..4).rev() {
        cluster[at].kill().await?;
    }

    cluster[3].start()?;

    assert_eq!(first_read(&cluster[3], "k").await?.value, "v".into());
    let missing = cluster[3].run_line("table get app t other").await?;
    missing.refused(4, &["no entry"])?;
    succeed(&cluster[3], "table put app t k new").await?;
    assert_eq!(first_read(&cluster[3], "k").await?.value, "new".into());
    let lines = [
        "table put app t other v",
        "table ls other",
        "network ls",
        "network inspect app",
        "endpoint ls",
        "endpoint rm app web",
        "service ls",
        "policy denied",
        "ipam status",
    ];
    for unknown in try_join_all(lines.map(|line| cluster[3].run_line(line))).await? {
        assert_eq!(unknown.code, Some(6), "{unknown:?}");
        assert!(
            unknown
                .stderr
                .contains("has not synced the list of networks"),
            "{unknown:?}"
        );
    }
    cluster.end().await
}

#[tokio::test]
async fn revision_of_another_history_gives_a_new_list() -> anyhow::Result<()> {
    let cluster = with_network(2).await?;
    let (revision, _) = resume(&cluster[0], None).await?;

    assert!(!resume(&cluster[0], Some(revision)).await?.1);
    assert!(resume(&cluster[1], Some(revision)).await?.1);
    assert!(resume(&cluster[0], Some(u64::MAX)).await?.1);

    succeed(&cluster[0], "network rm app").await?;
    cluster.create_network(0, "app").await?;
    assert!(resume(&cluster[0], Some(revision)).await?.1);
    cluster.end().await
}

#[tokio::test]
async fn watch_ends_with_its_network() -> anyhow::Result<()> {
    let cluster = with_network(1).await?;
    let query = WatchQuery {
        network: "app".to_owned(),
        ..WatchQuery::default()
    };
    let mut watch = cluster[0].client().watch(&query).await?;

    succeed(&cluster[0], "network rm app").await?;

    let mut last = None;
    while let Some(event) = timeout(Duration::from_mins(1), watch.next()).await? {
        last = Some(event?);
    }
    assert!(matches!(last, Some(WatchEvent::State { sync: None, .. })));
    cluster.end().await
}

#[tokio::test]
async fn writer_can_demand_a_number_of_nodes() -> anyhow::Result<()> {
    let mut cluster = with_network(2).await?;
    cluster[1].kill().await?;
    cluster.until_members(1).await?;

    for command in [
        "table put app t k v --wait",
        "table rm app t k --wait",
        "network applied app",
    ] {
        let line = format!("{command} --min-nodes 1 --timeout 200ms");
        let alone = cluster[0].run_line(&line).await?;
        assert_eq!(alone.code, Some(6), "{alone:?}");
        assert!(alone.stderr.contains("only 0 of the required 1"));
    }

    cluster[1].start()?;
    let line = "--json table put app t k v --wait --min-nodes 1 --timeout 25s";
    let confirmed: Value = cluster[0].run_line(line).await?.json()?;
    assert_eq!(confirmed["confirmed"], 1);
    cluster.end().await
}

#[tokio::test]
async fn prune_keeps_a_network_with_entries() -> anyhow::Result<()> {
    let cluster = with_network(2).await?;
    cluster.create_network(0, "empty").await?;
    succeed(&cluster[1], "table put app t k v --wait").await?;

    let pruned = cluster[0].run_line("network prune").await?;

    assert_eq!(pruned.done()?.trim(), "network empty removed");
    assert_eq!(first_read(&cluster[0], "k").await?.value, "v".into());
    cluster.end().await
}

#[tokio::test]
async fn mode_and_prefix_in_a_query_take_effect() -> anyhow::Result<()> {
    let cluster = with_network(1).await?;
    let node = &cluster[0];
    let value = r#"{"value":"v"}"#;

    for (query, body, status) in [
        ("key=a&mode=update", value, 404),
        ("key=a&mode=create", value, 204),
        ("key=a&mode=create", value, 409),
        ("key=a&mode=create", r#"{"value":"v","mode":"update"}"#, 400),
        ("key=a&mode=other", value, 400),
        ("key=%FF", value, 400),
        ("key=%EF%BF%BD&other=%FF", value, 204),
        ("key=Yg%3D%3D&encoding=base64&nocache=1", value, 204),
    ] {
        let response = request(node, &format!("PUT {TABLE}/entries?{query}"), body).await?;
        assert_eq!(response.0, status, "{query}: {response:?}");
    }

    let (_, listed) = request(node, &format!("GET {TABLE}?prefix=b&_=1"), "").await?;
    let listed: Vec<Entry> = serde_json::from_str(&listed)?;
    assert_eq!(listed, [first_read(node, "b").await?]);
    cluster.end().await
}

#[tokio::test]
async fn each_route_refuses_the_parameters_of_other_routes() -> anyhow::Result<()> {
    let cluster = Cluster::start(WEFT, 1).await?;
    let (_, document) = request(&cluster[0], "GET /v1/openapi.json", "").await?;
    let document: Value = serde_json::from_str(&document)?;

    for (path, methods) in document["paths"].as_object().context("no paths")? {
        for (method, operation) in methods.as_object().context("no methods")? {
            let route = format!("{} {}", method.to_uppercase(), path.replace(['{', '}'], ""));
            let own = operation["parameters"]
                .as_array()
                .context("no parameters")?;
            for name in ["mode", "wait_ms", "min_nodes", "force"] {
                let mut refused = Vec::new();
                if own.iter().all(|parameter| parameter["name"] != name) {
                    refused.push((format!("{route}?{name}=1"), String::new()));
                }
                if operation["requestBody"].is_null() {
                    refused.push((route.clone(), json!({ name: 1 }).to_string()));
                }
                for (line, body) in refused {
                    let (status, text) = request(&cluster[0], &line, &body).await?;
                    assert!(
                        status == 400 && text.contains(name),
                        "{line} {body}: {text}"
                    );
                }
            }
        }
    }
    cluster.end().await
}

#[tokio::test]
#[ignore = "needs curl"]
async fn example_of_the_manual_prints_the_documented_output() -> anyhow::Result<()> {
    let cluster = Cluster::start(WEFT, 2).await?;
    let example = section(include_str!("../../../docs/reference/tables.md"), "Example")?;
    let socket = cluster[0].client().socket().to_string_lossy();
    let script = blocks(example, "sh").join("echo\n");
    let mut shell = Command::new("sh");
    shell.args(["-c", &script.replace("/run/weft/weft.sock", &socket)]);

    let printed = run(shell, b"").await?.stdout;

    // `…` stands for any text.
    let mut rest = printed.as_str();
    for part in blocks(example, "text").concat().split(['…', '\n']) {
        let found = rest.split_once(part);
        rest = found
            .with_context(|| format!("no {part:?} in:\n{printed}"))?
            .1;
    }
    ensure!(!printed.contains("error"), "{printed}");
    cluster.end().await
}

pub(super) async fn with_network(nodes: usize) -> anyhow::Result<Cluster> {
    let cluster = Cluster::start(WEFT, nodes).await?;
    cluster.create_network(0, "app").await?;
    Ok(cluster)
}

pub(super) async fn succeed(node: &Node, line: &str) -> anyhow::Result<()> {
    node.run_line(line).await?.done().map(drop)
}

/// Reads a key as soon as the daemon accepts a connection. "Not found" is an error.
pub(super) async fn first_read(node: &Node, key: &str) -> anyhow::Result<Entry> {
    let answered = async {
        loop {
            match node.client().entry("app", "t", &key.into()).await {
                Ok(entry) => return Ok(entry),
                Err(ClientError::Refused(failure)) if failure.code != Code::NotReady => {
                    return Err(failure);
                }
                Err(_starting) => sleep(Duration::from_millis(1)).await,
            }
        }
    };
    Ok(timeout(Duration::from_mins(1), answered).await??)
}

/// Reads a watch up to its first state. Returns its revision, and whether it has reported a gap.
async fn resume(node: &Node, from: Option<u64>) -> anyhow::Result<(u64, bool)> {
    let query = WatchQuery {
        network: "app".to_owned(),
        from,
        ..WatchQuery::default()
    };
    let mut watch = node.client().watch(&query).await?;
    let mut last = 0;
    let mut has_lagged = false;
    loop {
        match watch.next().await.context("the watch has ended")?? {
            WatchEvent::Synced { revision } => last = revision,
            WatchEvent::Lagged => has_lagged = true,
            WatchEvent::State { .. } => return Ok((last, has_lagged)),
            WatchEvent::Entry(_) | WatchEvent::Change(_) => {}
        }
    }
}

/// Sends a request, and returns the status and the body of the response.
pub(super) async fn request(node: &Node, line: &str, body: &str) -> anyhow::Result<(u16, String)> {
    let mut stream = UnixStream::connect(node.client().socket()).await?;
    let length = body.len();
    let headers = "host: weft\r\nconnection: close\r\ncontent-type: application/json";
    let request = format!("{line} HTTP/1.1\r\n{headers}\r\ncontent-length: {length}\r\n\r\n{body}");
    stream.write_all(request.as_bytes()).await?;
    let mut response = String::new();
    timeout(Duration::from_mins(1), stream.read_to_string(&mut response)).await??;
    let (head, body) = response.split_once("\r\n\r\n").context("no head")?;
    let status = head.split(' ').nth(1).context("no status")?;
    Ok((status.parse()?, body.to_owned()))
}

/// Returns four nodes with the network `app`. Only the voters store the list of networks, so the last node does not.
pub(crate) async fn with_three_voters_and_one_member() -> anyhow::Result<Cluster> {
    let mut cluster = with_network(3).await?;
    cluster
        .until_on(&[0], "three nodes vote", async |node| {
            let voters = node.client().status().await?.raft.voters;
            Ok(Observation::when(voters.len() == 3, || {
                format!("{voters:?}")
            }))
        })
        .await?;
    cluster.join().await?;
    Ok(cluster)
}
