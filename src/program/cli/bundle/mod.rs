//! `weft debug bundle`: one archive for a bug report.
//!
//! **Invariant:** it has only the sources that are listed here. None of them has keys or the entries of users' tables, the labels of
//! containers are not among them, and each file passes the [`Redaction`].

mod redaction;

use std::{
    fs::File,
    io::{self, Write},
    os::unix::fs::OpenOptionsExt,
    path::PathBuf,
};

use anyhow::Context;
use flate2::{Compression, write::GzEncoder};
use futures_util::future::join_all;
use serde_json::{Value, json};
use weft_api::client::Client;
use weft_controller::run_program;
use weft_daemon::config::Layer;
use weft_transport::clock;

use self::redaction::Redaction;
use super::{doctor, error::CliError, output::Output, secret_file::is_standard_output};

/// The routes below `/v1`.
const ROUTES: [&str; 11] = [
    "status",
    "members",
    "membership",
    "networks",
    "endpoints",
    "services",
    "ipam",
    "dataplane",
    "cluster/voters",
    "cluster/status",
    "cluster/verification",
];
/// The commands of the host, each with its file.
const COMMANDS: [(&str, &str); 8] = [
    ("kernel", "uname -a"),
    ("addresses", "ip -details address"),
    ("routes", "ip route show table all"),
    ("rules", "ip rule"),
    ("nftables", "nft list ruleset"),
    ("iptables", "iptables-save"),
    ("ip6tables", "ip6tables-save"),
    ("log", "journalctl --unit weft --lines 5000 --no-pager"),
];

pub(super) async fn run(
    client: &Client,
    output: Output,
    file: Option<PathBuf>,
) -> Result<(), CliError> {
    let now = clock::wall().0 / 1_000;
    let path = file.unwrap_or_else(|| format!("weft-bundle-{now}.tar.gz").into());
    if is_standard_output(&path)? {
        let files = collect(client).await;
        let written = write_archive(io::stdout(), &files, now).and_then(|mut out| out.flush());
        return Ok(written.map_err(|error| anyhow::anyhow!("cannot write the bundle: {error}"))?);
    }
    let files = collect(client).await;
    let written = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&path);
    let written = written.and_then(|file| write_archive(file, &files, now)?.sync_all());
    written.with_context(|| format!("cannot write {}", path.display()))?;
    let shown = path.display().to_string();
    Ok(output.answer(&json!({ "file": shown }), |_| {
        format!("wrote {shown}; it has the names, addresses and firewall rules of your hosts")
    })?)
}

fn write_archive<W: Write>(out: W, files: &[(String, String)], now: u64) -> io::Result<W> {
    let mut archive = tar::Builder::new(GzEncoder::new(out, Compression::default()));
    for (name, text) in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o600);
        header.set_mtime(now);
        archive.append_data(&mut header, format!("weft-bundle/{name}"), text.as_bytes())?;
    }
    archive.into_inner()?.finish()
}

/// The content of a file.
enum BundleContent {
    Json(Value),
    Text(String),
}

/// Returns the names and the contents of the files. `errors.txt` names the sources that have failed.
async fn collect(client: &Client) -> Vec<(String, String)> {
    let mut results = read_sources(client).await;
    let mut redaction = Redaction::default();
    for (_, result) in &mut results {
        if let Ok(BundleContent::Json(document)) = result {
            redaction.remove_fields(document);
        }
    }
    let mut files = vec![(
        "version.txt".to_owned(),
        env!("CARGO_PKG_VERSION").to_owned(),
    )];
    let mut errors = String::new();
    for (name, result) in results {
        match result {
            Ok(BundleContent::Json(mut document)) => {
                redaction.mask_texts(&mut document);
                files.push((name, format!("{document:#}")));
            }
            Ok(BundleContent::Text(text)) => files.push((name, redaction.mask_lines(&text))),
            Err(error) => errors += &redaction.mask_lines(&format!("{name}: {error}")),
        }
    }
    files.push(("errors.txt".to_owned(), errors));
    files
}

async fn read_sources(client: &Client) -> Vec<(String, anyhow::Result<BundleContent>)> {
    let (diagnosis, status) = tokio::join!(
        doctor::diagnose(client, Layer::default(), None),
        doctor::brief_status(client)
    );
    let diagnosis = diagnosis.map(|diagnosis| BundleContent::Json(json!(diagnosis)));
    let mut results = vec![(
        "doctor.json".to_owned(),
        diagnosis.map_err(|error| anyhow::anyhow!("{error}")),
    )];
    // Other requests would wait for a daemon that is starting.
    match status {
        Ok(_) => {
            let routes = ROUTES.map(|route| async move {
                let name = format!("{}.json", route.replace('/', "-"));
                (name, fetch(client, route).await.map(BundleContent::Json))
            });
            results.extend(join_all(routes).await);
            let metrics = client.metrics().await.map(BundleContent::Text);
            results.push(("metrics.txt".to_owned(), metrics.map_err(Into::into)));
        }
        Err(error) => results.push(("status.json".to_owned(), Err(error.into()))),
    }
    for (name, command) in COMMANDS {
        let printed = run_program(None, command).await.map(BundleContent::Text);
        let printed = printed.map_err(|error| anyhow::anyhow!("{command}: {error}"));
        results.push((format!("{name}.txt"), printed));
    }
    results
}

async fn fetch(client: &Client, route: &str) -> anyhow::Result<Value> {
    let mut answer: Value =
        serde_json::from_slice(&client.get_bytes(&format!("/v1/{route}")).await?)?;
    let differences = answer.get_mut("differences").and_then(Value::as_array_mut);
    for difference in differences.into_iter().flatten() {
        difference["key"] = Value::Null;
    }
    Ok(answer)
}
