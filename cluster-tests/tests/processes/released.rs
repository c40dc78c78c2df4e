//! Compatibility with earlier releases: their data opens completely, and their nodes and current nodes form one cluster.

use std::{fs, path::Path, process::Command};

use anyhow::{Context, ensure};
use cluster_tests::cluster::{Cluster, Node, Observation, Profile, Release, run, until};
use serde_json::{Value, json};

use crate::{WEFT, restore::restore};

const ALL: [usize; 3] = [0, 1, 2];
/// Tables of a user in the data since 0.2.0, with names that a built-in table might want.
const USER_TABLES: [&str; 6] = [
    "services",
    "labels",
    "policy",
    "routes",
    "readiness",
    "weft.services",
];

#[tokio::test]
async fn version_names_the_commit() -> anyhow::Result<()> {
    let weft = async |arguments: &[&str]| {
        let mut command = Command::new(WEFT);
        command.args(arguments);
        anyhow::Ok(run(command.into(), b"").await?.done()?.trim().to_owned())
    };
    let version = env!("CARGO_PKG_VERSION");
    let is_clone = Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../.git/HEAD")).exists();

    let text = weft(&["version"]).await?;
    let json: Value = serde_json::from_str(&weft(&["version", "--json"]).await?)?;

    let suffix = json["commit"]
        .as_str()
        .map(|commit| format!(" ({commit:.7})"));
    assert!(suffix.is_some() || !is_clone, "{json}");
    assert_eq!(
        text,
        format!("weft {version}{}", suffix.unwrap_or_default())
    );
    assert_eq!(json["version"], version);
    assert_eq!(weft(&["--version"]).await?, format!("weft {version}"));
    Ok(())
}

#[tokio::test]
async fn data_of_0_1_0_opens_completely() -> anyhow::Result<()> {
    open(Release("0.1.0"), 0).await?.end().await
}

#[tokio::test]
async fn data_of_0_2_0_opens_completely() -> anyhow::Result<()> {
    // Only n3 lists its endpoint that has not joined.
    let cluster = open(Release("0.2.0"), 2).await?;

    check_data_since_0_2_0(&cluster, "10.10.1.0/24").await?;
    cluster.end().await
}

#[tokio::test]
async fn data_of_0_3_0_opens_completely() -> anyhow::Result<()> {
    let cluster = open(Release("0.3.0"), 2).await?;

    check_data_since_0_2_0(&cluster, "10.10.2.0/24").await?;
    check_services_since_0_3_0(&cluster[1]).await?;
    cluster.end().await
}

#[tokio::test]
async fn data_of_0_4_0_opens_completely() -> anyhow::Result<()> {
    let cluster = open(Release("0.4.0"), 2).await?;

    check_data_since_0_2_0(&cluster, "10.10.2.0/24").await?;
    check_services_since_0_3_0(&cluster[1]).await?;
    check_policy_since_0_4_0(&cluster[0]).await?;
    cluster.end().await
}

#[tokio::test]
async fn data_of_0_5_0_opens_completely() -> anyhow::Result<()> {
    let cluster = open_with_setting(Release("0.5.0"), 2, "the later value").await?;

    check_data_since_0_2_0(&cluster, "10.10.2.0/24").await?;
    check_services_since_0_3_0(&cluster[1]).await?;
    check_policy_since_0_4_0(&cluster[0]).await?;
    // The other entry of this table has expired.
    until_entries(&cluster, "app", "lives", &["with-web=1"]).await?;
    let left = cluster[0].run_line("endpoint leave app web").await?;
    left.done()?;
    until_entries(&cluster, "app", "lives", &[]).await?;
    // The entry of n3 has lost against that of n1, and is still stored.
    let removed = cluster[0].run_line("table rm wide settings k").await?;
    removed.done()?;
    until_entries(&cluster, "wide", "settings", &["k=a value with spaces"]).await?;
    cluster.end().await
}

#[tokio::test]
async fn backup_of_0_3_0_is_restored() -> anyhow::Result<()> {
    check_backup(Release("0.3.0")).await
}

#[tokio::test]
async fn backup_of_0_4_0_is_restored() -> anyhow::Result<()> {
    check_backup(Release("0.4.0")).await
}

