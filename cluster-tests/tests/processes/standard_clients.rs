//! The HTTP API with the standard clients of other languages: `EventSource`, and clients from the OpenAPI document.

use std::{fs, process::Stdio};

use anyhow::{Context, ensure};
use cluster_tests::cluster::{Cluster, DEADLINE, Node, Observation, run};
use serde_json::Value;
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines},
    net::UnixStream,
    process::Command,
    time::timeout,
};
use weft::api::http::sse::{SseEvent, SseReader};

use crate::{
    WEFT,
    tables::{request, succeed, with_network, with_three_voters_and_one_member},
};

const CLIENTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/clients");
const TABLE_WATCH: &str = "/v1/watch?network=app&eventsource=true";

#[tokio::test]
#[ignore = "needs the programs of .ci/tools"]
async fn generated_client_parses_each_response() -> anyhow::Result<()> {
    let cluster = with_network(1).await?;
    cluster.create_endpoint(0, "app", "web").await?;
    succeed(&cluster[0], "service create app shop").await?;
    succeed(&cluster[0], "table put app notes note text").await?;

    let script = with_generated_client(&cluster, "all_routes.py").await?;

    run(script, b"").await?.done()?;
    cluster.end().await
}

#[tokio::test]
#[ignore = "needs the programs of .ci/tools"]
async fn python_clients_keep_an_exact_copy_while_their_connections_are_cut() -> anyhow::Result<()> {
    let mut cluster = with_network(1).await?;
    let mut script = with_generated_client(&cluster, "cut_connections.py").await?;
    script.stdin(Stdio::piped()).stdout(Stdio::piped());

    let mut script = script.kill_on_drop(true).spawn()?;
    let mut answers = script.stdin.take().context("no standard input")?;
    let mut restarts = BufReader::new(script.stdout.take().context("no output")?).lines();
    while timeout(DEADLINE * 2, restarts.next_line())
        .await??
        .is_some()
    {
        cluster[0].kill().await?;
        cluster[0].start()?;
        answers.write_all(b"\n").await?;
    }

    ensure!(script.wait().await?.success(), "see the traceback above");
    cluster.end().await
}

#[tokio::test]
async fn interrupted_first_list_is_replaced() -> anyhow::Result<()> {
    let cluster = with_network(1).await?;
    let node = &cluster[0];
    succeed(node, "table put app t k v").await?;

    for (watch, item) in [
        ("/v1/watch?network=app&table=t", "entry"),
        ("/v1/watch/members?labels=true", "member"),
    ] {
        let standard = format!("{watch}&eventsource=true");
        for (watch, expected) in [
            (watch, &["synced", "lagged", item, "synced"][..]),
            (&standard, &["lagged", item, "synced"]),
        ] {
            let first = RawWatch::open(node, watch, None).await?.event().await?;
            assert_eq!(first.event, item);

            let mut resumed = RawWatch::open(node, watch, first.id.as_deref()).await?;

            for expected in expected {
                assert_eq!(resumed.event().await?.event, *expected, "{watch}");
            }
        }
    }
    cluster.end().await
}

#[tokio::test]
async fn cluster_watch_has_event_types_only_on_request() -> anyhow::Result<()> {
    let cluster = Cluster::start(WEFT, 1).await?;
    let node = &cluster[0];
    let mut plain = RawWatch::open(node, "/v1/watch/cluster?unknown=1", None).await?;
    let mut typed = RawWatch::open(node, "/v1/watch/cluster?eventsource=true", None).await?;
    assert_eq!(plain.event().await?.event, "");
    assert_eq!(typed.event().await?.event, "synced");

    cluster.create_network(0, "app").await?;
    cluster.create_endpoint(0, "app", "web").await?;
    succeed(node, "service create app shop").await?;

    let mut missing = vec!["network", "endpoint", "service"];
    while !missing.is_empty() {
        let event = typed.event().await?;
        let data: Value = serde_json::from_str(&event.data)?;
        assert_eq!(data["event"], event.event);
        assert_eq!(plain.event().await?.event, "");
        missing.retain(|name| *name != event.event);
    }
    cluster.end().await
}

#[tokio::test]
async fn event_source_discards_its_copy_of_a_removed_network() -> anyhow::Result<()> {
    let cluster = with_network(1).await?;
    let node = &cluster[0];
    succeed(node, "table put app t k v").await?;
    let mut first = RawWatch::open(node, TABLE_WATCH, None).await?;
    let position = first.event().await?.id;
    succeed(node, "network rm app").await?;

    let mut resumed = RawWatch::open(node, TABLE_WATCH, position.as_deref()).await?;

    let event = resumed.event().await?;
    assert_eq!(
        (&*event.event, event.id.as_deref()),
        ("lagged", Some("none"))
    );
    assert_eq!(resumed.line().await?, None);
    let last = RawWatch::open(node, TABLE_WATCH, event.id.as_deref()).await?;
    assert_eq!(last.status, 404);
    cluster.end().await
}

