//! Tests with complete nodes in one process, connected over loopback and used through their control API.

mod addresses;
mod docker;
mod tables;

use std::{path::Path, time::Duration};

use tempfile::TempDir;
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};
use weft_api::{
    client::{Client, ClientError, WatchStream},
    http::{
        Exit, UnixServer,
        types::{
            Change, ChangeKind, Code, CreateEndpoint, CreateNetwork, EndpointState, MemberState,
            PutEntry, PutMode, WatchEvent, WatchQuery,
        },
    },
};
use weft_core::{front_end::FrontEnd, model::Name};
use weft_lifecycle::{MemberStart, member::LocalMember, start_threads};
use weft_plugin as plugin;
use weft_plugin::PluginAddress;
use weft_transport::Sockets;

use super::{
    ControlServer, Daemon, DaemonError, ExitReason, StartProgress, founding, listeners::Listeners,
};
use crate::{
    StartOptions,
    config::{
        Config, DataplaneMode, DnsListen, HostDefaults, Layer, Profile, Resolver, SecretSetting,
    },
};

/// A node with its own directory.
struct Node {
    daemon: Daemon,
    client: Client,
}

impl Node {
    async fn start(directory: &TempDir, layer: Layer) -> Result<Self, DaemonError> {
        let socket = directory.path().join("sock");
        let may_found = layer.join.is_none();
        let layer = Layer {
            data_dir: Some(directory.path().join("data")),
            socket: Some(socket.clone()),
            listen: Some("127.0.0.1:0".parse().unwrap()),
            profile: Some(Profile::Local),
            dataplane: Some(DataplaneMode::None),
            ..layer
        };
        let config = Config::resolve(layer, &HostDefaults::default())
            .map_err(|invalid| DaemonError::Usage(invalid.to_string()))?;
        // A blocking thread of a stopped daemon may still have the file. Outside these tests, it ends with its process.
        let mut store = founding::open(&config.data_dir).await;
        for _ in 0..100 {
            if store.is_ok() {
                break;
            }
            sleep(Duration::from_millis(20)).await;
            store = founding::open(&config.data_dir).await;
        }
        let store = store?;
        let progress = StartProgress::default();
        let listeners = Listeners::open(
            &config,
            Some(ControlServer::open(&socket, FrontEnd::PROGRAM, &progress).await?),
        )
        .await?;
        let sockets = Sockets::bind(config.listen)?;
        let settings = config.member_settings();
        let member =
            match LocalMember::find(&settings, &store, &sockets, may_found, &progress).await {
                Ok(member) => member,
                Err(error) => {
                    // The aborted task of the server removes the socket. Outside these tests, the process ends.
                    drop(listeners);
                    while socket.exists() {
                        sleep(Duration::from_millis(1)).await;
                    }
                    return Err(error);
                }
            };
        let start = MemberStart {
            seeds: watch::Sender::new(settings.address.seeds.clone()),
            settings,
            member,
            is_new: false,
            store,
            sockets,
            threads: start_threads()?,
            progress,
        };
        let daemon = Box::pin(Daemon::start(
            start,
            listeners,
            &config,
            StartOptions::default(),
        ));
        let daemon = daemon.await?.until_up(false).await?;
        Ok(Self {
            daemon,
            client: Client::new(socket),
        })
    }

    /// Returns the configuration with which a new node of this name joins through this one.
    async fn invite(&self, name: &str) -> Layer {
        let status = self.client.status().await.unwrap();
        let token = self.client.token().await.unwrap().token;
        Layer {
            join: Some(vec![status.address.to_string().parse().unwrap()]),
            token: Some(SecretSetting(token)),
            ..named(name)
        }
    }

    async fn until_leader(&self) {
        eventually(async || self.client.status().await.unwrap().leader.is_some()).await;
    }
}

fn named(name: &str) -> Layer {
    Layer {
        name: Some(Name::new(name).unwrap()),
        ..Layer::default()
    }
}