#[tokio::test]
async fn backup_of_0_5_0_is_restored() -> anyhow::Result<()> {
    check_backup(Release("0.5.0")).await
}

/// Restores the backup of a release, and compares the networks and services.
async fn check_backup(release: Release) -> anyhow::Result<()> {
    let mut cluster = Cluster::empty(WEFT, Profile::Lan)?;
    let at = cluster.add()?;
    let mut listed = listed(release)?;
    // The endpoints of the other nodes are not in the backup.
    for service in listed["services"].as_array_mut().context("no services")? {
        service["backends"] = json!([]);
    }

    let restored = restore(&cluster[at], &release.file("cluster.backup"), true).await?;
    restored.done()?;
    cluster[at].start()?;
    cluster[at].until_ready().await?;

    until("the networks and services are listed", async || {
        let networks = list(&cluster[at], "network").await?;
        let mut services = list(&cluster[at], "service").await?;
        for service in services.as_array_mut().context("no services")? {
            service["backends"] = json!([]);
        }
        let is_complete =
            contains(&networks, &listed["networks"]) && contains(&services, &listed["services"]);
        Ok(Observation::when(is_complete, || {
            format!("{networks:#} {services:#}")
        }))
    })
    .await?;
    cluster.end().await
}

/// A node lists the permissions of an endpoint on another one.
async fn check_policy_since_0_4_0(node: &Node) -> anyhow::Result<()> {
    until("another node lists the permissions of db", async || {
        let output = node.run_line("policy ls app").await?;
        let listed = output.done()?;
        let parts = ["enforce", "5432", "7000-7009/udp"];
        let is_complete = parts.iter().all(|part| listed.contains(part));
        Ok(Observation::when(is_complete, || listed.to_owned()))
    })
    .await
}

/// The addresses and ports of the services are still allocated.
async fn check_services_since_0_3_0(node: &Node) -> anyhow::Result<()> {
    let address = "endpoint create wide second --address 10.77.8.200";
    node.run_line(address).await?.refused(5, &["10.77.8.200"])?;
    let port = node.run_line("service create app second --publish 18087:80");
    port.await?.refused(5, &["service both"])
}

/// Checks the tables of users, the defaults of the cluster, and transferred addresses.
async fn check_data_since_0_2_0(cluster: &Cluster, next_subnet: &str) -> anyhow::Result<()> {
    for table in USER_TABLES {
        until_entries(cluster, "app", table, &["mine=user data"]).await?;
        cluster[0]
            .run(&["table", "put", "app", table, "new", "value"])
            .await?
            .done()?;
        cluster[1]
            .run(&["table", "put", "app", table, "mine", "changed"])
            .await?
            .done()?;
        until_entries(cluster, "app", table, &["mine=changed", "new=value"]).await?;
        cluster[1]
            .run(&["table", "rm", "app", table, "mine"])
            .await?
            .done()?;
        until_entries(cluster, "app", table, &["new=value"]).await?;
    }
    // The default pool and the default encryption of the cluster.
    let created: Value = cluster[0]
        .run(&["--json", "network", "create", "new"])
        .await?
        .json()?;
    assert_eq!(created["subnets"][0]["prefix"], next_subnet);
    assert_eq!(created["options"]["encrypted"], "true");
    // These addresses were transferred between nodes, before and after the snapshot.
    for address in ["10.0.0.7", "10.0.0.20"] {
        let create = ["endpoint", "create", "app", "second", "--address", address];
        cluster[1].run(&create).await?.refused(5, &[address])?;
    }
    Ok(())
}

#[tokio::test]
#[ignore = "needs the program of the previous release"]
async fn nodes_of_the_previous_release_and_current_nodes_form_one_cluster() -> anyhow::Result<()> {
    mixed_cluster_works(Release::PREVIOUS, async |node| {
        use_features_of_0_4_0(node).await?;
        let put = "table put net0 lives key value --endpoint db --wait --min-nodes 2";
        node.run_line(put).await?.done()?;
        Ok(())
    })
    .await
}

