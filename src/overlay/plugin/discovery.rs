//! Discovery of v1 plugins: sockets and spec files in standard directories.

use std::{
    collections::BTreeSet,
    io,
    os::unix::fs::FileTypeExt,
    path::{Path, PathBuf},
};

use serde::Deserialize;
use tokio::fs;

use super::{client::PluginAddress, go_json, tls::TlsFiles};

/// Maximum size of a spec file in bytes.
const SPEC_MAX: u64 = 64 * 1024;

/// The directories that contain plugins. Earlier ones have priority.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Directories {
    /// Contains `NAME.sock` and `NAME/NAME.sock` of v1 plugins, and `ID/SOCKET` of managed plugins.
    pub sockets: PathBuf,
    /// Contain `NAME.spec` and `NAME.json`, or a directory `NAME` with these files.
    pub specs: Vec<PathBuf>,
}

impl Directories {
    /// Returns the directories of an engine that runs as root.
    pub fn system() -> Self {
        Self {
            sockets: PathBuf::from("/run/docker/plugins"),
            specs: vec![
                "/etc/docker/plugins".into(),
                "/usr/lib/docker/plugins".into(),
            ],
        }
    }

    /// Returns the directories of a rootless engine. `variable` returns environment variables.
    pub fn rootless(variable: impl Fn(&str) -> Option<PathBuf>) -> Self {
        let given = |name| variable(name).filter(|path: &PathBuf| path.is_absolute());
        let home = given("HOME");
        let config = given("XDG_CONFIG_HOME").or_else(|| Some(home.as_ref()?.join(".config")));
        let library = home.map(|home| home.join(".local/lib"));
        let specs = [config, library]
            .into_iter()
            .flatten()
            .map(|base| base.join("docker/plugins"))
            .collect();
        Self {
            specs,
            ..Self::system()
        }
    }
}

/// Error in the files of a plugin. The operator must correct the named file.
#[derive(Debug, thiserror::Error)]
pub enum DiscoveryError {
    /// Cannot read a file.
    #[error("cannot read {}: {source}", path.display())]
    Unreadable {
        /// The file.
        path: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
    /// The address has no known protocol.
    #[error("{}: unknown protocol in {address:?}: expected unix://PATH, tcp://HOST:PORT or https://HOST:PORT", path.display())]
    UnknownProtocol {
        /// The file.
        path: PathBuf,
        /// The address.
        address: String,
    },
    /// A `.json` file is invalid.
    #[error("{}: {source}", path.display())]
    Malformed {
        /// The file.
        path: PathBuf,
        /// The parser's error.
        source: serde_json::Error,
    },
    /// A `.json` file enables TLS, but the settings are incomplete. There is no fallback to an unencrypted connection.
    #[error("{}: TLSConfig {expected}", path.display())]
    Tls {
        /// The file.
        path: PathBuf,
        /// The requirement.
        expected: &'static str,
    },
}

#[derive(Deserialize)]
struct JsonSpec {
    #[serde(rename = "Addr", default)]
    addr: String,
    #[serde(rename = "TLSConfig")]
    tls: Option<TlsFiles>,
}

/// Finds a v1 plugin. As in libnetwork, sockets have priority over spec files, `.spec` over `.json`, and files over
/// those in a subdirectory.
pub(super) async fn find(
    directories: &Directories,
    name: &str,
) -> Result<Option<PluginAddress>, DiscoveryError> {
    if !is_file_name(name) {
        return Ok(None);
    }
    for path in candidates(&directories.sockets, name, "sock") {
        if fs::metadata(&path)
            .await
            .is_ok_and(|found| found.file_type().is_socket())
        {
            return Ok(Some(PluginAddress::Unix(path)));
        }
    }
    for directory in &directories.specs {
        for extension in ["spec", "json"] {
            for path in candidates(directory, name, extension) {
                if let Some(text) = read_spec(&path).await? {
                    let address = if extension == "spec" {
                        parse_address(&path, &text)
                    } else {
                        parse_json(&path, &text)
                    };
                    return address.map(Some);
                }
            }
        }
    }
    Ok(None)
}

/// Returns the names of all possible v1 plugins. Unreadable directories are skipped.
pub(super) async fn scan(directories: &Directories) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    scan_directory(&directories.sockets, &["sock"], &mut found).await;
    for directory in &directories.specs {
        scan_directory(directory, &["spec", "json"], &mut found).await;
    }
    found
}