#[tokio::test]
#[ignore = "slow; .ci/run runs it"]
async fn event_source_waits_for_a_node_that_has_not_synced() -> anyhow::Result<()> {
    let mut cluster = with_three_voters_and_one_member().await?;
    succeed(&cluster[0], "table put app t k v --wait").await?;
    for at in (0..4).rev() {
        cluster[at].kill().await?;
    }
    cluster[3].start()?;
    cluster
        .until_on(&[3], "the socket is open", async |node| {
            UnixStream::connect(node.client().socket()).await?;
            Ok(Observation::Satisfied(()))
        })
        .await?;

    let (plain, mut waiting) = tokio::try_join!(
        RawWatch::open(&cluster[3], "/v1/watch?network=app", Some("7")),
        RawWatch::open(&cluster[3], TABLE_WATCH, Some("7")),
    )?;
    for at in 0..3 {
        cluster[at].start()?;
    }

    assert_eq!((plain.status, waiting.status), (503, 200));
    for expected in ["synced", "lagged"] {
        assert_eq!(waiting.event().await?.event, expected);
    }
    while !waiting.event().await?.data.contains(r#""key":"k""#) {}
    cluster.end().await
}

#[tokio::test]
async fn whole_number_with_a_fraction_is_an_integer() -> anyhow::Result<()> {
    let cluster = with_network(1).await?;
    let node = &cluster[0];
    let (_, document) = request(node, "GET /v1/openapi.json", "").await?;
    let document: Value = serde_json::from_str(&document)?;
    let queries = integer_parameters(&document)?;
    assert!(queries.contains(&"GET /v1/watch/members?from".to_owned()));

    for query in queries {
        let status = async |number| {
            let response = RawWatch::request(node, &format!("{query}={number}"), None).await?;
            anyhow::Ok(response.status)
        };
        assert_ne!(status("1.0").await?, 400, "{query}");
        assert_eq!(status("1.5").await?, 400, "{query}");
    }
    let entry = "/v1/networks/app/tables/t/entries?key=1.0";
    for (ttl, expected) in [("3600000.0", 204), ("3.6e6", 204), ("3600000.5", 400)] {
        let body = format!(r#"{{"value":"2.0","ttl_ms":{ttl}}}"#);
        let (status, text) = request(node, &format!("PUT {entry}"), &body).await?;
        assert_eq!(status, expected, "{ttl}: {text}");
    }
    let stored = node.client().entry("app", "t", &"1.0".into()).await?;
    assert_eq!(stored.value, "2.0".into());
    cluster.end().await
}

/// Returns a request line without the last value for each integer in a query. The objects that it names do not exist.
fn integer_parameters(document: &Value) -> anyhow::Result<Vec<String>> {
    let mut lines = Vec::new();
    for (path, methods) in document["paths"].as_object().context("no paths")? {
        for (method, operation) in methods.as_object().context("no methods")? {
            let mut line = format!(
                "{} {}?",
                method.to_uppercase(),
                path.replace(['{', '}'], "")
            );
            let mut integers = Vec::new();
            for parameter in operation["parameters"]
                .as_array()
                .context("no parameters")?
            {
                let name = parameter["name"].as_str().context("no name")?;
                let target = parameter["schema"]["$ref"].as_str();
                let named = target.and_then(|target| document.pointer(&target[1..]));
                if named.unwrap_or(&parameter["schema"])["type"] == "integer" {
                    integers.push(name);
                } else if parameter["in"] == "query" && parameter["required"] == true {
                    line += &format!("{name}=absent&");
                }
            }
            lines.extend(integers.iter().map(|name| format!("{line}{name}")));
        }
    }
    Ok(lines)
}

/// Generates a client from the document of the first node, and returns the command for a script that uses it.
async fn with_generated_client(cluster: &Cluster, script: &str) -> anyhow::Result<Command> {
    let (_, document) = request(&cluster[0], "GET /v1/openapi.json", "").await?;
    fs::write(cluster.place().join("openapi.json"), document)?;
    let mut generator = Command::new("openapi-python-client");
    generator
        .args(["generate", "--path", "openapi.json", "--fail-on-warning"])
        .args(["--meta", "none", "--output-path", "weft_client"])
        .current_dir(cluster.place());
    run(generator, b"").await?.done()?;
    let mut python = Command::new("python-with-packages");
    python
        .args(["-B", &format!("{CLIENTS}/{script}")])
        .arg(cluster[0].client().socket())
        .env("PYTHONPATH", cluster.place());
    Ok(python)
}

/// A response that is read as server-sent events, with their types and ids.
struct RawWatch {
    status: u16,
    lines: Lines<BufReader<UnixStream>>,
    reader: SseReader,
}

impl RawWatch {
    async fn open(node: &Node, uri: &str, last_id: Option<&str>) -> anyhow::Result<Self> {
        Self::request(node, &format!("GET {uri}"), last_id).await
    }

    async fn request(node: &Node, line: &str, last_id: Option<&str>) -> anyhow::Result<Self> {
        let mut stream = UnixStream::connect(node.client().socket()).await?;
        let header = last_id.map_or_else(String::new, |id| format!("last-event-id: {id}\r\n"));
        // HTTP/1.0 has no chunks.
        let request = format!("{line} HTTP/1.0\r\n{header}\r\n");
        stream.write_all(request.as_bytes()).await?;
        let mut watch = Self {
            status: 0,
            lines: BufReader::new(stream).lines(),
            reader: SseReader::default(),
        };
        let first = watch.line().await?.context("no response")?;
        watch.status = first.split(' ').nth(1).context("no status")?.parse()?;
        while watch.line().await?.is_some_and(|header| !header.is_empty()) {}
        Ok(watch)
    }

    async fn line(&mut self) -> anyhow::Result<Option<String>> {
        Ok(timeout(DEADLINE, self.lines.next_line()).await??)
    }

    async fn event(&mut self) -> anyhow::Result<SseEvent> {
        let next = async {
            loop {
                if let Some(event) = self.reader.poll_event() {
                    return Ok(event);
                }
                let line = self.line().await?.context("the watch has ended")?;
                self.reader.handle_bytes(format!("{line}\n").as_bytes())?;
            }
        };
        timeout(DEADLINE, next).await?
    }
}
