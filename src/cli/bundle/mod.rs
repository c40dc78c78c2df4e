//! `weft debug bundle`: one archive for a bug report.
//!
//! **Invariant:** it has only the sources that are listed here. None of them has keys or the entries of users' tables, the values of
//! the options of plugins are removed, and join tokens are masked in logs.

use std::{fs::File, os::unix::fs::OpenOptionsExt, path::PathBuf};

use anyhow::Context;
use flate2::{Compression, write::GzEncoder};
use futures_util::future::join_all;
use serde_json::{Value, json};

use super::{doctor, error::CliError, output::Output};
use crate::{api::client::Client, controller::run_program, core::model::printable, runtime::clock};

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
    let files = collect(client).await;
    let written = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&path);
    let written = written.and_then(|file| {
        let mut archive = tar::Builder::new(GzEncoder::new(file, Compression::default()));
        for (name, text) in &files {
            let mut header = tar::Header::new_gnu();
            header.set_size(text.len() as u64);
            header.set_mode(0o600);
            header.set_mtime(now);
            archive.append_data(&mut header, format!("weft-bundle/{name}"), text.as_bytes())?;
        }
        archive.into_inner()?.finish()?.sync_all()
    });
    written.with_context(|| format!("cannot write {}", path.display()))?;
    let shown = path.display().to_string();
    Ok(output.answer(&json!({ "file": shown }), |_| {
        format!("wrote {shown}; it has the names, addresses and firewall rules of your hosts")
    })?)
}

/// Returns the names and the contents of the files. `errors.txt` names the sources that have failed.
async fn collect(client: &Client) -> Vec<(String, String)> {
    let diagnosis = doctor::diagnose(client, None).await;
    let diagnosis = diagnosis.map(|it| format!("{:#}", json!(it)));
    let mut results = vec![
        (
            "version.txt".to_owned(),
            Ok(env!("CARGO_PKG_VERSION").to_owned()),
        ),
        (
            "doctor.json".to_owned(),
            diagnosis.map_err(|error| error.to_string()),
        ),
    ];
    // Other requests would wait for a daemon that is starting.
    match client.status().await {
        Ok(_) => {
            let routes = ROUTES.map(|route| async move {
                let name = format!("{}.json", route.replace('/', "-"));
                (
                    name,
                    fetch(client, route)
                        .await
                        .map_err(|error| error.to_string()),
                )
            });
            results.extend(join_all(routes).await);
            let metrics = client.metrics().await.map_err(|error| error.to_string());
            results.push(("metrics.txt".to_owned(), metrics));
        }
        Err(error) => results.push(("status.json".to_owned(), Err(error.to_string()))),
    }
    for (name, command) in COMMANDS {
        let printed = run_program(None, command).await;
        let masked = printed.map(|it| {
            it.lines()
                .map(|line| printable(&line.replace('\t', "    ")) + "\n")
                .collect()
        });
        results.push((
            format!("{name}.txt"),
            masked.map_err(|error| format!("{command}: {error}")),
        ));
    }
    let (mut files, mut errors) = (Vec::new(), String::new());
    for (name, result) in results {
        match result {
            Ok(text) => files.push((name, text)),
            Err(error) => errors += &format!("{name}: {}\n", printable(&error)),
        }
    }
    files.push(("errors.txt".to_owned(), errors));
    files
}

async fn fetch(client: &Client, route: &str) -> anyhow::Result<String> {
    let mut answer: Value =
        serde_json::from_slice(&client.get_bytes(&format!("/v1/{route}")).await?)?;
    let differences = answer.get_mut("differences").and_then(Value::as_array_mut);
    for difference in differences.into_iter().flatten() {
        difference["key"] = Value::Null;
    }
    let networks = answer.as_array_mut().filter(|_| route == "networks");
    for network in networks.into_iter().flatten() {
        let is_overlay = network["driver"] == "overlay";
        for (name, value) in network["options"].as_object_mut().into_iter().flatten() {
            if !is_overlay || name.contains("ipam") {
                *value = "removed".into();
            }
        }
    }
    Ok(format!("{answer:#}"))
}
