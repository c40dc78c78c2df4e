//! Calls that fail: deadlines, closed ports, and servers that stop.

use super::*;

#[tokio::test]
async fn call_fails_at_its_deadline_without_a_response() {
    let cluster = Cluster::new(1);
    let server = Listening::start(cluster.tls(2), Never, Limits::default()).await;
    let dialer = cluster.dialer(5);
    let (to, addr) = (NodeId(2), server.addr);
    let deadline = Duration::from_secs(2);

    let answer = dialer
        .call(to, addr, Service::Raft, Bytes::new(), deadline)
        .await;

    assert!(
        matches!(answer, Err(StreamError::Late { .. })),
        "{answer:?}"
    );
    assert_eq!(dialer.idle(), 0);
}

#[tokio::test]
async fn handler_timeout_is_reported_to_the_caller() {
    let cluster = Cluster::new(1);
    let limits = Limits {
        answer_within: Duration::from_millis(20),
        ..Limits::default()
    };
    let server = Listening::start(cluster.tls(2), Never, limits).await;

    let answer = call(&cluster.dialer(5), 2, server.addr, Service::Raft, "").await;

    assert!(
        matches!(answer, Err(StreamError::Overdue { .. })),
        "{answer:?}"
    );
    until(|| refused(&server, CloseReason::SlowHandler) == 1).await;
}

#[tokio::test]
async fn closed_port_is_unreachable() {
    let cluster = Cluster::new(1);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    drop(listener);

    let answer = call(&cluster.dialer(5), 2, addr, Service::Raft, "").await;

    assert!(
        matches!(answer, Err(StreamError::Unreachable { .. })),
        "{answer:?}"
    );
}

#[tokio::test]
async fn missing_handshake_response_is_reported_as_not_sent() {
    let cluster = Cluster::new(1);
    let mute = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (to, addr) = (NodeId(2), mute.local_addr().unwrap());
    let soon = Duration::from_millis(50);
    let dialer = cluster.dialer(5);

    let answer = dialer
        .call(to, addr, Service::Raft, Bytes::new(), soon)
        .await;

    assert!(
        matches!(answer, Err(StreamError::NotSent { .. })),
        "{answer:?}"
    );
    assert_eq!(dialer.idle(), 0);
}

#[tokio::test]
async fn connection_closed_during_the_handshake_is_unreachable() {
    let cluster = Cluster::new(1);
    let misbehaving = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = misbehaving.local_addr().unwrap();
    let dialer = cluster.dialer(5);

    let (answer, accepted) = tokio::join!(call(&dialer, 2, addr, Service::Raft, ""), async {
        misbehaving.accept().await.map(drop)
    });

    accepted.unwrap();
    assert!(
        matches!(answer, Err(StreamError::Unreachable { .. })),
        "{answer:?}"
    );
}

/// The server may have executed the request, whatever the result of the retry.
#[tokio::test]
async fn call_is_lost_if_the_server_stops_while_it_runs() {
    let cluster = Cluster::new(1);
    let gate = Arc::new(Gate::default());
    let server = Listening::start(cluster.tls(2), Gated(gate.clone()), Limits::default()).await;
    let dialer = cluster.dialer(5);
    let addr = server.addr;
    gate.open.notify_one();
    call(&dialer, 2, addr, Service::Raft, "kept").await.unwrap();
    gate.called.notified().await;

    let (answer, ()) = tokio::join!(call(&dialer, 2, addr, Service::Raft, "cut"), async {
        gate.called.notified().await;
        drop(server);
    });

    assert!(
        matches!(answer, Err(StreamError::Lost { .. })),
        "{answer:?}"
    );
}

#[tokio::test]
async fn call_succeeds_after_a_restart_of_the_server() {
    let cluster = Cluster::new(1);
    let server = Listening::echo(cluster.tls(2), Limits::default()).await;
    let dialer = cluster.dialer(5);
    let addr = server.addr;
    call(&dialer, 2, addr, Service::Raft, "before")
        .await
        .unwrap();
    server.stop().await;
    let echo = FnHandler(|_, _, request| Ok(request));
    let _restarted = Listening::start_at(addr, cluster.tls(2), echo, Limits::default()).await;

    let answer = call(&dialer, 2, addr, Service::Raft, "after").await;

    assert_eq!(answer.unwrap(), "after");
}

#[tokio::test]
async fn running_call_is_completed_during_a_shutdown() {
    let cluster = Cluster::new(1);
    let gate = Arc::new(Gate::default());
    let server = Listening::start(cluster.tls(2), Gated(gate.clone()), Limits::default()).await;
    let dialer = cluster.dialer(5);
    let addr = server.addr;

    let (answer, ()) = tokio::join!(call(&dialer, 2, addr, Service::Raft, "last"), async {
        gate.called.notified().await;
        server.shutdown.cancel();
        gate.open.notify_one();
    });
    server.stop().await;

    assert_eq!(answer.unwrap(), "last");
}

#[tokio::test]
async fn handler_panic_closes_only_the_connection_of_its_caller() {
    let cluster = Cluster::new(1);
    let picky = FnHandler(|_, _, request: Bytes| {
        assert!(!request.is_empty(), "this panic is part of the test");
        Ok(request)
    });
    let server = Listening::start(cluster.tls(2), picky, Limits::default()).await;
    let dialer = cluster.dialer(5);

    let lost = call(&dialer, 2, server.addr, Service::Raft, "").await;
    let answer = call(&dialer, 2, server.addr, Service::Raft, "fine").await;

    assert!(matches!(lost, Err(StreamError::Lost { .. })), "{lost:?}");
    assert_eq!(answer.unwrap(), "fine");
    until(|| refused(&server, CloseReason::Panicked) == 1).await;
}