#[tokio::test]
#[ignore = "needs the program of release 0.4.0"]
async fn before_release_nodes_of_0_4_0_and_current_nodes_form_one_cluster() -> anyhow::Result<()> {
    mixed_cluster_works(Release("0.4.0"), use_features_of_0_4_0).await
}

#[tokio::test]
#[ignore = "needs the program of release 0.3.0"]
async fn before_release_nodes_of_0_3_0_and_current_nodes_form_one_cluster() -> anyhow::Result<()> {
    mixed_cluster_works(Release("0.3.0"), use_features_of_0_3_0).await
}

#[tokio::test]
#[ignore = "needs the program of release 0.2.0"]
async fn before_release_nodes_of_0_2_0_and_current_nodes_form_one_cluster() -> anyhow::Result<()> {
    mixed_cluster_works(Release("0.2.0"), async |node| {
        node.run(&["network", "encrypt", "net2"]).await?.done()?;
        Ok(())
    })
    .await
}

#[tokio::test]
#[ignore = "needs the program of release 0.2.0"]
async fn before_release_network_update_is_rejected_while_any_node_would_ignore_it()
-> anyhow::Result<()> {
    let mut cluster = Cluster::start(WEFT, 3).await?;
    cluster.create_network(0, "app").await?;
    cluster
        .until_on(&[0], "there are three voters", async |node| {
            let voters = node.client().status().await?.raft.voters.len();
            Ok(Observation::when(voters == 3, || {
                format!("{voters} voters")
            }))
        })
        .await?;
    let older = cluster.add()?;
    cluster[older].run_program(Path::new(&Release("0.2.0").program()?));
    cluster.join_at(older, 0).await?;
    cluster.until_members(4).await?;
    let endpoint = cluster.create_endpoint(older, "app", "web").await?;
    cluster.until_peer(&ALL, "app", endpoint.id, true).await?;
    let update = ["network", "update", "app", "--option", "mtu=1400"];
    let error = format!("node {} runs an older version", cluster[older].name());

    cluster[1].run(&update).await?.refused(6, &[&error])?;
    cluster[older].kill().await?;
    cluster.until_members(3).await?;
    cluster[1].run(&update).await?.refused(6, &[&error])?;

    ensure!(
        cluster[0]
            .client()
            .network("app")
            .await?
            .network
            .options
            .is_empty()
    );
    cluster[older].run_program(Path::new(WEFT));
    cluster[older].start()?;
    cluster[older].until_ready().await?;
    cluster
        .until_on(&[1], "the update succeeds", async |node| {
            let updated = node.run(&update).await?;
            Ok(Observation::when(updated.code == Some(0), || {
                updated.stderr
            }))
        })
        .await?;
    cluster.end().await
}

#[tokio::test]
#[ignore = "needs the program of release 0.1.0"]
async fn before_release_nodes_of_0_1_0_and_current_nodes_form_one_cluster() -> anyhow::Result<()> {
    mixed_cluster_works(Release("0.1.0"), async |node| {
        let encrypted = node.run(&["network", "encrypt", "net2"]).await?;
        encrypted.refused(5, &["older version", "plain text"])
    })
    .await
}

async fn use_features_of_0_4_0(node: &Node) -> anyhow::Result<()> {
    use_features_of_0_3_0(node).await?;
    let enforce = "network update net0 --option weft.policy=enforce";
    node.run_line(enforce).await?.done()?;
    Ok(())
}

async fn use_features_of_0_3_0(node: &Node) -> anyhow::Result<()> {
    for line in [
        "network encrypt net2",
        "network update net1 --option mtu=1400",
        "service create net0 web --port 80:8080",
    ] {
        node.run_line(line).await?.done()?;
    }
    Ok(())
}

/// Starts current nodes with the data of a release, and checks what all releases have. `lister` wrote `listed.json`.
async fn open(release: Release, lister: usize) -> anyhow::Result<Cluster> {
    open_with_setting(release, lister, "a value with spaces").await
}

