//! The cluster of the compose file: the life of an endpoint, Docker operations on nodes, scaling, and `weft chaos --compose`.

use std::{cell::Cell, fs, path::PathBuf, process::Stdio};

use anyhow::Context;
use cluster_tests::{
    cluster::{Browser, Compose, Observation, Service, run, until},
    manual::{blocks, check_excerpt, section},
};
use serde_json::Value;
use tempfile::TempDir;
use tokio::process::Command;
use weft::api::http::{
    trust::{KeyRotationReport, Keys},
    types::{ChangeKind, Endpoint, Entry, Member, MemberState, Network, Status},
};

/// The daemon under test.
const WEFT: &str = env!("CARGO_BIN_EXE_weft-under-test");
const README: &str = include_str!("../../README.md");
const N1: Service = Service(0);
const N2: Service = Service(1);
const N3: Service = Service(2);
const PEERS: [&str; 4] = ["table", "ls", "app", "overlay_peers"];

#[tokio::test]
#[ignore = "needs Docker, Compose and chromium-headless-shell"]
async fn cluster_of_containers_survives_docker_operations() -> anyhow::Result<()> {
    let mut cluster = Compose::up(WEFT).await?;
    until_alive(&cluster, &[N1, N2, N3], 3).await?;

    cluster.demo().await?.done()?;
    page_shows_the_cluster(&mut cluster).await?;
    containers_beside_nodes_find_each_other_by_name(&mut cluster).await?;
    endpoint_joins_and_leaves(&cluster).await?;
    keys_rotate_under_load(&cluster).await?;
    entries_of_a_killed_node_are_hidden_until_it_restarts(&cluster).await?;
    paused_node_is_hidden_until_it_continues(&cluster).await?;
    nodes_converge_after_a_partition(&cluster).await?;
    // The nodes find each other by name, although their addresses have changed.
    cluster.recreate().await?;
    until_alive(&cluster, &[N1, N2, N3], 3).await?;
    until_peers(&cluster, &[N1, N2, N3], 3).await?;
    encrypted_network_carries_traffic(&mut cluster).await?;
    scaled_nodes_join_and_leave(&cluster).await?;
    chaos_removes_its_faults_and_networks(&cluster).await?;
    cluster.down();
    Ok(())
}

/// Runs the commands of `docs/guides/experiments.md` with four nodes, outside of the repository.
#[tokio::test]
#[ignore = "needs Docker and Compose"]
async fn installed_program_starts_measures_and_removes_a_cluster() -> anyhow::Result<()> {
    let page = include_str!("../../docs/guides/experiments.md");
    let section = page.split("## Compose cluster").nth(1);
    let block = section.and_then(|text| text.split("```").nth(1)?.strip_prefix("sh\n"));
    let commands = block
        .context("no commands")?
        .replace("--nodes 20", "--nodes 4");
    let [up, measure, down] = commands.lines().collect::<Vec<_>>()[..] else {
        anyhow::bail!("expected three commands: {commands}");
    };
    let terminal = Terminal::new("page")?;

    let measured = terminal.run(&format!("{up} && {measure}")).await;
    let removed = terminal.run(down).await;

    measured.and(removed)?;
    assert!(fs::read_to_string(terminal.file("loss.html"))?.contains("<svg"));
    terminal.check_project_is_removed().await
}

#[tokio::test]
#[ignore = "needs root, Docker and Compose"]
async fn readme_examples_work_as_printed() -> anyhow::Result<()> {
    let terminal = Terminal::new("readme")?;
    let compose_file = include_str!("../../docker-compose.yml");
    fs::write(terminal.file("docker-compose.yml"), compose_file)?;

    let examples = async {
        run_table_example(&terminal).await?;
        run_chaos_example(&terminal).await?;
        terminal.check_project_is_removed().await
    };
    let outcome = examples.await;

    if let Err(error) = &outcome {
        let removed = terminal.run("weft compose down").await;
        removed.with_context(|| format!("cannot remove the cluster after: {error:#}"))?;
    }
    outcome
}

