//! DNS in sandboxes that are not Docker's, whatever name server they use, and the server on the host's address.

mod limits;
mod privileges;
mod surroundings;

use std::{
    fs::File,
    io::{Read, Write},
    net::{IpAddr, SocketAddr, TcpStream, UdpSocket},
    path::Path,
    time::Duration,
};

use anyhow::{Context, ensure};
use cluster_tests::cluster::{Cluster, Namespace, Observation, Underlay, inside, udp_in, until};
use hickory_proto::{
    op::{Message, MessageType, OpCode, Query, ResponseCode},
    rr::{Name as DnsName, RecordType},
};
use nix::sched::{CloneFlags, setns};
use tokio::task::JoinSet;
use weft::{
    api::http::types::{CreateEndpoint, JoinQuery, NameMethod},
    core::model::Name,
};

use super::{Member, WEFT, create, join};

/// Name servers that do not exist: one of the host's loopback interface, and public ones.
const MISSING: [&str; 3] = ["127.0.0.53", "198.51.100.53", "2001:db8::53"];
/// The response code of the test's own name server.
const OWN_CODE: ResponseCode = ResponseCode::NotAuth;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn sandbox_resolves_names_of_its_networks_without_a_setting() -> anyhow::Result<()> {
    let cluster = Cluster::start_on(WEFT, Underlay::create(2)?, 2).await?;
    create(&cluster, "app", &["10.7.0.0/24", "fd00:7::/64"]).await?;
    cluster.create_network(0, "shop").await?;
    let db = join(&cluster, 1, "app", "db").await?;
    let till = join(&cluster, 1, "shop", "till").await?;
    let client = join(&cluster, 0, "app", "client").await?;
    let _server = name_server(&db)?;
    until_found(&client.sandbox, "db", &db).await?;

    for (server, is_tcp) in MISSING.into_iter().flat_map(|it| [(it, false), (it, true)]) {
        let answer = ask(&client.sandbox, server, query("db")?, is_tcp).await?;
        ensure!(addresses(&answer) == [db.address], "{server}: {answer}");
    }
    // The server in the other container gets all other queries, also those that do not ask for recursion.
    let (server, mut iterative) = (db.address.to_string(), query("db")?);
    iterative.metadata.recursion_desired = false;
    for other in [query("till")?, query("www.example")?, iterative] {
        let answer = ask(&client.sandbox, &server, other, false).await?;
        ensure!(answer.metadata.response_code == OWN_CODE, "{answer}");
    }
    let hidden = ask(
        &client.sandbox,
        &server,
        query("till.shop.weft.internal")?,
        false,
    )
    .await?;
    ensure!(
        hidden.metadata.response_code == ResponseCode::NXDomain,
        "{hidden}"
    );

    enter(
        &cluster,
        "shop",
        "client",
        &client.sandbox.path().display().to_string(),
    )
    .await?;
    until_found(&client.sandbox, "till", &till).await?;
    cluster[0].client().endpoint_leave("shop", "client").await?;
    let answer = ask(&client.sandbox, &server, query("till")?, false).await?;
    ensure!(answer.metadata.response_code == OWN_CODE, "{answer}");

    sandbox_without_a_default_route_resolves_names(&cluster, &db).await?;
    host_keeps_its_resolvers(&cluster).await?;
    let names = cluster[0]
        .client()
        .status()
        .await?
        .names
        .context("no names")?;
    ensure!(
        (names.method, names.inside) == (NameMethod::Inside, 1),
        "{names:?}"
    );
    cluster[0].client().endpoint_leave("app", "client").await?;
    until("the rules are gone", async || {
        let tables = inside(&client.sandbox.path(), &["nft", "list", "tables"])?;
        Ok(Observation::when(tables.is_empty(), || tables))
    })
    .await?;
    cluster.end().await
}

