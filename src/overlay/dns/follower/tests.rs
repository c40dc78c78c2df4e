//! Runs the server with a real node over loopback.

use std::{sync::Arc, time::Duration};

use hickory_proto::{
    op::{Message, MessageType, OpCode, Query, ResponseCode},
    rr::{Name as DnsName, RecordType},
};
use tokio::{net::UdpSocket, task::JoinSet, time::timeout};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use weft_core::{
    membership::MembershipConfig,
    model::{Boot, ClusterId, Generation, Hlc, Key, Name, NodeId, OwnedLogEntry, Prefix, Value},
    netdb, node,
    wire::{
        keyring::{ClusterKey, KeyId, Keyring},
        signature::Unsigned,
    },
};
use weft_transport::{
    self as runtime, Sockets, clock,
    streams::{Dialer, Limits, Tls},
    trust::{Ca, CertifiedName, NodeKey, VALID_FOR},
};

use super::*;
use crate::{
    DnsClient, DnsClients, TTL, Upstream,
    run::{follow, run},
};

/// Maximum time for an expected event.
const SOON: Duration = Duration::from_secs(10);

const APP: NetworkId = NetworkId(1);
const WEB: EndpointId = EndpointId(1);

#[tokio::test]
async fn endpoint_resolves_while_it_exists() {
    let node = Node::start().await;
    let sockets = Sockets::bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let client = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    client.connect(sockets.addr).await.unwrap();
    let stop = CancellationToken::new();
    let mut running = JoinSet::new();
    let upstream = Upstream::fixed(Vec::new(), sockets.addr);
    let handle = node.handle.clone();
    running.spawn(run(
        handle,
        sockets,
        (DnsClients::default(), upstream, TTL),
        no_routes(),
        stop.clone(),
    ));

    node.put_network().await;
    node.put_endpoint("10.0.0.2/24").await;
    let there = query_until(&client, |answer| !answer.answers.is_empty()).await;
    node.put_alias("www").await;
    let alias = async || {
        let answer = query(&client, "www.").await;
        answer.answers.first().map(|first| first.data.to_string())
    };
    while alias().await.as_deref() != Some("10.0.0.2") {}
    node.handle
        .delete(APP, ENDPOINTS.name(), ENDPOINTS.key(&WEB))
        .await
        .unwrap();
    let gone = query_until(&client, |answer| answer.answers.is_empty()).await;

    assert_eq!(there.answers[0].data.to_string(), "10.0.0.2");
    // It may be a public name.
    assert_eq!(gone.metadata.response_code, ResponseCode::Refused);
    stop.cancel();
    running.join_next().await.unwrap().unwrap();
    node.stop().await;
}

#[tokio::test]
async fn existing_and_changed_records_are_followed() {
    let node = Node::start().await;
    node.put_network().await;
    node.put_endpoint("10.0.0.2/24").await;
    let (names, mut known) = watch::channel(NameTable::default());
    let mut running = JoinSet::new();
    let handle = node.handle.clone();
    running.spawn(async move { follow(NameFollower::new(&handle, no_routes()), &names).await });

    let is_at = |known: &NameTable, address: &str| {
        known.resolve("web.app", &DnsClient::Other) == Some(vec![address.parse().unwrap()])
    };
    until(&mut known, |known| is_at(known, "10.0.0.2")).await;
    node.put_endpoint("10.0.0.9/24").await;
    until(&mut known, |known| is_at(known, "10.0.0.9")).await;
    node.handle.detach(APP).await.unwrap();
    until(&mut known, |known| {
        known.resolve("web.app", &DnsClient::Other).is_none()
    })
    .await;
    node.decide(2, NETWORKS.key(&APP), None).await;
    until(&mut known, |known| !known.has_network("app")).await;

    node.stop().await;
    assert_eq!(running.join_next().await.unwrap().unwrap(), Err(Stopped));
}

#[test]
fn record_that_does_not_match_its_key_is_ignored() {
    let row = |network, key| Row {
        network,
        owner: NodeId(1),
        key,
        record: web("10.0.0.2/24"),
    };

    assert!(matches_key(&row(APP, WEB)));
    assert!(!matches_key(&row(NetworkId(2), WEB)));
    assert!(!matches_key(&row(APP, EndpointId(2))));
}

#[tokio::test]
async fn invalid_entry_removes_its_row_from_watches_and_lists() {
    let node = Node::start().await;
    node.put_network().await;
    node.put_endpoint("10.0.0.2/24").await;
    let mut watcher = node.handle.watch_table(ENDPOINTS);
    let first = watcher.next().await.unwrap();

    let mut entry = ENDPOINTS.entry(&WEB, &web("10.0.0.2/24"));
    entry.value = Value::new([0xff; 9]).unwrap();
    node.handle.put_entry(APP, entry).await.unwrap();

    assert!(matches!(first, RowEvent::Snapshot(rows) if rows.len() == 1));
    assert_eq!(
        watcher.next().await.unwrap(),
        RowEvent::Removed {
            key: WEB,
            reason: None
        }
    );
    assert_eq!(node.handle.rows(ENDPOINTS.of(APP)).await.unwrap(), []);
    node.stop().await;
}

