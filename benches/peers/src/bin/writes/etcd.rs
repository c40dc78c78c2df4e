//! Servers of etcd on loopback, with their default settings. The clients use gRPC, and write to the leader: both are its fastest way.

use std::{net::TcpListener, path::Path, process::Stdio};

use anyhow::Context;
use futures_util::{Stream, StreamExt, stream};
use prost::Message;
use tempfile::TempDir;
use tokio::process::{Child, Command};
use tonic::{Request, client::Grpc, codec::ProstCodec, transport::Channel};

use crate::{NODES, Store, until_up, value};

pub(crate) struct EtcdCluster {
    /// The leader is the first one.
    urls: Vec<String>,
    _servers: Vec<Child>,
    _directory: TempDir,
}

// The messages have only the fields that this benchmark uses.

/// A key with its value, or the two ends of a range of keys.
#[derive(Message)]
struct Pair(
    #[prost(string, tag = "1")] String,
    #[prost(string, tag = "2")] String,
);

#[derive(Message)]
struct WatchRequest {
    #[prost(message, optional, tag = "1")]
    create: Option<Pair>,
}

#[derive(Message)]
struct WatchResponse {
    #[prost(bytes, repeated, tag = "11")]
    events: Vec<Vec<u8>>,
}

#[derive(Message)]
struct StatusResponse {
    #[prost(message, required, tag = "1")]
    header: ResponseHeader,
    #[prost(uint64, tag = "4")]
    leader: u64,
}

#[derive(Message)]
struct ResponseHeader {
    #[prost(uint64, tag = "2")]
    member: u64,
}

impl EtcdCluster {
    pub(crate) async fn start(program: &Path) -> anyhow::Result<Self> {
        let directory = tempfile::tempdir()?;
        let mut urls = free_urls(2 * NODES)?;
        let peers = urls.split_off(NODES);
        let members = Vec::from_iter(
            peers
                .iter()
                .enumerate()
                .map(|(number, url)| format!("n{number}={url}")),
        )
        .join(",");
        let mut servers = Vec::new();
        for (number, (url, peer)) in urls.iter().zip(&peers).enumerate() {
            let mut command = Command::new(program);
            command.current_dir(&directory).args([
                "--name",
                &format!("n{number}"),
                "--initial-cluster",
                &members,
            ]);
            command.args(["--listen-client-urls", url, "--advertise-client-urls", url]);
            command.args([
                "--listen-peer-urls",
                peer,
                "--initial-advertise-peer-urls",
                peer,
            ]);
            servers.push(
                command
                    .stdout(Stdio::null())
                    .stderr(Stdio::null())
                    .kill_on_drop(true)
                    .spawn()?,
            );
        }
        let leader = until_up(async || {
            let mut leader = None;
            for (number, url) in urls.iter().enumerate() {
                let status: StatusResponse = call(
                    &mut connect(url).await?,
                    "/etcdserverpb.Maintenance/Status",
                    (),
                )
                .await?;
                leader = leader.or((status.leader == status.header.member).then_some(number));
            }
            leader.context("etcd has no leader")
        })
        .await?;
        urls.swap(0, leader);
        Ok(Self {
            urls,
            _servers: servers,
            _directory: directory,
        })
    }
}

impl Store for EtcdCluster {
    async fn write(&self, keys: impl Iterator<Item = String>) -> anyhow::Result<()> {
        let mut client = connect(&self.urls[0]).await?;
        for key in keys {
            call::<()>(&mut client, "/etcdserverpb.KV/Put", Pair(key, value())).await?;
        }
        Ok(())
    }

    async fn watch(&self) -> anyhow::Result<impl Stream<Item = anyhow::Result<u64>>> {
        let mut client = connect(&self.urls[1]).await?;
        client.ready().await?;
        let create = Some(Pair("0".to_owned(), "g".to_owned()));
        let requests =
            Request::new(stream::iter([WatchRequest { create }]).chain(stream::pending()));
        let codec = ProstCodec::<_, WatchResponse>::default();
        let mut responses = client
            .streaming(requests, "/etcdserverpb.Watch/Watch".parse()?, codec)
            .await?
            .into_inner();
        responses
            .message()
            .await?
            .context("the watch was not created")?;
        Ok(responses.map(|response| Ok(response?.events.len() as u64)))
    }
}

fn free_urls(count: usize) -> anyhow::Result<Vec<String>> {
    let listeners = Vec::from_iter((0..count).map(|_| TcpListener::bind("127.0.0.1:0")));
    listeners
        .into_iter()
        .map(|listener| Ok(format!("http://{}", listener?.local_addr()?)))
        .collect()
}

async fn connect(url: &str) -> anyhow::Result<Grpc<Channel>> {
    Ok(Grpc::new(
        Channel::from_shared(url.to_owned())?.connect().await?,
    ))
}

async fn call<R: Message + Default + 'static>(
    client: &mut Grpc<Channel>,
    method: &str,
    request: impl Message + 'static,
) -> anyhow::Result<R> {
    client.ready().await?;
    Ok(client
        .unary(
            Request::new(request),
            method.parse()?,
            ProstCodec::default(),
        )
        .await?
        .into_inner())
}
