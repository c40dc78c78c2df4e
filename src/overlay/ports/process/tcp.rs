//! Accepts TCP connections, and connects each to a backend that takes it.

use std::{io, net::SocketAddr, rc::Rc, time::Duration};

use socket2::{SockRef, Type};
use tokio::{
    io::Interest,
    net::{TcpListener, TcpStream},
    task::yield_now,
    time::{sleep, timeout},
};

use super::{ERROR_PAUSE, PortRoute, SharedState, sources::canonical};
use crate::{PortLimit, PortSocket};

/// How long each backend may take to accept a connection, in each round. The next round follows only if one has not answered.
const ROUNDS: [Duration; 4] = [
    Duration::from_millis(500),
    Duration::from_millis(1_500),
    Duration::from_secs(4),
    Duration::from_secs(8),
];
/// Maximum number of backends in a round, and of those among them that do not answer. Then the connection of the client is reset.
const BACKENDS_MAX: usize = 64;
const SILENT_MAX: usize = 8;

/// Lets a socket listen, and returns the task that accepts its connections.
pub(super) fn listen(
    socket: &PortSocket,
    route: PortRoute,
    shared: Rc<SharedState>,
) -> io::Result<impl Future<Output = ()> + use<>> {
    socket.listen()?;
    let listener = TcpListener::from_std(socket.duplicate()?.into())?;
    Ok(async move {
        loop {
            let accepted = listener.accept().await;
            match accepted.map(|(stream, client)| (stream, canonical(client))) {
                Ok((stream, client)) if shared.capacity.admit(client.ip()) => {
                    if shared.flows.evict(shared.capacity.flows_max()) {
                        yield_now().await;
                    }
                    let mut connections = shared.connections.borrow_mut();
                    while connections.try_join_next().is_some() {}
                    connections.spawn_local(serve(stream, client, route.clone(), shared.clone()));
                }
                Ok((stream, _)) => {
                    PortLimit::Connections.count();
                    reset(&stream);
                }
                Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => {}
                Err(_) => sleep(ERROR_PAUSE).await,
            }
        }
    })
}

async fn serve(stream: TcpStream, client: SocketAddr, route: PortRoute, shared: Rc<SharedState>) {
    // Boxed, so that an idle connection does not keep the memory of this step.
    if let Some(backend) = Box::pin(connect(client, &route, &shared)).await {
        // Without a peer, the relay ends by itself.
        let lost = backend
            .peer_addr()
            .map(|peer| shared.resets.subscribe(peer.ip()))
            .unwrap_or_default();
        let has_failed = tokio::select! {
            biased;
            relayed = shared.relay.run(&stream, &backend) => relayed.is_err(),
            () = lost.notified() => true,
        };
        if has_failed {
            reset(&stream);
            reset(&backend);
        }
    } else {
        PortLimit::NoBackend.count();
        reset(&stream);
    }
    shared.capacity.release(client.ip());
}

/// Returns `None` if no backend accepts the connection.
async fn connect(client: SocketAddr, route: &PortRoute, shared: &SharedState) -> Option<TcpStream> {
    let turn = route.backends.turn.get();
    route.backends.turn.set(turn.wrapping_add(1));
    for limit in ROUNDS {
        let choice = route.backends.choice();
        let mut silent = 0;
        for backend in choice.for_connection(client.ip(), turn).take(BACKENDS_MAX) {
            let port = choice
                .own_target(backend, route.published)
                .unwrap_or(route.port);
            let socket = shared
                .sources
                .borrow()
                .connect(Type::STREAM, client, backend, port);
            match timeout(limit, async {
                until_connected(TcpStream::from_std(socket?.into())?).await
            })
            .await
            {
                Ok(Ok(stream)) => return Some(stream),
                Ok(Err(_refused)) => {}
                Err(_elapsed) if silent + 1 == SILENT_MAX => break,
                Err(_elapsed) => silent += 1,
            }
        }
        if silent == 0 && Rc::ptr_eq(&choice, &route.backends.choice()) {
            break;
        }
    }
    None
}

async fn until_connected(stream: TcpStream) -> io::Result<TcpStream> {
    // Without an error, the socket is connected. Otherwise no data was sent, so another backend can get the connection.
    if stream.ready(Interest::WRITABLE).await?.is_write_closed()
        && let Some(error) = stream.take_error()?
    {
        return Err(error);
    }
    Ok(stream)
}

/// Lets the peer get a reset when the socket is closed.
fn reset(stream: &TcpStream) {
    // It fails only for a socket that is no longer connected.
    let _ = SockRef::from(stream).set_linger(Some(Duration::ZERO));
}