#[tokio::test]
#[ignore = "needs root, Docker and Compose"]
async fn experiment_has_its_settings_and_faults_in_containers() -> anyhow::Result<()> {
    let file = "repetitions = 1\n[cluster]\nnodes = 4\nsettings.gossip = { direct-up-to = 0, fan-out = 0, ring-neighbours = 0 }\n\
        [workload]\ncount = 4\ntimeout = '60s'\n[[fault]]\ntype = 'kill'\nnodes = 2";

    let result = run_experiment(file).await?;

    let deliveries = result["cells"][0]["analysis"]["deliveries"]
        .as_object()
        .context("no deliveries")?;
    assert_eq!(
        deliveries.values().filter_map(Value::as_u64).sum::<u64>(),
        4 * 2
    );
    assert!(!deliveries.contains_key("direct"), "{deliveries:?}");
    Ok(())
}

#[tokio::test]
#[ignore = "needs root, Docker and Compose"]
async fn experiment_runs_in_containers_with_a_secret() -> anyhow::Result<()> {
    let file = "repetitions = 1\n[cluster]\nnodes = 4\nsecret = true\n[workload]\ntype = 'catch-up'\ncount = 4\ntimeout = '60s'";

    let result = run_experiment(file).await?;

    let changes = &result["cells"][0]["repetitions"][0]["changes"];
    let lists = changes.as_array().context("no changes")?.iter();
    let arrivals = lists.filter_map(Value::as_array).flatten();
    let delays = arrivals.filter_map(|arrival| arrival["delay_ms"].as_f64());
    assert_eq!(delays.count(), 4 * 2, "{changes}");
    Ok(())
}

async fn run_experiment(file: &str) -> anyhow::Result<Value> {
    let mut experiment = Command::new(WEFT);
    experiment.args([
        "--json",
        "experiment",
        "run",
        "/dev/stdin",
        "--target=compose",
    ]);
    run(experiment, file.as_bytes()).await?.json()
}

async fn page_shows_the_cluster(cluster: &mut Compose) -> anyhow::Result<()> {
    let mut browser = Browser::start().await?;
    browser.open(&cluster.start_page().await?).await?;
    browser.until_shown(&["No faults found", "3 of 3"]).await?;
    cluster.stop_background().await
}

async fn encrypted_network_carries_traffic(cluster: &mut Compose) -> anyhow::Result<()> {
    let create = ["network", "create", "told", "-o", "encrypted=true"];
    until_listed(cluster, &cluster.ask(N2, &create).await?).await?;
    let web: Endpoint = cluster.ask(N1, &enter("web")).await?;
    let _asks: Endpoint = cluster.ask(N3, &enter("asks")).await?;
    let address = web.address.context("no address")?.0.addr().to_string();

    until("a ping is answered", async || {
        let ping = cluster
            .run_busybox(N3, &["ping", "-c1", "-W1", &address])
            .await?;
        Ok(Observation::when(ping.code == Some(0), || {
            format!("{ping:?}")
        }))
    })
    .await
}

/// Nodes that are scaled away leave. A new one joins also after `weft node rm` has replaced the token.
async fn scaled_nodes_join_and_leave(cluster: &Compose) -> anyhow::Result<()> {
    cluster.scale(3).await?;
    until_alive(cluster, &[N1, N2, N3], 6).await?;

    let last = cluster.scale(1).await?.remove(0);
    until_alive(cluster, &[N1, N2, N3], 4).await?;
    let members: Vec<Member> = cluster.ask(N1, &["members"]).await?;
    assert!(
        members
            .iter()
            .all(|member| member.state != MemberState::Down),
        "{members:?}"
    );

    let mut remove = Command::new("docker");
    remove.args(["rm", "--force", "--volumes", &last]);
    run(remove, b"").await?.done()?;
    until_alive(cluster, &[N1, N2, N3], 3).await?;
    until("the node is removed", async || {
        cluster
            .weft(N2, &["node", "rm", &last[..12]])
            .await?
            .done()?;
        Ok(Observation::Satisfied(()))
    })
    .await?;
    cluster.scale(1).await?;
    until_alive(cluster, &[N1, N2, N3], 4).await
}

