//! Output of a new node: what it has found on its host, and the next command.

use std::{fs, path::Path, time::Duration};

use tokio::time::sleep;
use weft_api::{client::Client, http::types::Status};

use crate::{
    encryption::show_encryption,
    output::Output,
    status::{show_dataplane, show_docker},
};

/// How often to ask for the engine's version, which is requested from the engine during the start.
const ENGINE_CHECKS: usize = 20;
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Prints the address, the data plane, the engine and the firewall of this host, and the next command.
pub(super) async fn describe(client: Client, output: Output, is_founder: bool) {
    let mut status = client.status().await;
    for _ in 0..ENGINE_CHECKS {
        let engine = status
            .as_ref()
            .ok()
            .and_then(|status| status.docker.as_ref());
        if engine.is_none_or(|engine| engine.version.is_some()) {
            break;
        }
        sleep(CHECK_INTERVAL).await;
        status = client.status().await;
    }
    let firewall = firewall(Path::new("/"));
    let firewall = firewall.map(|firewall| ("firewall", firewall.to_owned()));
    let vmware = vmware(Path::new("/sys/class/net")).map(|hint| ("vmware", hint));
    let hints = firewall.into_iter().chain(vmware).collect();
    let described = status.map(|status| text(&status, hints, is_founder));
    // The same information is in `weft status`, so an error is no fault of the node.
    if let Ok(text) = described {
        let _ = output.print_line(&text);
    }
}

fn text(status: &Status, hints: Vec<(&str, String)>, is_founder: bool) -> String {
    let mut lines = vec![("address", status.address.to_string())];
    if let Some(dataplane) = &status.dataplane {
        lines.push(("dataplane", show_dataplane(dataplane)));
    }
    if let Some(encryption) = &status.encryption
        && status.has_allocator()
    {
        lines.push(("wireguard", show_encryption(encryption)));
    }
    let docker = status.docker.as_ref();
    let docker = docker.map_or_else(
        || "no engine, or disabled by --docker off".to_owned(),
        show_docker,
    );
    lines.push(("docker", docker));
    lines.extend(hints);
    let next = match is_founder {
        _ if !status.has_allocator() => {
            "`weft members` lists the nodes, `weft table put _cluster TABLE KEY VALUE` writes an entry".to_owned()
        }
        true => format!(
            "`weft token` shows the token for other hosts; there: weft up --join {} --token TOKEN",
            status.address
        ),
        false => {
            "`weft members` lists the nodes, `weft network create app` creates a network".to_owned()
        }
    };
    lines.push(("next", next));
    let lines = lines
        .into_iter()
        .map(|(what, text)| format!("{what:<9}  {text}"));
    lines.collect::<Vec<_>>().join("\n")
}

/// Returns the commands that open the ports of Weft, if a known firewall manager is active. They omit the port of VXLAN: it has no
/// authentication, and a new node does not know the addresses of its future peers.
fn firewall(root: &Path) -> Option<&'static str> {
    let ufw = fs::read_to_string(root.join("etc/ufw/ufw.conf")).unwrap_or_default();
    if ufw.lines().any(|line| line.trim() == "ENABLED=yes") {
        return Some(
            "ufw is active: ufw allow 9338 && ufw allow 9339/udp  \
             # open 4789/udp only for the other nodes: `weft doctor` prints the rules",
        );
    }
    root.join("run/firewalld.pid").exists().then_some(
        "firewalld is active: firewall-cmd --permanent --add-port={9338/tcp,9338/udp,9339/udp} && firewall-cmd --add-port={9338/tcp,9338/udp,9339/udp}  \
         # open 4789/udp only for the other nodes: `weft doctor` prints the rules",
    )
}

/// Returns a hint if an interface has the driver of VMware. Its offload can corrupt VXLAN packets, and the probes do not use it.
fn vmware(interfaces: &Path) -> Option<String> {
    let is_vmxnet3 = |interface: &fs::DirEntry| {
        fs::read_link(interface.path().join("device/driver"))
            .is_ok_and(|driver| driver.ends_with("vmxnet3"))
    };
    let interface = fs::read_dir(interfaces)
        .ok()?
        .flatten()
        .find(is_vmxnet3)?
        .file_name();
    let interface = interface.display();
    Some(format!(
        "{interface} uses vmxnet3; if ping works between containers but TCP hangs: ethtool -K {interface} tx-checksum-ip-generic off"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn active_firewall_is_reported_with_the_commands_that_open_the_ports() {
        let root = tempfile::tempdir().unwrap();
        let of_root = || firewall(root.path());

        assert_eq!(of_root(), None);
        fs::create_dir_all(root.path().join("etc/ufw")).unwrap();
        fs::write(root.path().join("etc/ufw/ufw.conf"), "ENABLED=no\n").unwrap();
        assert_eq!(of_root(), None);
        fs::create_dir_all(root.path().join("run")).unwrap();
        fs::write(root.path().join("run/firewalld.pid"), "1").unwrap();
        assert!(of_root().unwrap().starts_with("firewalld"));
        fs::write(root.path().join("etc/ufw/ufw.conf"), "# on\nENABLED=yes\n").unwrap();
        assert!(of_root().unwrap().starts_with("ufw"));
    }
}
