//! `weft docker setup` (deprecated): adds Weft's DNS server to the configuration of the Docker engine.

use std::{
    fmt,
    fs::{self, Permissions},
    io::{self, Write},
    net::IpAddr,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};

use anyhow::Context;
use serde::{
    Deserialize, Deserializer, Serialize, Serializer,
    de::{MapAccess, Visitor},
};
use serde_json::{Value, json};
use weft_daemon::config::{DnsListen, Layer, SYSTEM_FILE, docker_settings, read_text};
use weft_dns::second_resolver;

use super::{
    args::DockerCommand,
    error::CliError,
    output::{Output, print_notice},
};

/// The setting with the DNS servers of containers.
const DNS: &str = "dns";

const DEPRECATED: &str = "warning: `weft docker setup` is deprecated: containers resolve names without it on Linux 5.12 or later; on an older kernel, set `dns` in the engine's daemon.json";

/// Result of the command.
#[derive(Debug, PartialEq, Eq, Serialize)]
struct DnsChange {
    file: PathBuf,
    before: Option<Vec<String>>,
    after: Option<Vec<String>>,
    written: bool,
}

pub(super) fn run(output: Output, command: DockerCommand) -> Result<(), CliError> {
    let DockerCommand::Setup {
        dns,
        second,
        config,
        file,
        revert,
        yes,
    } = command;
    // With `--json`, standard error has only the error object.
    if !output.is_json() {
        print_notice(DEPRECATED);
    }
    let file = file.unwrap_or_else(docker_settings);
    let changed = if revert {
        restore(&file, yes)?
    } else {
        let first = server(dns, config.as_deref())?;
        let second = second.or_else(|| second_resolver(first));
        add(&file, first, second, yes)?
    };
    output.answer(&changed, show)?;
    Ok(())
}

fn show(changed: &DnsChange) -> String {
    let line = |sign, servers: &Option<Vec<String>>| {
        let servers = servers.as_ref();
        servers.map_or_else(String::new, |servers| {
            format!("{sign} \"{DNS}\": {servers:?}\n")
        })
    };
    let file = changed.file.display();
    if changed.before == changed.after {
        return format!("{file} needs no change");
    }
    let next = match changed.written {
        true if changed.file.starts_with("/var/snap") => {
            "written; to apply it: snap restart docker (restarts the containers unless live-restore is set)"
        }
        true => {
            "written; to apply it: systemctl restart docker (restarts the containers unless live-restore is set)"
        }
        false => "not written yet: repeat the command with --yes",
    };
    let (before, after) = (line("-", &changed.before), line("+", &changed.after));
    format!("{file}:\n{before}{after}{next}")
}

/// Returns the address at which containers can reach Weft's DNS server.
fn server(chosen: Option<DnsListen>, config: Option<&Path>) -> Result<IpAddr, CliError> {
    let dns = match (chosen, config) {
        (Some(dns), _) => Some(dns),
        (None, Some(config)) => Layer::from_file(config)?.dns,
        (None, None) if Path::new(SYSTEM_FILE).exists() => {
            Layer::from_file(Path::new(SYSTEM_FILE))?.dns
        }
        (None, None) => None,
    };
    let usage = |message: &str| Err(CliError::Usage(message.to_owned()));
    match dns {
        None => usage(
            "Weft's DNS server is off: set `dns` in the configuration of the daemon, or specify its address with --dns IP",
        ),
        Some(DnsListen(dns)) if dns.ip().is_unspecified() || dns.ip().is_loopback() => usage(
            "containers need an address of this host that they can reach, for example --dns 172.17.0.1",
        ),
        Some(DnsListen(dns)) if dns.is_ipv6() => usage(
            "containers ask through docker_gwbridge, which has no IPv6: use an IPv4 address of this host, for example --dns 172.17.0.1",
        ),
        Some(DnsListen(dns)) if dns.port() != 53 => {
            usage("the Docker engine only asks DNS servers at port 53")
        }
        Some(DnsListen(dns)) => Ok(dns.ip()),
    }
}