fn name(text: &str) -> Name {
    Name::new(text).unwrap()
}

fn refused<T>(answer: Result<T, ClientError>) -> Code {
    let Err(ClientError::Refused(failure)) = answer else {
        panic!("not refused by the daemon");
    };
    failure.code
}

/// Returns the next change, and skips changes of the sync state.
async fn change(watch: &mut WatchStream) -> Change {
    loop {
        match watch.next().await.unwrap().unwrap() {
            WatchEvent::Change(change) => return change,
            WatchEvent::State { .. } => {}
            other @ (WatchEvent::Entry(_) | WatchEvent::Synced { .. } | WatchEvent::Lagged) => {
                panic!("not a change: {other:?}")
            }
        }
    }
}

fn exit<T>(started: Result<T, DaemonError>) -> (u8, String) {
    let error = started.err().expect("an error");
    let exit = match &error {
        DaemonError::Usage(_) => Exit::Usage,
        DaemonError::Refused(failure) => failure.code.exit(),
        DaemonError::Failed(_) => Exit::Failed,
    };
    (exit as u8, error.to_string())
}

async fn eventually(mut is_so: impl AsyncFnMut() -> bool) {
    let waited = timeout(Duration::from_secs(20), async {
        while !is_so().await {
            sleep(Duration::from_millis(5)).await;
        }
    });
    waited.await.expect("the condition becomes true");
}

