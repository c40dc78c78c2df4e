//! Plugin modes of the program, for container runtimes, and the command `weft cni`.
//!
//! A runtime writes the configuration to standard input and reads the result from standard output.

use std::{
    fs,
    io::{self, IsTerminal, Read, Write},
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::ExitCode,
};

use anyhow::Context;
use ipnet::Ipv4Net;
use serde_json::{Value, json};
use weft_api::client::Client;
use weft_containers::{cni, podman};
use weft_core::model::Name;
use weft_daemon::config::{HostDefaults, read_text};

use super::{args::CniCommand, error::CliError, output::Output};

/// Bridge of the uplinks on the host. The containers of all networks share it.
const BRIDGE: &str = "weft-uplink";
/// Subnets for the uplinks, of which the first is used that overlaps no route.
const UPLINK_SUBNETS: [&str; 4] = [
    "172.30.0.0/20",
    "172.29.0.0/20",
    "192.168.240.0/20",
    "198.18.0.0/20",
];
/// Beginning of the names of the configuration files. A runtime uses the first file in alphabetical order.
const PREFIX: &str = "10-weft-";

/// Runs one command if a container runtime has called the program as a plugin, and returns the exit code.
pub(super) fn answer_if_called() -> Option<ExitCode> {
    let variable = |name: &str| Some(std::env::var_os(name)?.to_string_lossy().into_owned());
    let (input, output) = (io::stdin(), io::stdout());
    let mut arguments = std::env::args_os().map(|argument| argument.to_string_lossy().into_owned());
    // Podman starts plugins by their path. Users type `weft info`.
    let has_path = arguments
        .next()
        .is_some_and(|program| program.contains('/'));
    let arguments: Vec<String> = arguments.collect();
    let done = match podman::PodmanCommand::parse(&arguments) {
        Some(command) if has_path && !input.is_terminal() => {
            answer_podman(command, variable, input.lock(), output.lock())
        }
        Some(_) | None => answer(variable, input.lock(), output.lock()),
    };
    done.map(ExitCode::from)
}

/// Returns the exit code. The CNI specification requires an error object together with a code other than zero.
fn answer(
    variable: impl Fn(&str) -> Option<String>,
    input: impl Read,
    output: impl Write,
) -> Option<u8> {
    if !cni::is_called(&variable) {
        return None;
    }
    let socket = socket(&variable);
    reply(output, async {
        let reply = cni::answer(variable, input, socket).await;
        (reply.json, reply.is_error)
    })
}

fn answer_podman(
    command: podman::PodmanCommand,
    variable: impl Fn(&str) -> Option<String>,
    input: impl Read,
    output: impl Write,
) -> Option<u8> {
    let socket = socket(variable);
    reply(output, async {
        match podman::answer(command, input, socket).await {
            Ok(json) => (json, false),
            Err(json) => (json, true),
        }
    })
}

fn socket(variable: impl Fn(&str) -> Option<String>) -> PathBuf {
    let socket = variable("WEFT_SOCKET").map(PathBuf::from);
    socket
        .filter(|path| !path.as_os_str().is_empty())
        .unwrap_or_else(|| HostDefaults::here().client_socket())
}

/// Writes the answer, and returns the exit code. The answer consists of JSON, which may be empty, and whether it is an error.
fn reply(mut output: impl Write, answer: impl Future<Output = (String, bool)>) -> Option<u8> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    let Ok(runtime) = runtime else {
        return Some(1);
    };
    let (json, is_error) = runtime.block_on(answer);
    let written = match json.as_str() {
        "" => Ok(()),
        json => writeln!(output, "{json}").and_then(|()| output.flush()),
    };
    Some(u8::from(is_error || written.is_err()))
}