/// The same, with the value that is visible in the table `settings`.
async fn open_with_setting(
    release: Release,
    lister: usize,
    setting: &str,
) -> anyhow::Result<Cluster> {
    let mut cluster = Cluster::empty(WEFT, Profile::Lan)?;
    for at in ALL {
        cluster.add()?;
        release.unpack(cluster[at].name(), &cluster[at].data_dir())?;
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

    let listed = listed(release)?;
    cluster
        .until_on(&[lister], "all data is listed", async |node| {
            let found = json!({
                "networks": list(node, "network").await?,
                "endpoints": list(node, "endpoint").await?,
            "services": list(node, "service").await?,
                "members": list(node, "node").await?,
            });
            Ok(Observation::when(contains(&found, &listed), || {
                format!("{found:#}")
            }))
        })
        .await?;
    until_entries(&cluster, "app", "greetings", &["bye=moon", "hello=world"]).await?;
    let settings = cluster[2].client().entries("wide", "settings").await?;
    assert_eq!(
        *settings.first().context("no entry")?.value.0,
        *setting.as_bytes()
    );

    // The Raft snapshot and the log are complete: a new address does not collide with an old one.
    let new = cluster.create_endpoint(0, "app", "new").await?;
    let address = new.address.context("no address")?;
    ensure!(
        !listed.to_string().contains(&format!("\"{address}\"")),
        "{address} is in use"
    );
    cluster.until_peer(&[1, 2], "app", new.id, true).await?;
    Ok(cluster)
}

/// Returns what the nodes of a release listed.
fn listed(release: Release) -> anyhow::Result<Value> {
    let file = fs::read(release.file("listed.json"))?;
    Ok(serde_json::from_slice(&file)?)
}

async fn list(node: &Node, noun: &str) -> anyhow::Result<Value> {
    node.run(&["--json", noun, "ls"]).await?.json()
}

/// Waits until a table has these entries, as `key=value`, on the first two nodes.
pub(crate) async fn until_entries(
    cluster: &Cluster,
    network: &str,
    table: &str,
    expected: &[&str],
) -> anyhow::Result<()> {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    cluster
        .until_on(
            &[0, 1],
            &format!("table {table} is {expected:?}"),
            async |node| {
                let entries = node.client().entries(network, table).await?;
                let entries = entries
                    .iter()
                    .map(|entry| format!("{}={}", text(&entry.key.0), text(&entry.value.0)));
                let entries: Vec<_> = entries.collect();
                Ok(Observation::when(entries == expected, || {
                    format!("{entries:?}")
                }))
            },
        )
        .await
}

/// Runs a cluster of two released nodes and a current one, calls `check` with the current one, and upgrades the others.
async fn mixed_cluster_works(
    release: Release,
    check: impl AsyncFnOnce(&Node) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let released = release.program()?;
    let mut cluster = Cluster::empty(WEFT, Profile::Lan)?;
    // A released node forms the cluster. A current node joins it, and a released one joins through that.
    for (at, program) in [&released, WEFT, &released].into_iter().enumerate() {
        cluster.add()?;
        cluster[at].run_program(Path::new(program));
        match at {
            0 => cluster.init_at(0).await?,
            _ => cluster.join_at(at, at - 1).await?,
        }
        cluster.until_leader().await?;
    }
    cluster.until_members(3).await?;

    let expected = [release.0, env!("CARGO_PKG_VERSION"), release.0];
    until("`node ls` ends with the release of each node", async || {
        let output = cluster[1].run(&["node", "ls"]).await?;
        let listed = output.done()?;
        let rows = listed.lines().skip(1);
        let versions: Vec<&str> = rows
            .filter_map(|row| row.split_whitespace().last())
            .collect();
        Ok(Observation::when(versions == expected, || {
            listed.to_owned()
        }))
    })
    .await?;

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
    check(&cluster[1]).await?;

    // An upgrade, one node at a time, keeps everything.
    for at in [0, 2] {
        cluster[at].restart_with(Path::new(WEFT)).await?;
        cluster.until_members(3).await?;
        cluster.until_leader().await?;
    }
    for (others, endpoint) in endpoints {
        cluster.until_peer(&others, "net0", endpoint, true).await?;
    }
    cluster.end().await
}

/// The command line of the release fails if a response lacks a field, and prints new values as `unknown`.
async fn released_client_reads_the_api(released: &str, node: &Node) -> anyhow::Result<()> {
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