#[tokio::test(flavor = "multi_thread")]
async fn networks_endpoints_and_entries_are_available_through_the_api() {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::start(&directory, named("n1")).await.unwrap();
    node.until_leader().await;
    let client = &node.client;

    let network = client
        .network_create(&CreateNetwork::overlay(name("app")))
        .await
        .unwrap();
    let requested = CreateEndpoint::new(name("web"));
    let created = client.endpoint_create("app", &requested).await.unwrap();
    let joined = client.endpoint_join("app", "web").await.unwrap();
    client
        .put("app", "services", &"web".into(), "80".into())
        .await
        .unwrap();

    assert_eq!(network.subnets.len(), 1);
    assert_eq!(created.state, EndpointState::Created);
    assert_eq!(joined.state, EndpointState::Joined);
    assert_eq!(joined.node_name, Some(name("n1")));
    let tables = client.tables("app").await.unwrap();
    let tables: Vec<&str> = tables.iter().map(|table| table.name.as_str()).collect();
    assert_eq!(tables, ["endpoints", "overlay_peers", "services"]);
    let entry = client
        .entry("app", "services", &"web".into())
        .await
        .unwrap();
    assert_eq!(entry.value, "80".into());
    assert!(client.metrics().await.unwrap().contains("weft_endpoints 1"));
    client.healthy().await.unwrap();
    node.daemon.stop(ExitReason::Signal).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn each_invalid_request_has_its_error_code() {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::start(&directory, named("n1")).await.unwrap();
    node.until_leader().await;
    let client = &node.client;
    let app = CreateNetwork::overlay(name("app"));
    client.network_create(&app).await.unwrap();
    let web = CreateEndpoint::new(name("web"));
    client.endpoint_create("app", &web).await.unwrap();
    let other_driver = CreateNetwork {
        driver: name("nope"),
        ..CreateNetwork::overlay(name("x"))
    };
    let update = PutEntry {
        value: "1".into(),
        mode: PutMode::Update,
    };
    let long = "x".repeat(257);

    assert_eq!(
        refused(client.network_create(&app).await),
        Code::NetworkExists
    );
    assert_eq!(
        refused(client.network_create(&other_driver).await),
        Code::NoSuchDriver
    );
    assert_eq!(refused(client.network("nope").await), Code::NoSuchNetwork);
    assert_eq!(
        refused(client.network_remove("app").await),
        Code::NetworkInUse
    );
    assert_eq!(
        refused(client.endpoint_create("app", &web).await),
        Code::EndpointExists
    );
    assert_eq!(
        refused(client.endpoint_join("app", "nope").await),
        Code::NoSuchEndpoint
    );
    assert_eq!(
        refused(client.entry("app", "t", &"k".into()).await),
        Code::NoSuchEntry
    );
    let put = client.put_with("app", "t", &"k".into(), &update).await;
    assert_eq!(refused(put), Code::NoSuchEntry);
    let put = client
        .put("app", "t", &long.as_str().into(), "v".into())
        .await;
    assert_eq!(refused(put), Code::TooLarge);
    assert_eq!(refused(client.leave(false).await), Code::LastMember);
    node.daemon.stop(ExitReason::Signal).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn watches_are_limited_and_a_closed_one_frees_its_slot() {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::start(&directory, named("n1")).await.unwrap();
    node.until_leader().await;
    let app = CreateNetwork::overlay(name("app"));
    node.client.network_create(&app).await.unwrap();
    let query = WatchQuery {
        network: "app".to_owned(),
        ..WatchQuery::default()
    };
    let mut watches = Vec::new();
    for _ in 0..256 {
        watches.push(node.client.watch(&query).await.unwrap());
    }

    let refusal = refused(node.client.watch(&query).await);
    watches.pop();

    assert_eq!(refusal, Code::Busy);
    eventually(async || node.client.watch(&query).await.is_ok()).await;
    node.daemon.stop(ExitReason::Signal).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn second_node_joins_watches_and_leaves() {
    let directories = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let first = Node::start(&directories[0], named("n1")).await.unwrap();
    first.until_leader().await;
    let invitation = first.invite("n2").await;
    let mut second = Node::start(&directories[1], invitation).await.unwrap();
    let app = CreateNetwork::overlay(name("app"));
    second.client.network_create(&app).await.unwrap();
    let query = WatchQuery {
        network: "app".to_owned(),
        ..WatchQuery::default()
    };
    let mut watch = second.client.watch(&query).await.unwrap();
    let snapshot = watch.next().await.unwrap().unwrap();
    eventually(async || first.client.network("app").await.is_ok()).await;

    first
        .client
        .put("app", "t", &"k".into(), "v".into())
        .await
        .unwrap();

    assert!(
        matches!(snapshot, WatchEvent::Synced { .. }),
        "{snapshot:?}"
    );
    let change = change(&mut watch).await;
    assert_eq!((change.kind, change.ours), (ChangeKind::Created, false));
    assert_eq!(change.value, Some("v".into()));
    let not_ours = second.client.put("app", "t", &"k".into(), "w".into()).await;
    assert_eq!(refused(not_ours), Code::NotOwner);

    let left = second.client.leave(false).await.unwrap();
    let ended = second.daemon.until_ended().await.unwrap();
    second.daemon.stop(ended).await.unwrap();

    assert_eq!((ended, left.remaining), (ExitReason::Left, 1));
    let store = founding::open(&directories[1].path().join("data"))
        .await
        .unwrap();
    assert_eq!(store.identity().unwrap(), None);
    eventually(async || {
        let members = first.client.members().await.unwrap();
        members
            .iter()
            .all(|member| member.ours || member.state == MemberState::Left)
    })
    .await;
    first.daemon.stop(ExitReason::Signal).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn restarted_node_restores_its_endpoints_and_entries() {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::start(&directory, named("n1")).await.unwrap();
    node.until_leader().await;
    let app = CreateNetwork::overlay(name("app"));
    node.client.network_create(&app).await.unwrap();
    let web = CreateEndpoint::new(name("web"));
    let created = node.client.endpoint_create("app", &web).await.unwrap();
    node.client.endpoint_join("app", "web").await.unwrap();
    node.client
        .put("app", "t", &"k".into(), "v".into())
        .await
        .unwrap();
    node.daemon.stop(ExitReason::Signal).await.unwrap();

    let node = Node::start(&directory, named("n1")).await.unwrap();

    eventually(async || node.client.network("app").await.is_ok()).await;
    let endpoints = node.client.endpoints(Some("app")).await.unwrap();
    assert_eq!(endpoints.len(), 1);
    assert_eq!(
        (endpoints[0].id, endpoints[0].state),
        (created.id, EndpointState::Joined)
    );
    let entry = node.client.entry("app", "t", &"k".into()).await.unwrap();
    assert_eq!(entry.value, "v".into());
    node.daemon.stop(ExitReason::Signal).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn rejected_join_names_the_reason() {
    let directories = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let first = Node::start(&directories[0], named("n1")).await.unwrap();
    first.until_leader().await;
    let old = first.invite("n2").await;
    first.client.token_rotate().await.unwrap();
    let no_token = Layer {
        token: None,
        ..old.clone()
    };
    let half_a_token = Layer {
        token: Some(SecretSetting("weft-1-abc".to_owned())),
        ..old.clone()
    };

    let (code, message) = exit(Node::start(&directories[1], old).await);
    assert!(
        code == 1 && message.contains("weft token"),
        "{code} {message}"
    );
    let renewed = first.invite("n1").await;
    let (code, message) = exit(Node::start(&directories[1], renewed).await);
    assert!(
        code == 5 && message.contains("already named n1"),
        "{code} {message}"
    );
    let (code, message) = exit(Node::start(&directories[1], no_token).await);
    assert!(code == 2 && message.contains("--token"), "{code} {message}");
    let (code, message) = exit(Node::start(&directories[1], half_a_token).await);
    assert!(
        code == 2 && message.contains("copy the complete token"),
        "{code} {message}"
    );
    first.daemon.stop(ExitReason::Signal).await.unwrap();
}

#[tokio::test]
async fn start_without_a_cluster_names_the_options() {
    let directory = tempfile::tempdir().unwrap();
    let store = founding::open(directory.path()).await.unwrap();
    let layer = Layer {
        data_dir: Some(directory.path().to_owned()),
        ..named("n1")
    };
    let config = Config::resolve(layer, &HostDefaults::default()).unwrap();

    let found = LocalMember::find(
        &config.member_settings(),
        &store,
        &Sockets::bind("127.0.0.1:0".parse().unwrap()).unwrap(),
        false,
        &StartProgress::default(),
    )
    .await;

    let (code, message) = exit(found);
    assert_eq!(code, 2);
    assert!(message.contains("weft up --init"), "{message}");
    assert!(
        message.contains("weft up --join HOST:PORT --token TOKEN"),
        "{message}"
    );
}

#[tokio::test]
async fn data_directory_port_or_socket_in_use_is_a_conflict() {
    let directory = tempfile::tempdir().unwrap();
    let path: &Path = directory.path();
    let _store = founding::open(path).await.unwrap();
    let _server = UnixServer::open(&path.join("sock")).await.unwrap();
    let sockets = Sockets::bind("127.0.0.1:0".parse().unwrap()).unwrap();

    let store = exit(founding::open(path).await);
    let unix_server = exit(
        UnixServer::open(&path.join("sock"))
            .await
            .map_err(DaemonError::from),
    );
    let port = exit(Sockets::bind(sockets.addr).map_err(DaemonError::from));

    assert!(store.0 == 5 && store.1.contains("--data-dir"), "{store:?}");
    assert!(
        unix_server.0 == 5 && unix_server.1.contains("--socket"),
        "{unix_server:?}"
    );
    assert!(port.0 == 5 && port.1.contains("--listen"), "{port:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn joined_endpoint_resolves_by_name_until_it_leaves() {
    let directory = tempfile::tempdir().unwrap();
    let layer = Layer {
        dns: Some("127.0.0.1:0".parse().unwrap()),
        dns_upstream: Some(vec![Resolver(refusing_resolver())]),
        ..named("n1")
    };
    let node = Node::start(&directory, layer).await.unwrap();
    node.until_leader().await;
    let dns = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    dns.connect(node.daemon.up().dns.unwrap()).unwrap();
    let app = CreateNetwork::overlay(name("app"));
    node.client.network_create(&app).await.unwrap();
    let web = CreateEndpoint {
        address: Some("10.0.0.7".parse().unwrap()),
        ..CreateEndpoint::new(name("web"))
    };
    node.client.endpoint_create("app", &web).await.unwrap();

    node.client.endpoint_join("app", "web").await.unwrap();
    eventually(async || ask_for_web(&dns).ends_with(&[10, 0, 0, 7])).await;
    node.client.endpoint_leave("app", "web").await.unwrap();
    // Forwarded: the code of the resolver is in the low half of the fourth byte (RFC 1035 §4.1.1).
    eventually(async || ask_for_web(&dns)[3] & 0xf == REFUSED).await;

    node.daemon.stop(ExitReason::Signal).await.unwrap();
}

/// The response code of a DNS server that refuses a query.
const REFUSED: u8 = 5;

/// Starts a resolver on a loopback address that refuses all queries.
fn refusing_resolver() -> std::net::SocketAddr {
    let socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let address = socket.local_addr().unwrap();
    std::thread::spawn(move || {
        let mut message = [0; 512];
        while let Ok((length, from)) = socket.recv_from(&mut message) {
            message[2] |= 0x80;
            message[3] = REFUSED;
            socket.send_to(&message[..length], from).unwrap();
        }
    });
    address
}

/// Queries the A records of `web.app`.
fn ask_for_web(dns: &std::net::UdpSocket) -> Vec<u8> {
    let header = [0, 1, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    let question = b"\x03web\x03app\x00\x00\x01\x00\x01";
    dns.send(&[&header[..], question].concat()).unwrap();
    let mut answer = [0; 512];
    let length = tokio::task::block_in_place(|| dns.recv(&mut answer)).unwrap();
    answer[..length].to_vec()
}

#[tokio::test(flavor = "multi_thread")]
async fn docker_plugin_is_served_at_the_configured_path_until_the_node_stops() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("plugins/weft.sock");
    let layer = Layer {
        docker_plugin: Some(path.clone()),
        docker_engine: Some(directory.path().join("engine.sock")),
        ..named("n1")
    };
    let node = Node::start(&directory, layer).await.unwrap();
    let engine = plugin::Client::new(PluginAddress::Unix(path.clone()), Duration::from_secs(10));

    let activation: serde_json::Value = engine.call("Plugin.Activate", &()).await.unwrap();

    assert_eq!(activation["Implements"][0], "NetworkDriver");
    node.daemon.stop(ExitReason::Signal).await.unwrap();
    assert!(!path.exists());
}

#[tokio::test]
async fn dns_port_or_plugin_socket_in_use_names_its_option() {
    let directory = tempfile::tempdir().unwrap();
    let dns = Sockets::bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let plugin = directory.path().join("plugin");
    let _server = UnixServer::open(&plugin).await.unwrap();
    let layer = Layer {
        socket: Some(directory.path().join("sock")),
        ..named("n1")
    };
    let no_port = Layer {
        dns: Some(DnsListen(dns.addr)),
        ..layer.clone()
    };
    let no_socket = Layer {
        docker_plugin: Some(plugin),
        ..layer
    };

    for (layer, option) in [(no_port, "--dns"), (no_socket, "--docker-plugin")] {
        let config = Config::resolve(layer, &HostDefaults::default()).unwrap();
        let control = ControlServer::open(
            &config.socket.with_extension(option),
            FrontEnd::PROGRAM,
            &StartProgress::default(),
        )
        .await;
        let (code, message) = exit(Listeners::open(&config, Some(control.unwrap())).await);
        assert!(code == 5 && message.contains(option), "{code} {message}");
    }
}