/// As a container of Podman that is only in a network of Weft.
async fn sandbox_without_a_default_route_resolves_names(
    cluster: &Cluster,
    db: &Member,
) -> anyhow::Result<()> {
    let sandbox = Namespace::create()?;
    sandbox.ip(&["link", "set", "lo", "down"])?;
    enter(
        cluster,
        "app",
        "alone",
        &sandbox.path().display().to_string(),
    )
    .await?;

    for is_tcp in [false, true] {
        let answer = ask(&sandbox, MISSING[1], query("db")?, is_tcp).await?;
        ensure!(addresses(&answer) == [db.address], "{answer}");
        // A client tries the search domain first, and must go on.
        let searched = ask(&sandbox, MISSING[1], query("db.corp.example")?, is_tcp).await?;
        ensure!(
            searched.metadata.response_code == ResponseCode::NXDomain,
            "{searched}"
        );
    }
    Ok(cluster[0].client().endpoint_remove("app", "alone").await?)
}

async fn host_keeps_its_resolvers(cluster: &Cluster) -> anyhow::Result<()> {
    let host = cluster.underlay()?.host(0).path();

    enter(cluster, "shop", "host", &host.display().to_string()).await?;

    let tables = inside(&host, &["nft", "list", "tables"])?;
    ensure!(!tables.contains("weft-dns"), "{tables}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and ip"]
async fn server_on_the_host_gives_names_to_its_host_and_allowed_senders_only() -> anyhow::Result<()>
{
    // The addresses of these hosts are not private.
    let mut cluster = Cluster::empty_on(WEFT, Underlay::create(3)?)?;
    let first = cluster.add()?;
    let server = cluster.underlay()?.address(0).to_string();
    cluster[first].set("WEFT_DNS", &server);
    cluster.init_at(first).await?;
    cluster.join().await?;
    cluster.create_network(0, "app").await?;
    let db = join(&cluster, 0, "app", "db").await?;
    let until_answered = async |cluster: &Cluster, host| {
        until("the host gets an answer", async || {
            let answer = ask(
                cluster.underlay()?.host(host),
                &server,
                query("db.app")?,
                false,
            );
            let answer = answer.await?;
            Ok(Observation::when(
                addresses(&answer) == [db.address],
                || answer.to_string(),
            ))
        })
        .await
    };

    until_answered(&cluster, 0).await?;
    // A member is served, but its query could be that of a container.
    let member = cluster.underlay()?.host(1);
    until("the member is not refused", async || {
        let answer = ask(member, &server, query("db.app")?, false).await?;
        let is_served = answer.metadata.response_code != ResponseCode::Refused;
        Ok(Observation::when(
            is_served && answer.answers.is_empty(),
            || answer.to_string(),
        ))
    })
    .await?;
    for (name, is_tcp) in [("db.app", false), ("db.app", true), ("www.example", false)] {
        let answer = ask(cluster.underlay()?.host(2), &server, query(name)?, is_tcp).await?;
        ensure!(
            answer.metadata.response_code == ResponseCode::Refused,
            "{answer}"
        );
    }
    let stranger = cluster.underlay()?.address(2).to_string();
    cluster[first].set("WEFT_DNS_ALLOW", &stranger);
    cluster[first].restart_with(WEFT.as_ref()).await?;
    until_answered(&cluster, 2).await?;
    cluster.end().await
}

/// Adds an endpoint of the first node to a sandbox, without a default route.
async fn enter(cluster: &Cluster, network: &str, name: &str, path: &str) -> anyhow::Result<()> {
    let client = cluster[0].client();
    let requested = CreateEndpoint::new(Name::new(name)?);
    client.endpoint_create(network, &requested).await?;
    let place = JoinQuery {
        netns: Some(path.to_owned()),
        no_default_route: true,
        ..JoinQuery::default()
    };
    client.endpoint_enter(network, name, &place).await?;
    Ok(())
}

/// Waits until a name has the address of an endpoint.
pub(super) async fn until_found(
    sandbox: &Namespace,
    name: &str,
    member: &Member,
) -> anyhow::Result<()> {
    until(&format!("{name} resolves"), async || {
        let found = resolve(sandbox, name).await?;
        Ok(Observation::when(found == [member.address], || {
            format!("{found:?}")
        }))
    })
    .await
}

/// Returns the IPv4 addresses of a name in a sandbox.
pub(super) async fn resolve(sandbox: &Namespace, name: &str) -> anyhow::Result<Vec<IpAddr>> {
    resolve_in(&sandbox.path(), name, false).await
}

pub(super) async fn resolve_in(
    sandbox: &Path,
    name: &str,
    is_tcp: bool,
) -> anyhow::Result<Vec<IpAddr>> {
    Ok(addresses(
        &ask_in(sandbox, MISSING[0], query(name)?, is_tcp).await?,
    ))
}

/// Starts a name server on port 53 of an endpoint, which answers every query with [`OWN_CODE`].
fn name_server(member: &Member) -> anyhow::Result<JoinSet<()>> {
    name_server_at(&member.sandbox, "0.0.0.0:53")
}

fn name_server_at(namespace: &Namespace, address: &str) -> anyhow::Result<JoinSet<()>> {
    let socket = udp_in(namespace.path(), address.parse()?)?;
    let mut task = JoinSet::new();
    task.spawn(async move {
        let mut message = [0; 512];
        while let Ok((length, from)) = socket.recv_from(&mut message).await {
            message[2] |= 0x80;
            message[3] = OWN_CODE.low();
            // The client reports a missing answer.
            let _ = socket.send_to(&message[..length], from).await;
        }
    });
    Ok(task)
}

fn query(name: &str) -> anyhow::Result<Message> {
    let mut message = Message::new(rand::random(), MessageType::Query, OpCode::Query);
    message.metadata.recursion_desired = true;
    let name = DnsName::from_ascii(format!("{name}."))?;
    message.add_query(Query::query(name, RecordType::A));
    Ok(message)
}

async fn ask(
    from: &Namespace,
    server: &str,
    query: Message,
    is_tcp: bool,
) -> anyhow::Result<Message> {
    ask_in(&from.path(), server, query, is_tcp).await
}

/// Sends one query from a connected socket, which accepts only an answer from the address and port of the server.
async fn ask_in(
    from: &Path,
    server: &str,
    query: Message,
    is_tcp: bool,
) -> anyhow::Result<Message> {
    let (namespace, server) = (File::open(from)?, SocketAddr::new(server.parse()?, 53));
    let limit = Duration::from_secs(10);
    let exchange = move || {
        setns(namespace, CloneFlags::CLONE_NEWNET)?;
        let (query, mut answer) = (query.to_vec()?, [0; 1500]);
        if !is_tcp {
            let socket = UdpSocket::bind(if server.is_ipv4() {
                "0.0.0.0:0"
            } else {
                "[::]:0"
            })?;
            socket.set_read_timeout(Some(limit))?;
            socket.connect(server)?;
            socket.send(&query)?;
            let length = socket.recv(&mut answer)?;
            return anyhow::Ok(Message::from_vec(&answer[..length])?);
        }
        let mut stream = TcpStream::connect_timeout(&server, limit)?;
        stream.set_read_timeout(Some(limit))?;
        stream.write_all(&[&u16::try_from(query.len())?.to_be_bytes()[..], &query].concat())?;
        stream.read_exact(&mut answer[..2])?;
        let length = usize::from(u16::from_be_bytes([answer[0], answer[1]]));
        stream.read_exact(&mut answer[..length])?;
        Ok(Message::from_vec(&answer[..length])?)
    };
    // A thread of its own, because it stays in the namespace.
    let answered = tokio::task::spawn_blocking(|| std::thread::spawn(exchange).join().ok());
    answered.await?.context("a thread panicked")?
}

fn addresses(answer: &Message) -> Vec<IpAddr> {
    let records = answer.answers.iter();
    records.filter_map(|record| record.data.ip_addr()).collect()
}