/// Puts Weft's DNS server before the others.
fn add(
    file: &Path,
    first: IpAddr,
    second: Option<IpAddr>,
    is_confirmed: bool,
) -> Result<DnsChange, CliError> {
    let (text, mut settings) = DaemonJson::read(file)?;
    let before = settings.dns(file)?;
    let first = first.to_string();
    let mut after = before.clone().unwrap_or_default();
    after.retain(|server| *server != first);
    if after.is_empty() {
        after.extend(second.map(|second| second.to_string()));
    }
    if after.is_empty() {
        return Err(CliError::Usage(
            "this host has no DNS server that containers can reach: specify one with --second IP; without it, containers resolve no names while the Weft daemon is stopped".to_owned(),
        ));
    }
    after.insert(0, first);
    let after = Some(after);
    let written = is_confirmed && before != after;
    if written {
        let former = backup_path(file);
        if !former.exists() {
            write(&former, &text.unwrap_or_default())?;
        }
        settings.set_dns(after.as_ref());
        write(file, &settings.text()?)?;
    }
    Ok(DnsChange {
        file: file.to_owned(),
        before,
        after,
        written,
    })
}

/// Restores the DNS servers from before the first change. Later changes of other settings are kept.
fn restore(file: &Path, is_confirmed: bool) -> Result<DnsChange, CliError> {
    let former = backup_path(file);
    if !former.exists() {
        return Err(CliError::Usage(format!(
            "there is no change to revert: {} does not exist",
            former.display()
        )));
    }
    let (_, mut settings) = DaemonJson::read(file)?;
    let before = settings.dns(file)?;
    let (text, old) = DaemonJson::read(&former)?;
    let after = old.dns(&former)?;
    if is_confirmed {
        settings.set_dns(after.as_ref());
        let had_no_file = text.is_none_or(|text| text.is_empty());
        if settings.0.is_empty() && had_no_file {
            remove(file)?;
        } else {
            write(file, &settings.text()?)?;
        }
        remove(&former)?;
    }
    Ok(DnsChange {
        file: file.to_owned(),
        before,
        after,
        written: is_confirmed,
    })
}

/// Returns the path of the copy from before the first change.
fn backup_path(file: &Path) -> PathBuf {
    let mut path = file.as_os_str().to_owned();
    path.push(".before-weft");
    path.into()
}

fn remove(file: &Path) -> anyhow::Result<()> {
    fs::remove_file(file).with_context(|| format!("cannot remove {}", file.display()))
}

/// Writes a file atomically, with the permissions of the existing one.
fn write(file: &Path, text: &str) -> anyhow::Result<()> {
    let write = || -> io::Result<()> {
        // The file may be a symbolic link.
        let file = fs::canonicalize(file).unwrap_or_else(|_missing| file.to_owned());
        let directory = file.parent().unwrap_or(Path::new("/"));
        fs::create_dir_all(directory)?;
        let existing = fs::metadata(&file).map(|found| found.permissions());
        let mut new = tempfile::NamedTempFile::new_in(directory)?;
        new.write_all(text.as_bytes())?;
        let permissions = existing.unwrap_or_else(|_missing| Permissions::from_mode(0o644));
        new.as_file().set_permissions(permissions)?;
        new.as_file().sync_all()?;
        new.persist(&file)?;
        Ok(())
    };
    write().with_context(|| format!("cannot write {}", file.display()))
}

/// The settings of the engine, in the order of the file.
#[derive(Debug, Default)]
struct DaemonJson(Vec<(String, Value)>);

impl DaemonJson {
    /// Reads a file. Returns its text, too; `None` if there is none.
    fn read(file: &Path) -> anyhow::Result<(Option<String>, Self)> {
        let text = match read_text(file) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Ok((None, Self::default()));
            }
            Err(error) => {
                return Err(error).with_context(|| format!("cannot read {}", file.display()));
            }
        };
        let settings = match text.trim() {
            "" => Self::default(),
            json => serde_json::from_str(json)
                .with_context(|| format!("{} is not valid: correct it first", file.display()))?,
        };
        Ok((Some(text), settings))
    }

    fn dns(&self, file: &Path) -> anyhow::Result<Option<Vec<String>>> {
        let found = self.0.iter().find(|(key, _)| key == DNS);
        let servers = found.map(|(_, servers)| Vec::<String>::deserialize(servers));
        let what = || format!("{}: `{DNS}` is not a list of addresses", file.display());
        servers.transpose().with_context(what)
    }

    fn set_dns(&mut self, servers: Option<&Vec<String>>) {
        let existing = self.0.iter_mut().find(|(key, _)| key == DNS);
        match (servers, existing) {
            (Some(servers), Some((_, existing))) => *existing = json!(servers),
            (Some(servers), None) => self.0.push((DNS.to_owned(), json!(servers))),
            (None, _) => self.0.retain(|(key, _)| key != DNS),
        }
    }

    fn text(&self) -> anyhow::Result<String> {
        Ok(serde_json::to_string_pretty(self)? + "\n")
    }
}