/// The only node of a cluster.
struct Node {
    handle: Handle,
    tasks: TaskTracker,
    stop: CancellationToken,
}

impl Node {
    async fn start() -> Self {
        let (node, cluster) = (NodeId(1), ClusterId(7));
        let ca = Ca::create(cluster).unwrap();
        let key = NodeKey::generate().unwrap();
        let csr = key.csr(node).unwrap();
        let certificate = ca
            .sign(
                &csr,
                CertifiedName { node, cluster },
                (clock::wall(), VALID_FOR),
            )
            .unwrap();
        let credentials = key.certified(ca.cert_der.clone(), certificate).unwrap();
        let dialer = Dialer::new(Tls::new(&credentials).unwrap(), &Limits::default());
        let sockets = Sockets::bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let config = node::NodeConfig {
            cluster,
            node,
            addr: sockets.addr,
            boot: Boot(1),
            generation: Generation(1),
            keyring: Keyring::new(KeyId(1), ClusterKey::random(&mut clock::entropy())),
            membership: MembershipConfig::local(),
            signer: Arc::new(Unsigned),
            newest: weft_core::wire::versions::NEWEST,
            netdb: netdb::NetDbConfig::default(),
            seed: 1,
        };
        let (tasks, stop) = (TaskTracker::new(), CancellationToken::new());
        let (handle, _ended) = runtime::start(config, sockets.udp, dialer, &tasks, stop.clone());
        handle.ready().await.unwrap();
        Self {
            handle,
            tasks,
            stop,
        }
    }

    async fn put_network(&self) {
        let record = NetworkRecord {
            id: APP,
            name: Name::new("app").unwrap(),
            driver: Name::new("null").unwrap(),
            options: Default::default(),
            subnets: Vec::new(),
        };
        let entry = NETWORKS.entry(&APP, &record);
        self.decide(1, entry.key, Some(entry.value)).await;
        self.handle.attach(APP).await.unwrap();
    }

    /// Appends a change of the networks to the cluster log.
    async fn decide(&self, seq: u64, key: Key, value: Option<Value>) {
        let entry = OwnedLogEntry {
            seq,
            written: Hlc(seq),
            table: NETWORKS.name(),
            key,
            value,
        };
        self.handle.cluster_log(vec![entry], 0, seq).await.unwrap();
    }

    async fn put_endpoint(&self, address: &str) {
        let entry = ENDPOINTS.entry(&WEB, &web(address));
        self.handle.put_entry(APP, entry).await.unwrap();
    }

    async fn put_alias(&self, name: &str) {
        let names = vec![Name::new(name).unwrap()];
        let entry = NAMES.entry(&WEB, &NamesRecord { names });
        self.handle.put_entry(APP, entry).await.unwrap();
    }

    async fn stop(self) {
        self.stop.cancel();
        self.tasks.close();
        self.tasks.wait().await;
    }
}

fn no_routes() -> watch::Receiver<InstalledRoutes> {
    watch::channel(InstalledRoutes::new()).1
}

fn web(address: &str) -> EndpointRecord {
    EndpointRecord {
        id: WEB,
        network: APP,
        name: Name::new("web").unwrap(),
        address: Some(Prefix(address.parse().unwrap())),
        second: None,
        mac: "02:00:00:00:00:01".parse().unwrap(),
    }
}

async fn until(known: &mut watch::Receiver<NameTable>, is_met: impl Fn(&NameTable) -> bool) {
    let reached = known.wait_for(|known| is_met(known));
    timeout(SOON, reached).await.unwrap().unwrap();
}

/// Requests the address of `web.app` until the answer meets a condition.
async fn query_until(client: &UdpSocket, is_met: impl Fn(&Message) -> bool) -> Message {
    let asked = async {
        loop {
            let answer = query(client, "web.app.").await;
            if is_met(&answer) {
                return answer;
            }
        }
    };
    timeout(SOON, asked).await.unwrap()
}

async fn query(client: &UdpSocket, name: &str) -> Message {
    let mut message = Message::new(1, MessageType::Query, OpCode::Query);
    let name = DnsName::from_ascii(name).unwrap();
    message.add_query(Query::query(name, RecordType::A));
    let mut buffer = [0; 1500];
    client.send(&message.to_vec().unwrap()).await.unwrap();
    let len = timeout(SOON, client.recv(&mut buffer)).await.unwrap();
    Message::from_vec(&buffer[..len.unwrap()]).unwrap()
}