async fn chaos_removes_its_faults_and_networks(cluster: &Compose) -> anyhow::Result<()> {
    let before: Vec<Network> = cluster.ask(N1, &["network", "ls"]).await?;
    let faults = [
        "type = 'delay'\ndelay = '5ms'\nfor = '4s'",
        "type = 'kill'\nnodes = 1\noverlap-after = '0s'\nfor = '1s'",
        "type = 'pause'\nnodes = 2\noverlap-after = '0s'\nfor = '1s'",
        "type = 'clock'\nstep = '1m'\nnodes = 3\noverlap-after = '0s'\nfor = '1s'",
        "type = 'restart'\nnodes = 4\noverlap-after = '0s'\nfor = '1s'",
    ];
    let scenario = faults.map(|fault| format!("[[fault]]\n{fault}\n")).concat();
    let mut chaos = Command::new(WEFT);
    chaos.args([
        "--json",
        "chaos",
        "--scenario=/dev/stdin",
        "--compose",
        cluster.project(),
    ]);

    let report: Value = run(chaos, scenario.as_bytes()).await?.json()?;

    assert_eq!(report["faults"].as_array().map(Vec::len), Some(5));
    assert_eq!(report["service_skipped"], Value::Null);
    assert_eq!(report["policy_skipped"], Value::Null);
    assert_eq!(
        cluster.ask::<Vec<Network>>(N1, &["network", "ls"]).await?,
        before
    );
    until_alive(cluster, &[N1, N2, N3], 4).await
}

/// Containers that share a node's network namespace reach each other through the overlay network and resolve endpoint
/// names, until the endpoint is removed.
async fn containers_beside_nodes_find_each_other_by_name(
    cluster: &mut Compose,
) -> anyhow::Result<()> {
    let created: Network = cluster.ask(N2, &["network", "create", "told"]).await?;
    until_listed(cluster, &created).await?;
    let web: Endpoint = cluster.ask(N1, &enter("web")).await?;
    let _asks: Endpoint = cluster.ask(N3, &enter("asks")).await?;
    let address = web.address.context("no address")?.0.addr().to_string();
    cluster.create_busybox().await?;
    let serve = ["httpd", "-f", "-h", "/www"];
    cluster.start_in_background(N1, &serve).await?;
    let lookup = ["nslookup", "web.told", "127.0.0.1"];
    let fetch = ["wget", "-q", "-O", "-", &format!("http://{address}/")];

    until(
        "another node resolves the name and reaches the endpoint",
        async || {
            let found = cluster.run_busybox(N3, &lookup).await?;
            let fetched = cluster.run_busybox(N3, &fetch).await?;
            let is_so = found.stdout.contains(&address) && fetched.stdout == "hello from web\n";
            Ok(Observation::when(is_so, || {
                format!("{found:?} {fetched:?}")
            }))
        },
    )
    .await?;
    let leave = ["endpoint", "rm", "told", "web"];
    cluster.weft(N1, &leave).await?.done()?;
    until("the name no longer resolves", async || {
        let found = cluster.run_busybox(N3, &lookup).await?;
        Ok(Observation::when(found.code != Some(0), || {
            format!("{found:?}")
        }))
    })
    .await?;

    cluster.stop_background().await?;
    let rest = ["endpoint", "rm", "told", "asks"];
    cluster.weft(N3, &rest).await?.done()?;
    cluster.weft(N2, &["network", "rm", "told"]).await?.done()?;
    Ok(())
}

fn enter(name: &str) -> [&str; 7] {
    let own = "/proc/1/ns/net";
    ["endpoint", "create", "told", name, "--join", "--netns", own]
}

async fn endpoint_joins_and_leaves(cluster: &Compose) -> anyhow::Result<()> {
    let network: Network = cluster.ask(N2, &["network", "create", "app"]).await?;
    until_listed(cluster, &network).await?;
    let mut watch = cluster.watch(N2, "app").await?;

    let web = join(cluster, N1, "web").await?;

    // One change in the endpoint table and one in the driver's table, in either order.
    let tables = [watch.change().await?, watch.change().await?];
    assert!(
        tables
            .iter()
            .all(|change| change.kind == ChangeKind::Created && !change.ours)
    );
    until_peers(cluster, &[N1, N2, N3], 1).await?;
    let seen: Vec<Endpoint> = cluster.ask(N3, &["endpoint", "ls", "app"]).await?;
    assert_eq!(seen[0].address, web.address);

    cluster
        .weft(N1, &["endpoint", "leave", "app", "web"])
        .await?
        .done()?;

    let gone = [watch.change().await?, watch.change().await?];
    assert!(gone.iter().all(|change| change.kind == ChangeKind::Removed));
    until_peers(cluster, &[N2, N3], 0).await?;
    cluster
        .weft(N1, &["endpoint", "join", "app", "web"])
        .await?
        .done()?;
    until_peers(cluster, &[N2, N3], 1).await
}