async fn scan_directory(directory: &Path, extensions: &[&str], found: &mut BTreeSet<String>) {
    let Ok(mut entries) = fs::read_dir(directory).await else {
        return;
    };
    while let Ok(Some(entry)) = entries.next_entry().await {
        let path = entry.path();
        let Some(file) = path.file_name().and_then(|name| name.to_str()) else {
            continue;
        };
        let stem = extensions
            .iter()
            .find_map(|extension| file.strip_suffix(extension)?.strip_suffix('.'));
        if let Some(name) = stem.filter(|name| is_file_name(name)) {
            found.insert(name.to_owned());
            continue;
        }
        for extension in extensions {
            let inner = path.join(format!("{file}.{extension}"));
            if fs::metadata(inner).await.is_ok() {
                found.insert(file.to_owned());
            }
        }
    }
}

fn candidates(directory: &Path, name: &str, extension: &str) -> [PathBuf; 2] {
    let file = format!("{name}.{extension}");
    [directory.join(&file), directory.join(name).join(&file)]
}

/// Returns whether a name is a plain file name, which cannot lead out of the directory.
fn is_file_name(name: &str) -> bool {
    !name.is_empty() && !matches!(name, "." | "..") && !name.contains(['/', '\0'])
}

async fn read_spec(path: &Path) -> Result<Option<String>, DiscoveryError> {
    let unreadable = |source| DiscoveryError::Unreadable {
        path: path.to_owned(),
        source,
    };
    match fs::metadata(path).await {
        Ok(found) if found.is_file() && found.len() <= SPEC_MAX => {}
        Ok(_) => {
            return Err(unreadable(io::Error::new(
                io::ErrorKind::InvalidData,
                "not a regular file, or too large",
            )));
        }
        Err(error)
            if matches!(
                error.kind(),
                io::ErrorKind::NotFound | io::ErrorKind::NotADirectory
            ) =>
        {
            return Ok(None);
        }
        Err(error) => return Err(unreadable(error)),
    }
    let bytes = fs::read(path).await.map_err(unreadable)?;
    // Also removes a byte-order mark, and reads UTF-16 after one.
    let (text, _encoding, is_invalid) = encoding_rs::UTF_8.decode(&bytes);
    if is_invalid {
        let what = "it is not text in UTF-8: save it with this encoding";
        return Err(unreadable(io::Error::new(io::ErrorKind::InvalidData, what)));
    }
    Ok(Some(text.into_owned()))
}

fn parse_address(path: &Path, text: &str) -> Result<PluginAddress, DiscoveryError> {
    let address = text.trim();
    let (scheme, rest) = address.split_once("://").unwrap_or_default();
    // The engine ignores the path of a URL, too.
    let host = rest.split('/').next().unwrap_or_default();
    match scheme.to_ascii_lowercase().as_str() {
        "unix" if rest.starts_with('/') => Ok(PluginAddress::Unix(rest.into())),
        "tcp" | "http" if !host.is_empty() => Ok(PluginAddress::Tcp(with_port(host, 80))),
        "https" if !host.is_empty() => Ok(PluginAddress::Tls(with_port(host, 443), Box::default())),
        _ => Err(DiscoveryError::UnknownProtocol {
            path: path.to_owned(),
            address: address.to_owned(),
        }),
    }
}

/// Adds the protocol's port to a host without one.
fn with_port(host: &str, default: u16) -> String {
    // The last part of an IPv6 address in brackets ends with the bracket.
    let port = host.rsplit_once(':').map(|(_, port)| port);
    match port.is_some_and(|port| port.bytes().all(|byte| byte.is_ascii_digit())) {
        true => host.to_owned(),
        false => format!("{host}:{default}"),
    }
}

fn parse_json(path: &Path, text: &str) -> Result<PluginAddress, DiscoveryError> {
    let spec: JsonSpec = serde_json::from_str(text)
        .and_then(go_json::decode)
        .map_err(|source| DiscoveryError::Malformed {
            path: path.to_owned(),
            source,
        })?;
    let address = parse_address(path, &spec.addr)?;
    let Some(tls) = spec.tls else {
        return Ok(address);
    };
    let invalid = |expected| DiscoveryError::Tls {
        path: path.to_owned(),
        expected,
    };
    match address {
        PluginAddress::Tcp(_) if tls.ca.is_none() && !tls.skip_verify => Err(invalid(
            "must contain CAFile to verify the plugin, or InsecureSkipVerify",
        )),
        PluginAddress::Tcp(authority) | PluginAddress::Tls(authority, _) => {
            Ok(PluginAddress::Tls(authority, Box::new(tls)))
        }
        PluginAddress::Unix(_) => Err(invalid(
            "requires an Addr of the form tcp://HOST:PORT or https://HOST:PORT",
        )),
    }
}