impl Serialize for DaemonJson {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.iter().map(|(key, value)| (key, value)))
    }
}

impl<'de> Deserialize<'de> for DaemonJson {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Pairs;

        impl<'de> Visitor<'de> for Pairs {
            type Value = DaemonJson;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an object with settings")
            }

            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<DaemonJson, A::Error> {
                let mut pairs = Vec::new();
                while let Some(pair) = map.next_entry()? {
                    pairs.push(pair);
                }
                Ok(DaemonJson(pairs))
            }
        }

        deserializer.deserialize_map(Pairs)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WEFT: &str = "10.1.0.1";
    const SECOND: &str = "192.0.2.53";

    fn set_up(file: &Path, is_confirmed: bool) -> Result<DnsChange, CliError> {
        let first = IpAddr::from([10, 1, 0, 1]);
        add(file, first, SECOND.parse().ok(), is_confirmed)
    }

    #[test]
    fn other_settings_and_servers_are_kept_and_the_change_can_be_reverted() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("daemon.json");
        let original = "{\n  \"icc\": true,\n  \"dns\": [\n    \"1.1.1.1\"\n  ],\n  \"bip\": \"10.9.0.1/24\"\n}\n";
        fs::write(&file, original).unwrap();

        let shown = set_up(&file, false).unwrap();
        let unchanged = fs::read_to_string(&file).unwrap();
        let written = set_up(&file, true).unwrap();
        let text = fs::read_to_string(&file).unwrap();
        let again = set_up(&file, true).unwrap();
        let reverted = restore(&file, true).unwrap();

        assert_eq!(unchanged, original);
        assert!(show(&shown).contains("+ \"dns\": [\"10.1.0.1\", \"1.1.1.1\"]\n"));
        assert!(written.written && !again.written);
        assert_eq!(
            text,
            original.replace("\"1.1.1.1\"", "\"10.1.0.1\",\n    \"1.1.1.1\"")
        );
        assert_eq!(reverted.after, Some(vec!["1.1.1.1".to_owned()]));
        assert_eq!(fs::read_to_string(&file).unwrap(), original);
        assert!(restore(&file, true).is_err());
    }

    #[test]
    fn missing_file_is_created_and_removed_again() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("docker/daemon.json");

        let written = set_up(&file, true).unwrap();
        let text = fs::read_to_string(&file).unwrap();
        restore(&file, true).unwrap();

        assert_eq!(written.before, None);
        let expected = json!({ "dns": [WEFT, SECOND] });
        assert_eq!(serde_json::from_str::<Value>(&text).unwrap(), expected);
        assert!(!file.exists());
    }

    #[test]
    fn invalid_file_is_reported_and_not_changed() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("daemon.json");
        for text in ["{\"dns\": [", "[]", "{\"dns\": 1}"] {
            fs::write(&file, text).unwrap();

            let refused = set_up(&file, true).unwrap_err().to_string();

            assert!(refused.contains("daemon.json"), "{refused}");
            assert_eq!(fs::read_to_string(&file).unwrap(), text);
        }
    }

    #[test]
    fn address_that_containers_cannot_use_is_rejected() {
        let server = |text: &str| server(text.parse().ok(), None);

        assert_eq!(server("10.1.0.1").unwrap(), IpAddr::from([10, 1, 0, 1]));
        for text in [":53", "127.0.0.1", "10.1.0.1:54", "fd00::1"] {
            assert!(server(text).is_err(), "{text}");
        }
    }
}