/// Minimum number of entries written during the key rotations.
const WRITES_MIN: usize = 30;

/// Each node starts one key rotation while all nodes write. Each rotation uses a new key, no datagram is rejected, no
/// node becomes suspect, and every entry reaches all nodes.
async fn keys_rotate_under_load(cluster: &Compose) -> anyhow::Result<()> {
    let nodes = [N1, N2, N3];
    let before = rejected(cluster, nodes).await?;
    let first: Keys = cluster.ask(N1, &["keys", "ls"]).await?;

    let is_rotated = Cell::new(false);
    let write = async {
        let mut written = 0;
        while written < WRITES_MIN || !is_rotated.get() {
            let key = format!("k{written}");
            let put = ["table", "put", "app", "load", &key, "x"];
            cluster.weft(nodes[written % 3], &put).await?.done()?;
            written += 1;
        }
        anyhow::Ok(written)
    };
    let rotate = async {
        let mut seals = vec![first.primary];
        for asked in nodes {
            let rotated: Result<KeyRotationReport, _> =
                cluster.ask(asked, &["keys", "rotate"]).await;
            // If the rotation fails, the writes end too.
            is_rotated.set(rotated.is_err() || asked == N3);
            let rotated = rotated?;
            anyhow::ensure!(rotated.behind.is_empty(), "{rotated:?}");
            anyhow::ensure!(!seals.contains(&rotated.primary), "{seals:?} {rotated:?}");
            seals.push(rotated.primary);
        }
        anyhow::Ok(seals)
    };
    let (written, seals) = tokio::join!(write, rotate);
    let (written, seals) = (written?, seals?);

    cluster
        .until_on(
            &nodes,
            &["table", "ls", "app", "load"],
            |entries: &Vec<Entry>| {
                let found = entries.len();
                Observation::when(found == written, || format!("{found} of {written} entries"))
            },
        )
        .await?;
    assert_eq!(rejected(cluster, nodes).await?, before);
    for node in nodes {
        let keys: Keys = cluster.ask(node, &["keys", "ls"]).await?;
        assert_eq!(Some(&keys.primary), seals.last(), "{keys:?}");
        let members: Vec<Member> = cluster.ask(node, &["members"]).await?;
        let is_alive = |member: &Member| member.state == MemberState::Alive;
        assert!(members.iter().all(is_alive), "{members:?}");
    }
    Ok(())
}

/// Returns the number of datagrams that these nodes have rejected.
async fn rejected(cluster: &Compose, nodes: [Service; 3]) -> anyhow::Result<u64> {
    let mut sum = 0;
    for node in nodes {
        let status: Status = cluster.ask(node, &["status"]).await?;
        let counters = status.counters.iter();
        let rejected = counters.filter(|(name, _)| name.starts_with("datagrams_rejected"));
        sum += rejected.map(|(_, count)| count).sum::<u64>();
    }
    Ok(sum)
}

async fn entries_of_a_killed_node_are_hidden_until_it_restarts(
    cluster: &Compose,
) -> anyhow::Result<()> {
    let db = join(cluster, N3, "db").await?;
    until_peers(cluster, &[N1, N2], 2).await?;

    cluster.act("kill", N3).await?;
    until_peers(cluster, &[N1, N2], 1).await?;
    until_alive(cluster, &[N1, N2], 2).await?;
    cluster.act("start", N3).await?;

    until_peers(cluster, &[N1, N2], 2).await?;
    cluster.until_healthy().await?;
    let endpoints: Vec<Endpoint> = cluster.ask(N1, &["endpoint", "ls", "app"]).await?;
    let again = endpoints.iter().find(|endpoint| endpoint.id == db.id);
    assert_eq!(again.and_then(|endpoint| endpoint.address), db.address);
    Ok(())
}

