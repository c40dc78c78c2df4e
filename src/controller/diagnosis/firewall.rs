//! Reads the rules of a firewall with the programs that write them.

use std::{io, process::Stdio, time::Duration};

use tokio::{io::AsyncReadExt, process::Command, time::timeout};

use crate::{
    core::{diagnosis::firewall::Firewall, model::Family},
    dataplane::Inspector,
};

/// Time limit of a program, and the maximum length of its output. At either limit, it is killed.
const LISTED_WITHIN: Duration = Duration::from_secs(2);
const OUTPUT_MAX: u64 = 32 << 20;
/// Part of the comment that iptables prints instead of a table with rules of `nft`.
const INCOMPATIBLE: &str = "incompatible";

/// Returns the rules for these families, and why some of them cannot be read. Without rules, no program runs.
pub(super) async fn read(inspector: &Inspector, families: &[Family]) -> (Firewall, Option<String>) {
    let mut firewall = Firewall::default();
    let read = read_into(&mut firewall, inspector, families).await;
    (firewall, read.err())
}

async fn read_into(
    firewall: &mut Firewall,
    inspector: &Inspector,
    families: &[Family],
) -> Result<(), String> {
    let chains = match inspector.input_chains(families).await {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            return Err("needs root".to_owned());
        }
        // The kernel may have no nftables.
        chains => chains.unwrap_or_default(),
    };
    let list = async |line: &str| {
        let listed = run_program(Some(inspector), line).await;
        listed.map_err(|error| format!("cannot run `{line}`: {error}"))
    };
    let (mut needs_nft, mut outcome) = (chains.contains(&None), Ok(()));
    for family in families {
        let iptables = match family {
            Family::V4 => "iptables",
            Family::V6 => "ip6tables",
        };
        if chains.contains(&Some(*family)) {
            let program = format!("{iptables}-nft");
            match list(&format!("{program}-save")).await {
                Ok(saved) => {
                    needs_nft |= saved.contains(INCOMPATIBLE);
                    firewall.add_iptables(&program, *family, &saved);
                }
                Err(_) => needs_nft = true,
            }
        }
        if inspector.has_legacy_tables(*family).await {
            let program = format!("{iptables}-legacy");
            match list(&format!("{program}-save")).await {
                Ok(saved) => firewall.add_iptables(&program, *family, &saved),
                Err(reason) => outcome = Err(reason),
            }
        }
    }
    if needs_nft {
        let added = firewall.add_nftables(&list("nft --json list ruleset").await?);
        added.map_err(|error| format!("the output of nft is invalid: {error}"))?;
    }
    outcome
}

/// Runs a command of words without spaces, in a namespace or on the host. Returns its output.
pub(crate) async fn run_program(inside: Option<&Inspector>, line: &str) -> io::Result<String> {
    let mut words = line.split(' ');
    let mut command = Command::new(words.next().unwrap_or_default());
    let path = std::env::var("PATH").unwrap_or_else(|_| "/usr/bin:/bin".to_owned());
    command
        .args(words)
        .env("PATH", format!("{path}:/usr/sbin:/sbin"));
    command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::null());
    command.kill_on_drop(true);
    let mut child = match inside {
        Some(inspector) => inspector.run(move || command.spawn()).await?,
        None => command.spawn()?,
    };
    let read = async {
        let mut output = Vec::new();
        if let Some(stdout) = child.stdout.take() {
            stdout.take(OUTPUT_MAX).read_to_end(&mut output).await?;
        }
        match child.wait().await? {
            status if status.success() => Ok(String::from_utf8_lossy(&output).into_owned()),
            status => Err(io::Error::other(status.to_string())),
        }
    };
    timeout(LISTED_WITHIN, read).await?
}
