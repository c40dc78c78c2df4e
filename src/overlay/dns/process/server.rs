//! The server in one sandbox. It answers for the endpoints of the sandbox's networks, and passes every other message unchanged to
//! the server that the client has addressed.
//!
//! **Invariant:** all sandboxes share one thread, so each loop that a sandbox can keep busy waits for the [turn](crate::limits::Turns) of the sandbox.

use std::{io, sync::Arc, time::Duration};

use futures_util::StreamExt;
use tokio::{
    io::AsyncWriteExt,
    net::{TcpStream, tcp::OwnedWriteHalf},
    sync::OnceCell,
    task::JoinSet,
    time::{sleep, timeout},
};
use tokio_util::{
    codec::{FramedRead, LengthDelimitedCodec},
    sync::CancellationToken,
    task::TaskTracker,
};
use weft_dataplane::{DnsProxy, DnsServers, InheritedProxy, OpenSandbox, QueryFlow};

use super::{
    admission::Admission,
    protocol::SandboxedPlace,
    sandbox_names::{AddressedServer, Membership, SandboxNames},
};
use crate::{Transport, answer::failed, limits::QUERY_MAX, server::ERROR_PAUSE};

/// Maximum time for the answer of a server, and for the next message on a connection. The engine asks three resolvers, 4 s each.
const ANSWER_MAX: Duration = Duration::from_secs(15);

/// The server of a namespace. It runs from its first endpoint until it is dropped.
pub(super) struct SandboxServer {
    names: Arc<SandboxNames>,
    running: OnceCell<(Arc<DnsProxy>, JoinSet<()>)>,
    tasks: ServerTasks,
}

/// The tasks of all servers.
#[derive(Clone, Default)]
pub(super) struct ServerTasks {
    tracker: TaskTracker,
    is_replaced: CancellationToken,
}

impl ServerTasks {
    /// Stops receiving, and waits for the answers to the queries that have been received.
    pub(super) async fn finish(&self) {
        self.is_replaced.cancel();
        self.tracker.close();
        // A client could keep its connection forever.
        let _late = timeout(ANSWER_MAX, self.tracker.wait()).await;
    }
}

impl SandboxServer {
    pub(super) fn new(names: SandboxNames, tasks: ServerTasks) -> Self {
        Self {
            names: Arc::new(names),
            running: OnceCell::new(),
            tasks,
        }
    }

    /// Returns `None` until the server runs.
    pub(super) fn proxy(&self) -> Option<Arc<DnsProxy>> {
        self.running.get().map(|(proxy, _)| proxy.clone())
    }

    /// Adds an endpoint, and starts the server unless it runs. `inherited` is the proxy of the previous process.
    pub(super) async fn add(
        &self,
        place: &Arc<SandboxedPlace>,
        sandbox: OpenSandbox,
        inherited: Option<InheritedProxy>,
    ) -> io::Result<Membership> {
        let membership = self.names.add(place);
        let start = async || -> io::Result<_> {
            let proxy = Arc::new(match inherited {
                Some(inherited) => DnsProxy::resume(sandbox, place.servers, inherited).await?,
                None => DnsProxy::open(sandbox, place.servers).await?,
            });
            let until = self.tasks.is_replaced.clone();
            let served = serve(proxy.clone(), self.names.clone(), place.servers, until);
            let mut task = JoinSet::new();
            task.spawn(self.tasks.tracker.track_future(served));
            Ok((proxy, task))
        };
        self.running.get_or_try_init(start).await?;
        Ok(membership)
    }
}

async fn serve(
    proxy: Arc<DnsProxy>,
    names: Arc<SandboxNames>,
    kind: DnsServers,
    until: CancellationToken,
) {
    tokio::join!(
        serve_datagrams(&proxy, &names, kind, &until),
        serve_connections(&proxy, &names, kind, &until)
    );
}

async fn serve_datagrams(
    proxy: &Arc<DnsProxy>,
    names: &Arc<SandboxNames>,
    kind: DnsServers,
    until: &CancellationToken,
) {
    let mut forwarded = JoinSet::new();
    loop {
        let received = tokio::select! {
            biased;
            () = until.cancelled() => break,
            Some(_ended) = forwarded.join_next() => continue,
            received = proxy.receive::<QUERY_MAX>() => received,
        };
        let Ok((query, flow)) = received else {
            sleep(ERROR_PAUSE).await;
            continue;
        };
        let server = AddressedServer {
            address: flow.server(),
            kind,
        };
        if let Some(answer) = names.answer(&query, Transport::Udp, server).await {
            send(proxy, &answer, flow).await;
        } else if let Some(admission) = names.slots.admit_query(server.address.ip()) {
            forwarded.spawn(forward(
                proxy.clone(),
                query,
                flow,
                server,
                names.clone(),
                admission,
            ));
        } else if let Some(answer) = failed(&query) {
            send(proxy, &answer, flow).await;
        }
        names.turns.wait().await;
    }
    forwarded.join_all().await;
}

