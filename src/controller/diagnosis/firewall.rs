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

/// Returns the rules for these families, or why they cannot be read. Without rules, no program runs.
pub(super) async fn read(inspector: &Inspector, families: &[Family]) -> Result<Firewall, String> {
    let has_chains = match inspector.has_input_chains().await {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            return Err("needs root".to_owned());
        }
        // The kernel may have no nftables.
        has_chains => has_chains.unwrap_or_default(),
    };
    let (mut firewall, mut is_read, mut missing) = (Firewall::default(), false, None);
    // A host needs only the program that has written its rules.
    let mut list = async |line: String| match run_program(Some(inspector), &line).await {
        Ok(listed) => {
            is_read = true;
            Ok(Some(listed))
        }
        Err(error) => {
            let reason = format!("cannot run `{line}`: {error}");
            if error.kind() != io::ErrorKind::NotFound {
                return Err(reason);
            }
            missing = Some(reason);
            Ok(None)
        }
    };
    for family in families {
        let iptables = if *family == Family::V4 {
            "iptables"
        } else {
            "ip6tables"
        };
        let backends = [
            ("nft", has_chains),
            ("legacy", inspector.has_legacy_tables(*family).await),
        ];
        for (backend, _) in backends.into_iter().filter(|(_, has_rules)| *has_rules) {
            let program = format!("{iptables}-{backend}");
            if let Some(saved) = list(format!("{program}-save")).await? {
                firewall.add_iptables(&program, *family, &saved);
            }
        }
    }
    if has_chains && let Some(listed) = list("nft --json list ruleset".to_owned()).await? {
        let added = firewall.add_nftables(&listed);
        added.map_err(|error| format!("the output of nft is invalid: {error}"))?;
    }
    missing.filter(|_| !is_read).map_or(Ok(firewall), Err)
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
