//! Uplink of a container: a second interface with the default route, which other CNI plugins create.
//!
//! A Weft network connects containers with each other only. The configuration names the plugins, usually `bridge` and `portmap`. They
//! are called like a separate chain (CNI specification, section 4).
//!
//! `DEL` needs `prevResult` to remove the firewall rules of the uplink.

use std::{
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use serde_json::{Map, Value, json};
use tokio::{io::AsyncWriteExt, process::Command, time::timeout};
use weft_dataplane::isolate_if_bridged;

/// The attachment with this interface gets the uplink. A container in several networks needs only one.
pub(super) const FIRST: &str = "eth0";
/// Name of the uplink's interface in the container.
pub(super) const INTERFACE: &str = "uplink0";
/// Name of the network for the plugins. All Weft networks share it, because their containers share a bridge and its subnet.
const NETWORK: &str = "weft-uplink";
/// Directories of distributions' packages, after those of the runtime.
const DIRECTORIES: [&str; 2] = ["/usr/lib/cni", "/usr/libexec/cni"];
/// Maximum duration of a plugin's command.
const COMMAND_MAX: Duration = Duration::from_secs(60);

/// Error of a plugin of the uplink.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UplinkError {
    /// It is not installed.
    #[error(
        "CNI plugin {0:?} of the uplink not found: install the CNI plugins (package containernetworking-plugins)"
    )]
    NotFound(String),
    /// An entry of `uplink` has no valid type.
    #[error("each entry of `uplink` needs the name of a CNI plugin in `type`")]
    NoType,
    /// It cannot be executed.
    #[error("cannot run the CNI plugin {}: {source}", path.display())]
    Execution {
        /// The program.
        path: PathBuf,
        /// The error of the operating system.
        source: std::io::Error,
    },
    /// Containers of different networks would reach each other.
    #[error("cannot isolate the containers on the bridge of the uplink: {0}")]
    Isolation(std::io::Error),
    /// It did not end in time.
    #[error("the CNI plugin {} did not end within {COMMAND_MAX:?}", .0.display())]
    TimedOut(PathBuf),
    /// It returned an error.
    #[error("CNI plugin {plugin} of the uplink: {message}")]
    Refused {
        /// The plugin.
        plugin: String,
        /// Its message.
        message: String,
    },
}

/// The uplink of one container.
pub(super) struct Uplink<'a> {
    /// Configurations of the plugins, in the order of the command ADD.
    pub(super) plugins: &'a [Map<String, Value>],
    pub(super) version: &'a str,
    pub(super) container: &'a str,
    pub(super) netns: &'a str,
    /// Values of the runtime, by capability.
    pub(super) runtime: &'a Map<String, Value>,
    /// Directories with plugins, from `CNI_PATH`.
    pub(super) path: &'a str,
}