/// Runs a command of `weft cni`.
pub(super) async fn run(
    client: &Client,
    output: Output,
    command: CniCommand,
) -> Result<(), CliError> {
    let CniCommand::Install {
        network,
        plugin_dir,
        config_dir,
        uplink_subnet,
    } = command;
    // The error names the command that creates the network.
    client.network(network.as_str()).await?;
    let plugin = link_program(&plugin_dir)?;
    let uplink = match uplink_subnet {
        Some(subnet) => uplink(subnet),
        None => match installed_uplink(&config_dir) {
            Some(uplink) => uplink,
            None => uplink(free_subnet()?),
        },
    };
    let is_default = client.socket() == HostDefaults::here().socket();
    let socket = (!is_default).then(|| {
        client
            .socket()
            .to_str()
            .context("the path of the socket is not valid UTF-8")
    });
    let socket = socket.transpose()?;
    let file = config_dir.join(format!("{PREFIX}{network}.conflist"));
    let text = serde_json::to_string_pretty(&configuration(&network, &uplink, socket))
        .context("cannot write the configuration in JSON")?;
    fs::create_dir_all(&config_dir)
        .and_then(|()| replace(&file, |new| fs::write(new, text + "\n")))
        .with_context(|| format!("cannot write {}", file.display()))?;
    let installed =
        json!({ "plugin": plugin.to_string_lossy(), "configuration": file.to_string_lossy() });
    let show = |_: &Value| format!("{}\n{}", plugin.display(), file.display());
    Ok(output.answer(&installed, show)?)
}

/// Links this program into the plugin directory of the runtime, so that an upgrade applies to both.
fn link_program(directory: &Path) -> anyhow::Result<PathBuf> {
    let program = std::env::current_exe().context("cannot find this program")?;
    let plugin = directory.join("weft");
    if plugin != program {
        fs::create_dir_all(directory)
            .and_then(|()| replace(&plugin, |new| symlink(&program, new)))
            .with_context(|| format!("cannot create {}", plugin.display()))?;
    }
    Ok(plugin)
}

/// Creates a file under a temporary name, and renames it.
fn replace(file: &Path, create: impl FnOnce(&Path) -> io::Result<()>) -> io::Result<()> {
    let mut new = file.as_os_str().to_owned();
    new.push("~");
    let new = PathBuf::from(new);
    match fs::remove_file(&new) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        Ok(()) | Err(_) => {}
    }
    create(&new)?;
    fs::rename(&new, file)
}

fn configuration(network: &Name, uplink: &Value, socket: Option<&str>) -> Value {
    let mut plugin = json!({
        "type": "weft",
        "capabilities": {
            "aliases": true, "dns": true, "ips": true, "mac": true, "portMappings": true,
        },
        "uplink": uplink,
    });
    if let Some(socket) = socket {
        plugin["socket"] = json!(socket);
    }
    json!({ "cniVersion": "1.0.0", "name": network, "plugins": [plugin] })
}

/// Returns the plugins that connect a container with the host and other networks.
fn uplink(subnet: Ipv4Net) -> Value {
    json!([
        {
            "type": "bridge",
            "bridge": BRIDGE,
            "isDefaultGateway": true,
            "ipMasq": true,
            "hairpinMode": true,
            "ipam": { "type": "host-local", "ranges": [[{ "subnet": subnet }]] },
        },
        { "type": "firewall" },
        { "type": "portmap", "capabilities": { "portMappings": true } },
    ])
}

/// Returns the uplink of another network's configuration. All must be the same, because they share the bridge.
fn installed_uplink(directory: &Path) -> Option<Value> {
    let files = fs::read_dir(directory).ok()?.flatten();
    let ours = files.filter(|file| file.file_name().to_string_lossy().starts_with(PREFIX));
    let mut uplinks = ours.filter_map(|file| {
        let text = read_text(&file.path()).ok()?;
        let configuration: Value = serde_json::from_str(&text).ok()?;
        Some(configuration["plugins"][0]["uplink"].clone())
    });
    uplinks.find(Value::is_array)
}

fn free_subnet() -> anyhow::Result<Ipv4Net> {
    // Without this file, no route is known.
    let routes = routes(&fs::read_to_string("/proc/net/route").unwrap_or_default());
    let subnets = UPLINK_SUBNETS.iter().filter_map(|text| text.parse().ok());
    let mut free = subnets.filter(|subnet: &Ipv4Net| {
        let overlaps = |route: &Ipv4Net| route.contains(subnet) || subnet.contains(route);
        !routes.iter().any(overlaps)
    });
    free.next().context(
        "the routes of this host overlap all subnets for uplinks: choose one with --uplink-subnet",
    )
}