async fn serve_connections(
    proxy: &DnsProxy,
    names: &Arc<SandboxNames>,
    kind: DnsServers,
    until: &CancellationToken,
) {
    let mut connections = JoinSet::new();
    loop {
        let accepted = tokio::select! {
            biased;
            () = until.cancelled() => break,
            Some(_ended) = connections.join_next() => continue,
            accepted = proxy.accept() => accepted,
        };
        let Ok((stream, address)) = accepted else {
            sleep(ERROR_PAUSE).await;
            continue;
        };
        let admission = names.slots.admit_connection(address.ip()).await;
        names.turns.wait().await;
        let names = names.clone();
        connections.spawn(async move {
            let relayed = relay(
                stream,
                AddressedServer { address, kind },
                &names,
                &admission,
            );
            admission.run(relayed).await
        });
    }
    connections.join_all().await;
}

async fn send(proxy: &DnsProxy, answer: &[u8], flow: QueryFlow) {
    // The firewall of the sandbox may drop it, as it would drop the answer of the server.
    let _ = proxy.send(answer, flow).await;
}

/// Passes a datagram on, and its answer back. If there is none, the client repeats its query.
async fn forward(
    proxy: Arc<DnsProxy>,
    query: Vec<u8>,
    flow: QueryFlow,
    server: AddressedServer,
    names: Arc<SandboxNames>,
    admission: Admission,
) {
    let failure = match admission
        .run(timeout(ANSWER_MAX, names.exchange(&query, server)))
        .await
    {
        Some(Ok(Ok((answer, _closed_afterwards)))) => {
            let answer = names.after_answer(&query, answer, Transport::Udp, server);
            return send(&proxy, &answer, flow).await;
        }
        Some(Ok(Err(error))) => names.after_error(&query, &error),
        Some(Err(_elapsed)) => None,
        // The client can try its next server at once.
        None => failed(&query),
    };
    if let Some(answer) = failure {
        send(&proxy, &answer, flow).await;
    }
}

/// Serves a connection. The first query for another name opens one to the server, which may send any number of messages.
async fn relay(
    client: TcpStream,
    server: AddressedServer,
    names: &SandboxNames,
    admission: &Admission,
) -> io::Result<()> {
    let (mut queries, mut client) = split(client);
    let mut last_query = loop {
        let Some(query) = timeout(ANSWER_MAX, queries.next()).await?.transpose()? else {
            return Ok(());
        };
        admission.renew();
        names.turns.wait().await;
        match names.answer(&query, Transport::Tcp, server).await {
            Some(answer) => write(&mut client, &answer).await?,
            None => break query,
        }
    };
    let connected = async { timeout(ANSWER_MAX, names.connect_tcp(server)).await? };
    let (mut answers, mut upstream) = match connected.await {
        Ok(upstream) => split(upstream),
        Err(error) => {
            let answer = names.after_error(&last_query, &error).ok_or(error)?;
            return write(&mut client, &answer).await;
        }
    };
    write(&mut upstream, &last_query).await?;
    let mut has_queries = true;
    loop {
        tokio::select! {
            query = queries.next(), if has_queries => match query.transpose()? {
                Some(query) => match names.answer(&query, Transport::Tcp, server).await {
                    Some(answer) => write(&mut client, &answer).await?,
                    None => {
                        write(&mut upstream, &query).await?;
                        last_query = query;
                    }
                },
                None => {
                    has_queries = false;
                    upstream.shutdown().await?;
                }
            },
            answer = answers.next() => {
                let Some(answer) = answer.transpose()? else {
                    return Ok(());
                };
                let answer = if answer.get(..2) == last_query.get(..2) {
                    names.after_answer(&last_query, answer.into(), Transport::Tcp, server)
                } else {
                    answer.into()
                };
                write(&mut client, &answer).await?;
            }
            () = sleep(ANSWER_MAX) => return Ok(()),
        }
        admission.renew();
        names.turns.wait().await;
    }
}

/// The messages that arrive on a connection.
type Messages = FramedRead<tokio::net::tcp::OwnedReadHalf, LengthDelimitedCodec>;

fn split(stream: TcpStream) -> (Messages, OwnedWriteHalf) {
    // Without it, the second of two answers would only be later.
    let _ = stream.set_nodelay(true);
    let (read, write) = stream.into_split();
    let mut codec = LengthDelimitedCodec::builder();
    (codec.length_field_type::<u16>().new_read(read), write)
}

async fn write(stream: &mut OwnedWriteHalf, message: &[u8]) -> io::Result<()> {
    let prefix = u16::try_from(message.len()).map_err(io::Error::other)?;
    let framed = [&prefix.to_be_bytes()[..], message].concat();
    timeout(ANSWER_MAX, stream.write_all(&framed)).await?
}