async fn paused_node_is_hidden_until_it_continues(cluster: &Compose) -> anyhow::Result<()> {
    join(cluster, N2, "cache").await?;
    until_peers(cluster, &[N1, N3], 3).await?;

    cluster.act("pause", N2).await?;
    until_peers(cluster, &[N1, N3], 2).await?;
    cluster.act("unpause", N2).await?;

    until_peers(cluster, &[N1, N2, N3], 3).await?;
    until_alive(cluster, &[N1, N2, N3], 3).await
}

async fn nodes_converge_after_a_partition(cluster: &Compose) -> anyhow::Result<()> {
    cluster.disconnect(N3).await?;
    until_peers(cluster, &[N1, N2], 2).await?;
    until_peers(cluster, &[N3], 1).await?;
    put(cluster, N1, "written", "by the majority").await?;
    put(cluster, N3, "alone", "by the partitioned node").await?;
    let refused = cluster.weft(N3, &["network", "create", "split"]).await?;
    refused.refused(6, &["no leader"])?;
    let asked = cluster
        .ask::<Network>(N1, &["network", "create", "during"])
        .await?;

    cluster.connect(N3).await?;

    until_alive(cluster, &[N1, N2, N3], 3).await?;
    until_peers(cluster, &[N1, N2, N3], 3).await?;
    until_listed(cluster, &asked).await?;
    cluster
        .until_on(
            &[N1, N2, N3],
            &["table", "ls", "app", "notes"],
            |entries: &Vec<Entry>| Observation::when(entries.len() == 2, || format!("{entries:?}")),
        )
        .await
}

async fn join(cluster: &Compose, on: Service, name: &str) -> anyhow::Result<Endpoint> {
    cluster
        .ask(on, &["endpoint", "create", "app", name, "--join"])
        .await
}

async fn put(cluster: &Compose, on: Service, key: &str, value: &str) -> anyhow::Result<()> {
    let ran = cluster
        .weft(on, &["table", "put", "app", "notes", key, value])
        .await?;
    ran.done()?;
    Ok(())
}

/// Waits until these nodes have this number of overlay driver entries.
async fn until_peers(cluster: &Compose, on: &[Service], count: usize) -> anyhow::Result<()> {
    cluster
        .until_on(on, &PEERS, |entries: &Vec<Entry>| {
            Observation::when(entries.len() == count, || {
                format!("{} entries", entries.len())
            })
        })
        .await
}

async fn until_listed(cluster: &Compose, network: &Network) -> anyhow::Result<()> {
    cluster
        .until_on(
            &[N1, N2, N3],
            &["network", "ls"],
            |listed: &Vec<Network>| {
                Observation::when(listed.contains(network), || format!("{listed:?}"))
            },
        )
        .await
}

/// Waits until these nodes see this number of live members and know a leader.
async fn until_alive(cluster: &Compose, on: &[Service], count: usize) -> anyhow::Result<()> {
    cluster
        .until_on(on, &["members"], |members: &Vec<Member>| {
            let alive = |member: &&Member| member.state == MemberState::Alive;
            let found = members.iter().filter(alive).count();
            Observation::when(found == count, || format!("{members:?}"))
        })
        .await?;
    cluster
        .until_on(on, &["status"], |status: &Status| {
            Observation::when(status.leader.is_some(), || "no leader".to_owned())
        })
        .await
}

async fn run_table_example(terminal: &Terminal) -> anyhow::Result<()> {
    let example = section(README, "Networks and drivers")?;
    let [first, second] = blocks(example, "sh")[..] else {
        anyhow::bail!("the example must have the commands of two terminals");
    };
    let (start, watch) = first.trim_end().rsplit_once('\n').context("no watch")?;
    let excerpt = blocks(example, "text").pop().context("no output")?;
    let synced = excerpt.lines().next().context("the output is empty")?;
    let log = terminal.file("watch.log");
    let until_printed = async |lines: &str| {
        until("the watch prints the lines of the README", async || {
            check_excerpt(lines, &fs::read_to_string(&log)?).map(Observation::Satisfied)
        })
        .await
    };

    terminal.run(start).await?;
    let mut watch = terminal.command(watch);
    watch.stdin(Stdio::null()).stdout(fs::File::create(&log)?);
    // As in the README, it runs until its container is removed.
    watch.spawn()?;
    until_printed(synced).await?;
    terminal.run(second).await?;

    until_printed(excerpt).await
}

