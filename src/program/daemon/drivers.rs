//! Network drivers of this node, and the search path of plugins.

use std::{
    collections::BTreeSet,
    fs::{File, TryLockError},
    net::SocketAddr,
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::Context;
use nix::{
    errno::Errno,
    unistd::{AccessFlags, access},
};
use tokio_util::sync::CancellationToken;
use weft_agent::address::Advertised;
use weft_api::http::{
    UnixServer,
    types::{Code, Failure},
};
use weft_containers::docker::{engine, plugin as docker};
use weft_controller::{BENCH_CAPABILITY, LEADERLESS_BENCH_CAPABILITY};
use weft_core::{
    model::{NetworkId, NodeId, Vtep},
    overlay::{Underlay, WireguardKeys},
};
use weft_dataplane::{Dataplane, Kernel, Memory};
use weft_dns as dns;
use weft_driver::{Encryption, Overlay, Plugins, Registry};
use weft_lifecycle::{StartingMember, embedded::Embedding};
use weft_plugin as plugin;
use weft_plugin::{Directories, Getter};
use weft_store::Store;
use weft_transport::{clock, host_address::source_towards};

use super::{engine_cleanup, entry_journal::EntryJournal, listeners::PluginListener};
use crate::{
    DaemonError,
    config::{Config, DataplaneMode, DockerSockets, HostDefaults, is_docker_expected},
};

/// Socket of the Docker engine, unless it is rootless.
const ENGINE: &str = "/var/run/docker.sock";

pub(super) struct Drivers {
    pub(super) overlay: Arc<Overlay>,
    /// It has the overlay driver, and the plugins or the drivers of the embedding program.
    pub(super) registry: Registry,
    /// See [`lock_runtime_directory`].
    pub(super) directory_lock: Option<File>,
}

pub(super) async fn open(
    config: &Config,
    node: &StartingMember,
    embedding: Option<&Embedding>,
) -> Result<Drivers, DaemonError> {
    if let Some(embedding) = embedding {
        let overlay = Arc::new(overlay_in_memory(node.advertised.address, Vec::new()));
        return Ok(Drivers {
            registry: embedding.registry(overlay.clone())?,
            overlay,
            directory_lock: None,
        });
    }
    let id = node.member.identity.node;
    let mut directory_lock = None;
    let overlay = Arc::new(match kernel(config).await? {
        Ok(kernel) => {
            directory_lock = Some(lock_runtime_directory(&config.socket)?);
            overlay(kernel, config, &node.store, id, &node.advertised).await?
        }
        Err(missing) => overlay_in_memory(node.advertised.address, missing),
    });
    let plugins = plugins(
        &HostDefaults::here(),
        config.plugin_dir.as_deref(),
        config.docker.as_ref(),
    );
    Ok(Drivers {
        registry: registry(overlay.clone(), plugins),
        overlay,
        directory_lock,
    })
}

/// The files of a data plane have fixed names beside the control socket. A second daemon would end the processes of the first one, and
/// remove its networks.
fn lock_runtime_directory(socket: &Path) -> Result<File, DaemonError> {
    // Others lock the directories: the store that of the data, and `ip netns` and Podman `/run/netns`.
    let path = socket.with_file_name("dataplane.lock");
    let cannot_lock = || format!("cannot lock {}", path.display());
    let mut options = File::options();
    options.append(true).create(true).mode(0o600);
    let file = options.open(&path).with_context(cannot_lock)?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => {
            let message = format!(
                "{} is locked by another daemon with a data plane: choose a --socket in another directory",
                path.display()
            );
            Err(Failure::new(Code::InUse, message).into())
        }
        Err(TryLockError::Error(error)) => {
            Err(anyhow::Error::from(error).context(cannot_lock()).into())
        }
    }
}

fn registry(overlay: Arc<Overlay>, plugins: plugin::GetterConfig) -> Registry {
    let source = Plugins::new(Getter::new(plugins), overlay.shared_dataplane());
    Registry::built_in(overlay).with_source(Arc::new(source))
}