impl Uplink<'_> {
    /// Creates the uplink and returns the result of the last plugin.
    pub(super) async fn add(&self) -> Result<Value, UplinkError> {
        match self.add_or_delete().await {
            // After a power failure, the plugins still had the address of the container's earlier run, and refused another one.
            Err(_) => self.add_or_delete().await,
            added => added,
        }
    }

    async fn add_or_delete(&self) -> Result<Value, UplinkError> {
        let mut result = Value::Null;
        let added = async {
            for plugin in self.plugins {
                result = self.run("ADD", plugin, &result).await?;
            }
            isolate(&result).await.map_err(UplinkError::Isolation)
        };
        let Err(error) = added.await else {
            return Ok(result);
        };
        // The error of the command is reported, not that of the cleanup.
        let _ = self.delete(&result).await;
        Err(error)
    }

    /// Removes the uplink. All plugins are called, even if one fails. `firewall` removes only the rules of the addresses in `added`.
    pub(super) async fn delete(&self, added: &Value) -> Result<(), UplinkError> {
        let mut outcome = Ok(());
        for plugin in self.plugins.iter().rev() {
            let deleted = self.run("DEL", plugin, added).await;
            outcome = outcome.and(deleted.map(drop));
        }
        outcome
    }

    /// Passes CHECK or STATUS to the plugins.
    ///
    /// GC is not passed on: all networks share the uplink's, and the runtime lists the containers of only one.
    pub(super) async fn check(&self, command: &str, added: &Value) -> Result<(), UplinkError> {
        // `portmap` 1.1 fails the check of a container without IPv6.
        let is_checked =
            |plugin: &&Map<String, Value>| plugin.get("type").is_none_or(|name| name != "portmap");
        for plugin in self.plugins.iter().filter(is_checked) {
            self.run(command, plugin, added).await?;
        }
        Ok(())
    }

    async fn run(
        &self,
        command: &str,
        plugin: &Map<String, Value>,
        previous: &Value,
    ) -> Result<Value, UplinkError> {
        let name = plugin.get("type").and_then(Value::as_str);
        // A name with a slash would lead out of the directories.
        let name = name.filter(|name| !name.is_empty() && !name.contains('/'));
        let name = name.ok_or(UplinkError::NoType)?;
        let given = self.path.split(':').filter(|at| !at.is_empty());
        let directories: Vec<&str> = given.chain(DIRECTORIES).collect();
        let mut programs = directories.iter().map(|at| Path::new(at).join(name));
        let program = programs.find(|program| program.is_file());
        let program = program.ok_or_else(|| UplinkError::NotFound(name.to_owned()))?;
        let mut called = Command::new(&program);
        called
            .env("CNI_COMMAND", command)
            .env("CNI_CONTAINERID", self.container)
            .env("CNI_NETNS", self.netns)
            .env("CNI_IFNAME", INTERFACE)
            // An address in the container's own arguments is for the Weft network.
            .env("CNI_ARGS", "IgnoreUnknown=1")
            // The plugin `bridge` calls a further one.
            .env("CNI_PATH", directories.join(":"));
        let input = self.configuration(plugin, previous).to_string();
        let output = execute(called, &program, input.as_bytes()).await?;
        let answer: Option<Value> = serde_json::from_slice(&output.stdout).ok();
        match output.status.success() {
            true => Ok(answer.unwrap_or_default()),
            false => Err(UplinkError::Refused {
                plugin: name.to_owned(),
                message: message(answer.as_ref(), &output),
            }),
        }
    }

    fn configuration(&self, plugin: &Map<String, Value>, previous: &Value) -> Value {
        let mut configuration = plugin.clone();
        let capabilities = plugin.get("capabilities").and_then(Value::as_object);
        let used = capabilities.into_iter().flatten();
        let used = used.filter(|(_, is_used)| **is_used == Value::Bool(true));
        let runtime: Map<String, Value> = used
            .filter_map(|(name, _)| Some((name.clone(), self.runtime.get(name)?.clone())))
            .collect();
        configuration.insert("runtimeConfig".to_owned(), runtime.into());
        configuration.insert("cniVersion".to_owned(), json!(self.version));
        configuration.insert("name".to_owned(), json!(NETWORK));
        if !previous.is_null() {
            configuration.insert("prevResult".to_owned(), previous.clone());
        }
        configuration.into()
    }
}

/// Isolates the host's ends of the interfaces if they are ports of a bridge: containers of different networks share it, and must not
/// reach each other.
async fn isolate(result: &Value) -> std::io::Result<()> {
    let interfaces = result["interfaces"].as_array().into_iter().flatten();
    let on_host =
        interfaces.filter(|interface| interface["sandbox"].as_str().is_none_or(str::is_empty));
    for name in on_host.filter_map(|interface| interface["name"].as_str()) {
        isolate_if_bridged(name).await?;
    }
    Ok(())
}