async fn run_chaos_example(terminal: &Terminal) -> anyhow::Result<()> {
    let example = section(README, "Chaos test and benchmark")?;
    let excerpt = blocks(example, "text").pop().context("no output")?;

    let printed = terminal.run(&blocks(example, "sh").concat()).await?;

    anyhow::ensure!(fs::read_to_string(terminal.file("loss.html"))?.contains("<svg"));
    check_excerpt(excerpt, &printed)
}

/// A shell for the commands of the documentation, with its own directory, Compose project and image.
struct Terminal {
    directory: TempDir,
    project: String,
}

impl Terminal {
    fn new(name: &str) -> anyhow::Result<Self> {
        Ok(Self {
            directory: tempfile::tempdir()?,
            project: format!("weft-{name}-{}", std::process::id()),
        })
    }

    fn file(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn command(&self, line: &str) -> Command {
        // The tests run as root, and the real sudo would drop the variables.
        let functions = r#"weft() { "$WEFT" "$@"; }; sudo() { "$@"; }"#;
        let mut shell = Command::new("sh");
        shell
            .args(["-c", &format!("{functions}; {line}")])
            .current_dir(&self.directory)
            .env("WEFT", WEFT)
            .env("COMPOSE_PROJECT_NAME", &self.project)
            .env("WEFT_IMAGE", &self.project);
        shell
    }

    /// Runs each line, up to the first that fails. Returns their standard output.
    async fn run(&self, lines: &str) -> anyhow::Result<String> {
        let mut printed = String::new();
        for line in lines.lines() {
            printed += run(self.command(line), b"").await?.done()?;
        }
        Ok(printed)
    }

    async fn check_project_is_removed(&self) -> anyhow::Result<()> {
        let name = &self.project;
        let project = format!("--quiet --filter label=com.docker.compose.project={name}");
        let list = format!(
            "docker ps --all {project}; docker volume ls {project}; docker network ls {project}; docker images --quiet {name}"
        );
        let left = self.run(&list).await?;
        anyhow::ensure!(left.is_empty(), "objects of {name} are left: {left}");
        Ok(())
    }
}

#[tokio::test]
#[ignore = "needs root, Docker and Compose"]
async fn chaos_test_runs_in_containers_with_a_secret() -> anyhow::Result<()> {
    let terminal = Terminal::new("secret")?;

    let tested = terminal.run("weft compose up --secret\nweft --json chaos --compose --seed 1 --rounds 1 --longest 2s").await;

    terminal.run("weft compose down").await?;
    assert!(tested?.replace(' ', "").contains("\"has_secret\":true"));
    terminal.check_project_is_removed().await
}

#[tokio::test]
#[ignore = "needs Docker and Compose"]
async fn equal_replicas_are_scaled_and_killed() -> anyhow::Result<()> {
    let terminal = Terminal::new("replicas")?;
    let file = include_str!("../../examples/replicas/compose.yml");
    fs::write(terminal.file("docker-compose.yml"), file)?;
    terminal
        .run("weft compose image && echo WEFT_SECRET=$(weft secret) > .env")
        .await?;

    let scaled = scale_replicas(&terminal).await;

    let removed = terminal
        .run("docker-compose down --timeout 1 --rmi all")
        .await;
    scaled.and(removed.map(drop))
}

async fn scale_replicas(terminal: &Terminal) -> anyhow::Result<()> {
    let running =
        "$(docker ps --quiet --filter label=com.docker.compose.project=$COMPOSE_PROJECT_NAME)";
    let kill_one = format!("set -- {running}; docker kill $1");
    for count in [7, 2, 0, 5] {
        let scale = format!("docker-compose up --detach --scale app={count}");
        terminal.run(&scale).await?;
        if count > 0 {
            terminal.run(&format!("{kill_one} && {scale}")).await?;
        }
        let script = format!(
            "set -e; set -- {running}; [ $# = {count} ]; \
            for id; do docker exec $id weft table put _cluster workers $id idle; done; \
            for id; do [ $(docker exec $id weft --json table ls _cluster workers | jq length) = {count} ]; docker exec $id weft status --check; done"
        );
        until(&format!("{count} replicas have one table"), async || {
            terminal.run(&script).await?;
            Ok(Observation::Satisfied(()))
        })
        .await?;
    }
    Ok(())
}
