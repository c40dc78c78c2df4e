//! Reads the rules of a firewall with the programs that write them.

use std::{io, process::Stdio, time::Duration};

use nix::errno::Errno;
use tokio::{io::AsyncReadExt, process::Command, time::timeout};
use weft_core::{
    diagnosis::firewall::{Firewall, FirewallOwner, IncomingPacket, Opening},
    model::Family,
};
use weft_dataplane::Inspector;

/// Time limit for all rules if a status or another node waits for them. Such a node waits for at least 5 s.
pub(super) const BRIEF_LIMIT: Duration = Duration::from_secs(3);
/// Time limit of [`run_program`], and the maximum length of a program's output. At either limit, it is killed.
const LISTED_WITHIN: Duration = Duration::from_secs(2);
const OUTPUT_MAX: u64 = 32 << 20;
/// Part of the comment that iptables prints instead of a table with rules of `nft`.
const INCOMPATIBLE: &str = "incompatible";

/// Why some rules of a firewall are unknown.
#[derive(Debug, thiserror::Error)]
pub(super) enum FirewallError {
    #[error("needs root")]
    NeedsRoot,
    #[error("cannot list the chains of nftables: {0}")]
    Chains(io::Error),
    #[error("cannot run `{line}`: {source}")]
    Program { line: String, source: io::Error },
    #[error("the output of nft is invalid: {0}")]
    InvalidOutput(serde_json::Error),
    #[error("its rules were not listed within {0:?}")]
    TimedOut(Duration),
}

/// Returns the rules for these families, and why some of them cannot be read. Without rules, no program runs.
pub(super) async fn read(
    inspector: &Inspector,
    families: &[Family],
    limit: Duration,
) -> (Firewall, Option<FirewallError>) {
    read_chains(inspector, families, inspector.input_chains(families), limit).await
}

/// The same for this host as a relay, of which the output chains also matter.
pub(super) async fn read_of_relay(
    inspector: &Inspector,
    limit: Duration,
) -> (Firewall, Option<FirewallError>) {
    let families = &Family::BOTH;
    let chains = async {
        Ok([
            inspector.input_chains(families).await?,
            inspector.output_chains(families).await?,
        ]
        .concat())
    };
    read_chains(inspector, families, chains, limit).await
}

/// The same for rate limits, which may come before the routing.
pub(super) async fn read_limits(
    inspector: &Inspector,
    families: &[Family],
) -> (Firewall, Option<FirewallError>) {
    let chains = async {
        Ok([
            inspector.input_chains(families).await?,
            inspector.prerouting_chains(families).await?,
        ]
        .concat())
    };
    read_chains(inspector, families, chains, BRIEF_LIMIT).await
}

/// Returns the command that opens the port of a dropped packet for all senders that are not banned.
pub(super) fn open_for_all(
    firewall: &Firewall,
    owner: &FirewallOwner,
    packet: &IncomingPacket,
) -> Option<String> {
    let opening = Opening {
        port: packet.port,
        peers: Vec::new(),
        is_reply: false,
    };
    firewall.opening_command(owner, &[(opening, packet)])
}

async fn read_chains(
    inspector: &Inspector,
    families: &[Family],
    chains: impl Future<Output = io::Result<Vec<Option<Family>>>>,
    limit: Duration,
) -> (Firewall, Option<FirewallError>) {
    let mut firewall = Firewall::default();
    let read = timeout(limit, read_into(&mut firewall, inspector, families, chains)).await;
    let read = read.unwrap_or(Err(FirewallError::TimedOut(limit)));
    (firewall, read.err())
}

async fn read_into(
    firewall: &mut Firewall,
    inspector: &Inspector,
    families: &[Family],
    chains: impl Future<Output = io::Result<Vec<Option<Family>>>>,
) -> Result<(), FirewallError> {
    let chains = known_chains(chains.await)?;
    let list = async |line: &str| {
        let listed = output_of(Some(inspector), &Vec::from_iter(line.split(' '))).await;
        listed.map_err(|source| FirewallError::Program {
            line: line.to_owned(),
            source,
        })
    };
    let mut needs_nft = chains.contains(&None);
    let mut outcome = Ok(());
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
        added.map_err(FirewallError::InvalidOutput)?;
    }
    outcome
}

/// A kernel without nftables has no chains. After any other error, they are unknown.
fn known_chains(
    listed: io::Result<Vec<Option<Family>>>,
) -> Result<Vec<Option<Family>>, FirewallError> {
    // Netlink answers a request for a missing subsystem with `EINVAL`.
    let unsupported = [
        Errno::EPROTONOSUPPORT,
        Errno::EAFNOSUPPORT,
        Errno::EOPNOTSUPP,
        Errno::EINVAL,
    ];
    listed.or_else(|error| {
        let code = error.raw_os_error().map(Errno::from_raw);
        if code.is_some_and(|code| unsupported.contains(&code)) {
            Ok(Vec::new())
        } else if error.kind() == io::ErrorKind::PermissionDenied {
            Err(FirewallError::NeedsRoot)
        } else {
            Err(FirewallError::Chains(error))
        }
    })
}

/// Runs a command of words without spaces, in a namespace or on the host. Returns its output.
pub async fn run_program(inside: Option<&Inspector>, line: &str) -> io::Result<String> {
    run_words(inside, &Vec::from_iter(line.split(' '))).await
}

pub(super) async fn run_words(inside: Option<&Inspector>, words: &[&str]) -> io::Result<String> {
    timeout(LISTED_WITHIN, output_of(inside, words)).await?
}

async fn output_of(inside: Option<&Inspector>, words: &[&str]) -> io::Result<String> {
    let (program, words) = words.split_first().ok_or(io::ErrorKind::InvalidInput)?;
    let mut command = Command::new(program);
    let path = std::env::var("PATH").unwrap_or_else(|_| "/usr/bin:/bin".to_owned());
    command
        .args(words)
        .env_remove("NOTIFY_SOCKET")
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
    let mut output = Vec::new();
    if let Some(stdout) = child.stdout.take() {
        stdout.take(OUTPUT_MAX).read_to_end(&mut output).await?;
    }
    match child.wait().await? {
        status if status.success() => Ok(String::from_utf8_lossy(&output).into_owned()),
        status => Err(io::Error::other(status.to_string())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_kernel_without_nftables_counts_as_having_no_chains() {
        let after = |code: Errno| known_chains(Err(code.into()));

        assert!(after(Errno::EPROTONOSUPPORT).unwrap().is_empty());
        assert!(matches!(after(Errno::EPERM), Err(FirewallError::NeedsRoot)));
        assert!(matches!(
            after(Errno::ENOBUFS),
            Err(FirewallError::Chains(_))
        ));
    }
}