async fn execute(
    mut command: Command,
    program: &Path,
    input: &[u8],
) -> Result<std::process::Output, UplinkError> {
    let failed = |source| UplinkError::Execution {
        path: program.to_owned(),
        source,
    };
    let started = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn();
    let mut child = started.map_err(failed)?;
    let stdin = child.stdin.take();
    let ended = async {
        let write = async move {
            if let Some(mut stdin) = stdin {
                // A plugin that fails early does not read its input. Only its result matters.
                let _ = stdin.write_all(input).await;
            }
        };
        tokio::join!(write, child.wait_with_output()).1
    };
    let ended = timeout(COMMAND_MAX, ended).await;
    ended
        .map_err(|_elapsed| UplinkError::TimedOut(program.to_owned()))?
        .map_err(failed)
}

/// Returns the message of a failed plugin, from its error object or its output.
fn message(answer: Option<&Value>, output: &std::process::Output) -> String {
    let summary = answer.and_then(|answer| answer["msg"].as_str());
    let details = answer.and_then(|answer| answer["details"].as_str());
    match (summary, details) {
        (Some(summary), Some(details)) if !details.is_empty() => format!("{summary}: {details}"),
        (Some(summary), _) => summary.to_owned(),
        (None, _) => String::from_utf8_lossy(&output.stderr).trim().to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::PermissionsExt};

    use super::*;

    /// A plugin that notes its calls, and fails the first command if the file `fails` exists.
    const PLUGIN: &str = r#"#!/bin/sh
cd "${0%/*}"
echo "$CNI_COMMAND $CNI_IFNAME $(cat)" >> calls
echo "$CNI_PATH" > path
[ "$CNI_COMMAND" = ADD ] || exit 0
if rm fails 2> /dev/null; then
    echo '{"code": 100, "msg": "busy", "details": "old lease"}'
    exit 1
fi
echo '{"interfaces": [{"name": "uplink0", "sandbox": "/run/netns/c1"}], "ips": []}'
"#;

    #[tokio::test]
    async fn uplink_is_created_by_its_plugins_and_repeated_after_a_cleanup() {
        let place = tempfile::tempdir().unwrap();
        let at = |name: &str| place.path().join(name);
        fs::write(at("bridge"), PLUGIN).unwrap();
        fs::set_permissions(at("bridge"), fs::Permissions::from_mode(0o755)).unwrap();
        let plugin = json!({"type": "bridge", "capabilities": {"portMappings": true}});
        let missing = json!({"type": "nowhere"});
        let runtime = json!({"portMappings": [{"hostPort": 80}], "ips": ["10.0.0.9"]});
        let plugins = [plugin.as_object().unwrap().clone()];
        let path = place.path().to_str().unwrap();
        let uplink = Uplink {
            plugins: &plugins,
            version: "1.0.0",
            container: "c1",
            netns: "/run/netns/c1",
            runtime: runtime.as_object().unwrap(),
            path,
        };

        fs::write(at("fails"), "").unwrap();
        let added = uplink.add().await.unwrap();
        let plugins = [missing.as_object().unwrap().clone()];
        let refused = Uplink {
            plugins: &plugins,
            ..uplink
        }
        .add()
        .await;

        assert_eq!(added["interfaces"][0]["name"], "uplink0");
        let directories = fs::read_to_string(at("path")).unwrap();
        assert_eq!(
            directories.trim(),
            format!("{path}:/usr/lib/cni:/usr/libexec/cni")
        );
        let calls = fs::read_to_string(at("calls")).unwrap();
        let calls: Vec<&str> = calls.lines().collect();
        let commands: Vec<&str> = calls.iter().map(|call| &call[..11]).collect();
        assert_eq!(commands, ["ADD uplink0", "DEL uplink0", "ADD uplink0"]);
        let input: Value = serde_json::from_str(&calls[0][12..]).unwrap();
        assert_eq!(
            input["runtimeConfig"],
            json!({"portMappings": [{"hostPort": 80}]})
        );
        assert_eq!(
            (&input["name"], &input["cniVersion"]),
            (&json!(NETWORK), &json!("1.0.0"))
        );
        assert!(matches!(refused, Err(UplinkError::NotFound(_))));
    }
}