/// Creates the overlay driver on the kernel data plane.
async fn overlay(
    kernel: Kernel,
    config: &Config,
    store: &Store,
    node: NodeId,
    advertised: &Advertised,
) -> Result<Overlay, DaemonError> {
    let vtep = Vtep(advertised.address.ip());
    let guarded = kernel.start_guard(vtep).await;
    guarded.map_err(anyhow::Error::from)?;
    let endpoints = store.endpoints()?;
    let joined = endpoints.iter().filter(|endpoint| endpoint.joined);
    let networks: BTreeSet<NetworkId> = joined.map(|endpoint| endpoint.record.network).collect();
    let kept = kernel.keep_only(&networks).await;
    kept.map_err(anyhow::Error::from)?;
    Kernel::disconnect_stale_taps().await;
    let underlay = kernel.underlay(vtep).await.map_err(anyhow::Error::from)?;
    // Tunnels must not use another source address, and so another network, while this one is missing.
    let is_own = !advertised.may_be_translated();
    let underlay = underlay.unwrap_or(Underlay {
        is_own,
        ..Underlay::assumed(vtep)
    });
    let (address, mtu, dataplane) = (vtep.0, underlay.mtu, "kernel");
    tracing::info!(%address, mtu, dataplane, "data plane ready");
    let keys = WireguardKeys::random(&mut clock::entropy());
    let encryption = match kernel
        .wireguard(config.wireguard.0, config.wireguard_port)
        .await
    {
        Ok(interface) => {
            let interface = interface.with_advertised(address);
            Ok(Encryption::new(node, underlay, interface, keys).await)
        }
        Err(reason) => Err(reason.to_string()),
    };
    let kernel: Arc<dyn Dataplane> = Arc::new(kernel);
    let overlay = Overlay::new(underlay, kernel).with_routes(source_towards);
    Ok(overlay.with_encryption(node, encryption))
}

/// Creates the overlay driver of a node that carries no packets.
fn overlay_in_memory(address: SocketAddr, missing: Vec<String>) -> Overlay {
    let underlay = Underlay::assumed(Vtep(address.ip()));
    Overlay::new(underlay, Arc::new(Memory::default())).with_missing_features(missing)
}

/// Opens the kernel data plane, or returns the missing features. The list is empty if the configuration disables it.
async fn kernel(config: &Config) -> Result<Result<Kernel, Vec<String>>, DaemonError> {
    let without = "members, tables, networks, addresses and DNS work without it";
    if config.dataplane == Some(DataplaneMode::None) {
        tracing::info!("data plane disabled by the configuration; {without}");
        warn_of_stale_state(config);
        return Ok(Err(Vec::new()));
    }
    let missing = match Kernel::open(namespaces(&config.socket)).await {
        Ok(kernel) => return Ok(Ok(kernel)),
        Err(missing) => missing.iter().map(ToString::to_string).collect::<Vec<_>>(),
    };
    let all = missing.join(", ");
    if config.dataplane == Some(DataplaneMode::Kernel) {
        let refused = anyhow::anyhow!("the kernel data plane is not available: missing {all}");
        return Err(refused.into());
    }
    tracing::warn!("no data plane, containers have no connectivity: missing {all}; {without}");
    Ok(Err(missing))
}

/// Removes the state of earlier runs from the engine and the kernel, if this start failed because the node was removed from the
/// cluster.
pub(super) async fn clear_if_removed(
    config: &Config,
    store: &Store,
    refused: &DaemonError,
    docker: Option<PluginListener>,
) {
    let is_removed =
        matches!(refused, DaemonError::Refused(failure) if failure.code == Code::Removed);
    if !is_removed {
        return;
    }
    if let Some(PluginListener {
        unix_server,
        engine,
    }) = docker
    {
        while_serving_releases(unix_server, engine_cleanup::withdraw(&engine, store)).await;
    }
    if config.dataplane == Some(DataplaneMode::None) {
        return;
    }
    remove_stale_names(&config.socket).await;
    // If the kernel data plane cannot be opened, no earlier run has used it.
    if let Ok(kernel) = Kernel::open(namespaces(&config.socket)).await
        && let Err(error) = kernel.clear().await
    {
        tracing::warn!(%error, "cannot remove kernel state of earlier runs");
    }
    Kernel::disconnect_stale_taps().await;
}