/// Parses the kernel's IPv4 routes, without default routes and that of the uplinks. Addresses are in the byte order of the host.
fn routes(table: &str) -> Vec<Ipv4Net> {
    let route = |line: &str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let address = |at: usize| {
            let number = u32::from_str_radix(fields.get(at)?, 16).ok()?;
            Some(std::net::Ipv4Addr::from(number.to_ne_bytes()))
        };
        let prefix = Ipv4Net::with_netmask(address(1)?, address(7)?).ok()?;
        (prefix.prefix_len() > 0 && fields[0] != BRIDGE).then_some(prefix)
    };
    table.lines().skip(1).filter_map(route).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(command: Option<&str>, input: &str) -> (Option<u8>, String) {
        let variable = |name: &str| match name {
            "CNI_COMMAND" => command.map(str::to_owned),
            _ => (name == "WEFT_SOCKET").then(|| "/nowhere/sock".to_owned()),
        };
        let mut output = Vec::new();
        let code = answer(variable, input.as_bytes(), &mut output);
        (code, String::from_utf8(output).unwrap())
    }

    #[test]
    fn runtime_gets_one_object_and_a_matching_exit_code() {
        let configuration = r#"{"cniVersion":"1.1.0","name":"app","type":"weft"}"#;

        let (version, versions) = call(Some("VERSION"), configuration);
        let (status, refusal) = call(Some("STATUS"), configuration);

        assert_eq!((version, status), (Some(0), Some(1)));
        let versions: Value = serde_json::from_str(&versions).unwrap();
        let refusal: Value = serde_json::from_str(&refusal).unwrap();
        assert_eq!(versions["supportedVersions"][4], "1.1.0");
        assert_eq!(refusal["code"], 50);
    }

    #[test]
    fn call_without_cni_command_is_not_answered() {
        assert_eq!(call(None, ""), (None, String::new()));
    }

    #[test]
    fn podman_gets_versions_or_an_error_object() {
        let variable = |_: &str| Some("/nowhere/sock".to_owned());
        let call = |command, input: &str| {
            let mut output = Vec::new();
            let code = answer_podman(command, variable, input.as_bytes(), &mut output);
            let answer: Value = serde_json::from_slice(&output).unwrap();
            (code, answer)
        };

        let (info, versions) = call(podman::PodmanCommand::Info, "");
        let (create, refusal) = call(podman::PodmanCommand::Create, r#"{"name":"app","id":"1"}"#);

        assert_eq!((info, create), (Some(0), Some(1)));
        assert_eq!(versions["api_version"], "1.0.0");
        assert!(refusal["error"].as_str().unwrap().contains("weft up"));
    }

    #[test]
    fn networks_share_their_uplink() {
        let place = tempfile::tempdir().unwrap();
        let first = uplink("172.29.0.0/20".parse().unwrap());
        let file = place.path().join("10-weft-app.conflist");
        let name = Name::new("app").unwrap();

        assert_eq!(installed_uplink(place.path()), None);
        fs::write(file, configuration(&name, &first, None).to_string()).unwrap();
        assert_eq!(installed_uplink(place.path()), Some(first));
    }

    #[test]
    fn routes_of_the_host_are_known() {
        let hex = |ip: [u8; 4]| format!("{:08X}", u32::from_ne_bytes(ip));
        let (lan, mask) = (hex([172, 30, 0, 0]), hex([255, 255, 0, 0]));
        let none = hex([0; 4]);
        let table = format!(
            "Iface Destination Gateway Flags RefCnt Use Metric Mask MTU\n\
             eth0 {none} {lan} 0003 0 0 0 {none} 0\n\
             eth0 {lan} {none} 0001 0 0 0 {mask} 0\n\
             {BRIDGE} {lan} {none} 0001 0 0 0 {mask} 0\n"
        );

        let routes = routes(&table);

        assert_eq!(routes, ["172.30.0.0/16".parse().unwrap()]);
    }
}
