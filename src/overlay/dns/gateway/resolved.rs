//! Lets systemd-resolved send the queries for a network's domain to its gateway. The settings end with the interface.

use std::{
    io,
    net::IpAddr,
    path::Path,
    process::{Output, Stdio},
    time::Duration,
};

use tokio::{net::UnixStream, process::Command, time::timeout};
use weft_core::{model::Name, services::names::DOMAIN};
use weft_dataplane::OpenSandbox;

const SOCKET: &str = "/run/systemd/resolve/io.systemd.Resolve";
/// Time limit of each command.
const ANSWER_WITHIN: Duration = Duration::from_secs(3);

/// Returns the domain of a network, in lower case.
pub fn domain(network: &Name) -> String {
    format!("{network}{DOMAIN}").to_ascii_lowercase()
}

/// Configures an interface, unless it has the settings. Returns `false` if systemd-resolved does not run in this network namespace.
pub async fn configure(interface: &str, network: &Name, server: IpAddr) -> io::Result<bool> {
    if !is_running().await {
        return Ok(false);
    }
    // With a routing domain, the interface gets no other queries. So it comes first. The interface would inherit TLS and DNSSEC from the
    // host's settings, and the server has neither.
    let settings = [
        ("domain", format!("~{}", domain(network))),
        ("dnsovertls", "no".to_owned()),
        ("dnssec", "no".to_owned()),
        ("dns", server.to_string()),
    ];
    for (setting, value) in settings {
        let actual = resolvectl(&[setting, interface]).await?;
        if !actual.split_whitespace().any(|word| word == value) {
            resolvectl(&[setting, interface, &value]).await?;
        }
    }
    Ok(true)
}

/// `resolvectl` sends the index of the interface, which in another namespace belongs to another one.
async fn is_running() -> bool {
    let Ok(stream) = UnixStream::connect(SOCKET).await else {
        return false;
    };
    let pid = stream.peer_cred().ok().and_then(|peer| peer.pid());
    let path = format!("/proc/{}/ns/net", pid.unwrap_or_default());
    OpenSandbox::at(Path::new(&path)).is_ok_and(|it| it.is_some_and(|it| it.is_host()))
}

async fn resolvectl(arguments: &[&str]) -> io::Result<String> {
    let mut command = Command::new("resolvectl");
    command
        .args(arguments)
        .env_remove("NOTIFY_SOCKET")
        .stdin(Stdio::null())
        .kill_on_drop(true);
    let Output {
        status,
        stdout,
        stderr,
    } = timeout(ANSWER_WITHIN, command.output()).await??;
    match status.success() {
        true => Ok(String::from_utf8_lossy(&stdout).into_owned()),
        false => Err(io::Error::other(String::from_utf8_lossy(&stderr).trim())),
    }
}