/// Removes the networks of a stopped daemon from the Docker engine, if it has served one.
pub async fn remove_engine_networks(config: &Config, keeps_used: bool) -> Result<(), DaemonError> {
    let Some(sockets) =
        (config.docker.as_ref()).filter(|sockets| is_docker_expected(&sockets.engine))
    else {
        return Ok(());
    };
    let PluginListener {
        unix_server,
        engine,
    } = PluginListener::open(sockets).await?;
    let removed =
        while_serving_releases(unix_server, engine::try_withdraw(&engine, keeps_used)).await;
    if removed.is_err() {
        // This process may have taken its socket.
        engine_cleanup::start_if_due(config).map_err(anyhow::Error::from)?;
    }
    removed.map_err(anyhow::Error::from)?;
    engine_cleanup::cancel(&config.data_dir);
    Ok(())
}

/// The engine calls the plugin for each network and endpoint that it removes.
async fn while_serving_releases<T>(plugin: UnixServer, work: impl Future<Output = T>) -> T {
    let stop = CancellationToken::new();
    let work = async {
        let _stop = stop.drop_guard_ref();
        work.await
    };
    tokio::join!(docker::serve_releases(plugin, stop.clone()), work).1
}

/// Ends the processes for DNS and for published ports, and removes the journal of entries, which the daemon with this control socket has left.
pub async fn remove_stale_names(socket: &Path) {
    dns::process::stop(socket).await;
    weft_ports::ProcessPlace::next_to(socket).stop_all().await;
    EntryJournal::next_to(socket).remove().await;
}

/// Returns the features of this daemon that other members may lack.
pub(super) fn capabilities(config: &Config, overlay: &Overlay) -> Vec<&'static str> {
    let features = [
        ("dataplane.kernel", overlay.carries()),
        ("dns", config.dns.is_some()),
        ("docker", config.docker.is_some()),
        (BENCH_CAPABILITY, true),
        (LEADERLESS_BENCH_CAPABILITY, true),
    ];
    features
        .into_iter()
        .filter_map(|(name, has)| has.then_some(name))
        .collect()
}

/// Returns the directory of the network namespaces of the daemon with this control socket.
pub fn namespaces(socket: &Path) -> PathBuf {
    socket.parent().unwrap_or(Path::new("/")).join("netns")
}

/// Warns if an earlier run has left kernel state, which this one does not maintain.
fn warn_of_stale_state(config: &Config) {
    let left = Kernel::left(&namespaces(&config.socket));
    if !left.is_empty() {
        let networks: Vec<String> = left.iter().map(ToString::to_string).collect();
        tracing::warn!(
            networks = networks.join(","),
            "kernel state of an earlier run is no longer maintained; remove it with weft debug dataplane --clean"
        );
    }
}

/// Returns the search path of plugins: the configured directory, else those of Docker.
fn plugins(
    host: &HostDefaults,
    own: Option<&Path>,
    unix_server: Option<&DockerSockets>,
) -> plugin::GetterConfig {
    // Weft's own plugin sockets are ignored, also that of another daemon with the default name.
    let usual = "weft".to_owned();
    let ignored = unix_server
        .map(DockerSockets::driver)
        .into_iter()
        .chain([usual])
        .collect();
    if let Some(own) = own {
        return plugin::GetterConfig {
            directories: Directories {
                sockets: own.to_owned(),
                specs: vec![own.to_owned()],
            },
            ignored,
            ..plugin::GetterConfig::default()
        };
    }
    let directories = if host.is_root {
        Directories::system()
    } else {
        Directories::rootless(|name| std::env::var_os(name).map(PathBuf::from))
    };
    let configured = unix_server.map(|docker| docker.engine.clone());
    let configured = configured.filter(|socket| socket != Path::new(ENGINE));
    plugin::GetterConfig {
        engine: usable(configured.unwrap_or_else(|| engine(host))),
        directories,
        ignored,
        ..plugin::GetterConfig::default()
    }
}

fn engine(host: &HostDefaults) -> PathBuf {
    let own = host.runtime_dir.as_ref().filter(|_| !host.is_root);
    let own = own.map(|directory| directory.join("docker.sock"));
    own.filter(|socket| socket.exists())
        .unwrap_or_else(|| ENGINE.into())
}

