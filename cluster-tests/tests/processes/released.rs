//! Compatibility with release 0.1.0: its data opens completely, and its nodes and current nodes form one cluster.

use std::{fs, path::Path, process::Command};

use anyhow::ensure;
use cluster_tests::cluster::{Cluster, Node, Observation, Profile, run};
use serde_json::{Value, json};

use crate::WEFT;

const RELEASE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/released/0.1.0");
const ALL: [usize; 3] = [0, 1, 2];

/// Unpacks a file of the release.
fn unpack(name: &str, to: &Path) -> anyhow::Result<()> {
    let packed = Path::new(RELEASE).join(format!("{name}.gz"));
    // The shell opens the file: children of concurrent tests would inherit it, and executing it would fail (ETXTBSY).
    let gzip = ["-c", r#"gzip -dc "$1" > "$2""#, "sh"];
    let unpacked = Command::new("sh").args(gzip).arg(packed).arg(to).output()?;
    ensure!(unpacked.status.success(), "{unpacked:?}");
    Ok(())
}

#[tokio::test]
async fn data_of_0_1_0_opens_completely() -> anyhow::Result<()> {
    let mut cluster = Cluster::empty(WEFT, Profile::Lan)?;
    for at in ALL {
        cluster.add()?;
        fs::create_dir_all(cluster[at].data_dir())?;
        let name = format!("n{}.redb", at + 1);
        unpack(&name, &cluster[at].data_dir().join("weft.redb"))?;
        let mut up = cluster[at].up();
        if at > 0 {
            // The nodes have other addresses than before.
            up.args(["--join", &cluster[0].address().to_string()]);
        }
        cluster[at].start_as(up)?;
        cluster[at].until_ready().await?;
    }
    cluster.until_members(3).await?;
    cluster.until_leader().await?;

    let listed = fs::read(Path::new(RELEASE).join("listed.json"))?;
    let listed: Value = serde_json::from_slice(&listed)?;
    cluster
        .until_on(&[0], "all data is listed", async |node| {
            let mut found = Vec::new();
            for list in ["network", "endpoint"] {
                let listed = node.run(&["--json", list, "ls"]).await?;
                found.push(serde_json::from_str::<Value>(listed.done()?)?);
            }
            let found = json!({ "networks": found[0], "endpoints": found[1] });
            Ok(Observation::when(contains(&found, &listed), || {
                format!("{found:#}")
            }))
        })
        .await?;
    for (network, table, expected) in [
        ("app", "greetings", ["bye=moon", "hello=world"].as_slice()),
        ("wide", "settings", &["k=a value with spaces"]),
    ] {
        let entries = cluster[0].client().entries(network, table).await?;
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let entries = entries
            .iter()
            .map(|entry| format!("{}={}", text(&entry.key.0), text(&entry.value.0)));
        assert_eq!(entries.collect::<Vec<_>>(), expected);
    }
    // The Raft snapshot and the log are complete: a new address does not collide with an old one.
    let new = cluster.create_endpoint(0, "app", "new").await?;
    cluster.until_peer(&[1, 2], "app", new.id, true).await?;
    cluster.end().await
}

#[tokio::test]
async fn nodes_of_0_1_0_and_current_nodes_form_one_cluster() -> anyhow::Result<()> {
    let place = tempfile::tempdir()?;
    let released = place.path().join("weft");
    unpack("weft", &released)?;
    Command::new("chmod").arg("+x").arg(&released).status()?;

    let mut cluster = Cluster::empty(WEFT, Profile::Lan)?;
    // A released node forms the cluster. A current node joins it, and a released one joins through that.
    for (at, program) in [released.as_path(), Path::new(WEFT), &released]
        .into_iter()
        .enumerate()
    {
        cluster.add()?;
        cluster[at].run_program(program);
        match at {
            0 => cluster.init_at(0).await?,
            _ => cluster.join_at(at, at - 1).await?,
        }
        cluster.until_leader().await?;
    }
    cluster.until_members(3).await?;

    let mut endpoints = Vec::new();
    for (at, name) in ["web", "db", "cache"].into_iter().enumerate() {
        let network = format!("net{at}");
        cluster.create_network(at, &network).await?;
        let endpoint = cluster.create_endpoint(at, "net0", name).await?;
        let others = cluster.others(at);
        cluster
            .until_peer(&others, "net0", endpoint.id, true)
            .await?;
        endpoints.push((others, endpoint.id));
    }

    released_client_reads_the_api(&released, &cluster[1]).await?;

    let encrypt = ["network", "encrypt", "net2"];
    cluster[1]
        .run(&encrypt)
        .await?
        .refused(5, &["older version", "plain text"])?;

    // An upgrade, one node at a time, keeps everything.
    for at in [0, 2] {
        cluster[at].stop().await?;
        cluster[at].run_program(Path::new(WEFT));
        cluster[at].start()?;
        cluster[at].until_ready().await?;
        cluster.until_members(3).await?;
        cluster.until_leader().await?;
    }
    for (others, endpoint) in endpoints {
        cluster.until_peer(&others, "net0", endpoint, true).await?;
    }
    cluster.end().await
}

/// The command line of the release fails if a response lacks a field, and prints new values as `unknown`.
async fn released_client_reads_the_api(released: &Path, node: &Node) -> anyhow::Result<()> {
    for command in [
        "status",
        "members",
        "network ls",
        "network inspect net0",
        "endpoint ls",
        "endpoint inspect net0 db",
        "driver ls",
        "plugin ls",
        "ipam status",
        "ipam pools",
        "table ls net0",
        "table ls net0 overlay_peers",
        "keys ls",
        "cluster voters",
        "cluster authority",
        "debug member n1",
        "debug membership",
    ] {
        let mut client = Command::new(released);
        client.env("WEFT_SOCKET", node.client().socket());
        client.arg("--json").args(command.split(' '));
        let output = run(client.into(), b"").await?;
        ensure!(!output.done()?.contains("\"unknown\""), "{output:?}");
    }
    Ok(())
}

/// Returns whether a JSON value has all fields of another one. It may have more.
fn contains(value: &Value, expected: &Value) -> bool {
    match (value, expected) {
        (Value::Object(value), Value::Object(expected)) => {
            expected.iter().all(|(name, expected)| {
                value
                    .get(name)
                    .is_some_and(|value| contains(value, expected))
            })
        }
        (Value::Array(value), Value::Array(expected)) => {
            let mut pairs = value.iter().zip(expected);
            value.len() == expected.len()
                && pairs.all(|(value, expected)| contains(value, expected))
        }
        _ => value == expected,
    }
}