/// Returns `None` if this process may not use the engine's socket: otherwise every unknown plugin name would be an error. A
/// missing socket is accepted, because the engine may start later.
fn usable(socket: PathBuf) -> Option<PathBuf> {
    let is_denied = |socket: &Path| access(socket, AccessFlags::W_OK) == Err(Errno::EACCES);
    if is_denied(&socket) {
        tracing::info!(
            socket = %socket.display(),
            "no permission for the Docker engine's socket: plugins that the engine manages are not available"
        );
        return None;
    }
    Some(socket)
}

#[cfg(test)]
mod tests {
    use std::{
        io::{BufRead, BufReader, Write},
        os::unix::net::{UnixListener, UnixStream},
        time::Duration,
    };

    use weft_core::model::Instant;
    use weft_driver::RegistryError;
    use weft_plugin::GetterTimings;

    use super::*;
    use weft_core::model::Name;

    #[test]
    fn own_plugin_socket_is_ignored_whatever_its_name() {
        let unix_server = DockerSockets {
            plugin: "/p/loom.sock".into(),
            engine: "/p/docker.sock".into(),
            is_chosen: true,
        };

        let chosen = plugins(&HostDefaults::default(), None, Some(&unix_server)).ignored;
        let none = plugins(&HostDefaults::default(), None, None).ignored;

        assert_eq!(chosen, ["loom", "weft"].map(str::to_owned).into());
        assert_eq!(none, ["weft".to_owned()].into());
    }

    #[tokio::test]
    async fn plugin_is_found_by_the_name_of_its_socket() {
        let directory = tempfile::tempdir().unwrap();
        let listener = UnixListener::bind(directory.path().join("wire.sock")).unwrap();
        let plugin = std::thread::spawn(move || {
            ["Plugin.Activate", "NetworkDriver.GetCapabilities"].map(|method| {
                let (stream, _) = listener.accept().unwrap();
                serve(stream) == method
            })
        });
        let registry = registry_over(directory.path());

        let found = registry.get(&name("wire"), now()).await;

        assert!(found.is_ok());
        assert_eq!(plugin.join().unwrap(), [true, true]);
    }

    #[tokio::test]
    async fn unknown_driver_is_rejected_without_retries() {
        let directory = tempfile::tempdir().unwrap();
        let registry = registry_over(directory.path());
        let nope = name("nope");
        let at_once = GetterTimings::default().first_retry;

        let refused = tokio::time::timeout(at_once, registry.get(&nope, now())).await;

        let refused = refused.unwrap().err();
        assert!(matches!(refused, Some(RegistryError::NotFound(_))));
    }

    #[tokio::test]
    async fn built_in_drivers_need_no_plugin() {
        let registry = registry_over(Path::new("/nowhere"));

        for built_in in ["overlay", "null"] {
            assert!(registry.get(&name(built_in), now()).await.is_ok());
        }
    }

    /// Creates a registry with the plugins of one directory and without an engine.
    fn registry_over(directory: &Path) -> Registry {
        let plugins = plugin::GetterConfig {
            engine: Some(directory.join("docker.sock")),
            directories: Directories {
                sockets: directory.to_owned(),
                specs: Vec::new(),
            },
            ..plugin::GetterConfig::default()
        };
        let underlay = Underlay::assumed(Vtep("192.0.2.1".parse().unwrap()));
        let overlay = Overlay::new(underlay, Arc::new(Memory::default()));
        registry(Arc::new(overlay), plugins)
    }

    /// Responds to one request like a plugin, and returns its method.
    fn serve(stream: UnixStream) -> String {
        let lines = BufReader::new(&stream).lines().map(Result::unwrap);
        let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
        let answer = r#"{"Implements":["NetworkDriver"],"Scope":"local"}"#;
        let length = answer.len();
        let head_back = format!("HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: {length}");
        write!(&stream, "{head_back}\r\n\r\n{answer}").unwrap();
        let path = head[0].split(' ').nth(1).unwrap();
        path.trim_start_matches('/').to_owned()
    }

    fn now() -> Instant {
        Instant::from_start(Duration::ZERO)
    }

    fn name(text: &str) -> Name {
        Name::new(text).unwrap()
    }
}
