//! Faulty, slow and hostile callers. Each is disconnected with a counted reason, and the node continues to serve
//! others.

use std::time::Duration;

use bytes::Bytes;
use rand::{Rng, SeedableRng, rngs::StdRng};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};
use tokio_rustls::client::TlsStream;

use super::{
    ANONYMOUS_BODY_MAX, BODY_MAX, CloseReason, Dialer, Limits, Service,
    frame::{FrameStatus, HEADER},
    pinned,
    testing::{Cluster, FnHandler, Listening, TIME_LIMIT, raw, until},
};
use crate::core::wire::versions::{NEWEST, OLDEST};

#[tokio::test]
async fn frame_with_excessive_length_is_rejected_after_its_header() {
    let (cluster, server) = served(Limits::default()).await;
    let mut stream = raw(&cluster.tls(5), &server).await;

    stream
        .write_all(&header(Service::Sync as u8, BODY_MAX + 1))
        .await
        .unwrap();
    let answer = read_to_end(&mut stream).await;

    assert_eq!(
        answer,
        [&header(FrameStatus::TooLarge as u8, 1)[..], &[NEWEST]].concat()
    );
    ends_with(&cluster, &server, CloseReason::TooLarge).await;
}

#[tokio::test]
async fn callers_without_certificate_have_a_smaller_size_limit() {
    let (cluster, server) = served(Limits::default()).await;
    let mut stream = anonymous(&cluster, &server).await;

    let too_long = header_in(OLDEST, Service::Join as u8, ANONYMOUS_BODY_MAX + 1);
    stream.write_all(&too_long).await.unwrap();
    read_to_end(&mut stream).await;

    ends_with(&cluster, &server, CloseReason::TooLarge).await;
}

#[tokio::test]
async fn truncated_frame_is_rejected() {
    let (cluster, server) = served(Limits::default()).await;
    for sent in [
        &header(Service::Sync as u8, 100)[..3],
        &header(Service::Sync as u8, 100),
    ] {
        let mut stream = raw(&cluster.tls(5), &server).await;
        stream.write_all(sent).await.unwrap();
        stream.shutdown().await.unwrap();
        read_to_end(&mut stream).await;
    }

    until(|| refused(&server, CloseReason::Truncated) == 2).await;
    ends_with(&cluster, &server, CloseReason::Truncated).await;
}

#[tokio::test]
async fn malformed_request_gets_the_supported_version() {
    let (cluster, server) = served(Limits::default()).await;
    let mut stream = raw(&cluster.tls(5), &server).await;

    stream.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
    let answer = read_to_end(&mut stream).await;

    assert_eq!(
        answer,
        [&header(FrameStatus::Version as u8, 1)[..], &[NEWEST]].concat()
    );
    ends_with(&cluster, &server, CloseReason::Version).await;
}

#[tokio::test]
async fn unknown_service_is_rejected_and_the_connection_stays_open() {
    let (cluster, server) = served(Limits::default()).await;
    let mut stream = raw(&cluster.tls(5), &server).await;

    stream.write_all(&header(200, 0)).await.unwrap();
    let mut refusal = [0; HEADER];
    stream.read_exact(&mut refusal).await.unwrap();
    stream
        .write_all(&header(Service::Sync as u8, 0))
        .await
        .unwrap();
    let mut answer = [0; HEADER];
    stream.read_exact(&mut answer).await.unwrap();

    assert_eq!(refusal, header(FrameStatus::UnknownService as u8, 0));
    assert_eq!(answer, header(FrameStatus::Done as u8, 0));
    ends_with(&cluster, &server, CloseReason::UnknownService).await;
}

#[tokio::test]
async fn random_bytes_instead_of_tls_are_rejected() {
    let (cluster, server) = served(Limits::default()).await;
    let mut rng = StdRng::seed_from_u64(9);
    for round in 0..200 {
        let mut garbage = vec![0; 1 + round * 7];
        rng.fill_bytes(&mut garbage);
        if round % 2 == 0 {
            // A valid start of a handshake record, so that the TLS library reads further.
            garbage.splice(..garbage.len().min(3), [0x16, 3, 1]);
        }
        let mut stream = TcpStream::connect(server.addr).await.unwrap();
        // The node may close the connection before it has read everything.
        let _hung_up = stream.write_all(&garbage).await;
        let _hung_up = stream.shutdown().await;
        read_to_end(&mut stream).await;
    }

    until(|| refused(&server, CloseReason::Handshake) == 200).await;
    ends_with(&cluster, &server, CloseReason::Handshake).await;
}

#[tokio::test]
async fn connection_without_handshake_times_out() {
    let limits = Limits {
        handshake_within: Duration::from_millis(500),
        ..Limits::default()
    };
    let (cluster, server) = served(limits).await;
    let mut silent = TcpStream::connect(server.addr).await.unwrap();

    read_to_end(&mut silent).await;

    ends_with(&cluster, &server, CloseReason::SlowHandshake).await;
}

#[tokio::test]
async fn slow_request_times_out() {
    let limits = Limits {
        frame_within: Duration::from_millis(200),
        ..Limits::default()
    };
    let (cluster, server) = served(limits).await;
    let mut stream = raw(&cluster.tls(5), &server).await;

    let drip = async {
        stream
            .write_all(&header(Service::Sync as u8, 1 << 20))
            .await?;
        loop {
            stream.write_all(&[0]).await?;
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    let cut: std::io::Result<()> = tokio::time::timeout(TIME_LIMIT, drip).await.unwrap();

    assert!(cut.is_err());
    ends_with(&cluster, &server, CloseReason::SlowFrame).await;
}

#[tokio::test]
async fn caller_without_certificate_and_request_times_out() {
    let limits = Limits {
        anonymous_within: Duration::from_millis(30),
        ..Limits::default()
    };
    let (cluster, server) = served(limits).await;
    let mut stream = anonymous(&cluster, &server).await;

    read_to_end(&mut stream).await;

    ends_with(&cluster, &server, CloseReason::SlowFrame).await;
}

#[tokio::test]
async fn caller_that_does_not_read_the_response_times_out() {
    let limits = Limits {
        frame_within: Duration::from_millis(200),
        ..Limits::default()
    };
    let cluster = Cluster::new(1);
    let long = FnHandler(|_, _, request: Bytes| match request.len() {
        0 => Ok(vec![0; BODY_MAX].into()),
        _ => Ok(request),
    });
    let server = Listening::start(cluster.tls(2), long, limits).await;
    let mut stream = raw(&cluster.tls(5), &server).await;

    stream
        .write_all(&header(Service::Sync as u8, 0))
        .await
        .unwrap();
    stream.flush().await.unwrap();

    ends_with(&cluster, &server, CloseReason::SlowFrame).await;
}

#[tokio::test]
async fn idle_member_connection_is_closed_without_a_counted_reason() {
    let limits = Limits {
        silent_for: Duration::from_millis(30),
        ..Limits::default()
    };
    let (cluster, server) = served(limits).await;
    let mut stream = raw(&cluster.tls(5), &server).await;

    read_to_end(&mut stream).await;

    until(|| server.tls.stats().open == 0).await;
    assert!(server.tls.stats().refused.is_empty());
}

#[tokio::test]
async fn connections_above_the_limit_are_closed_until_others_end() {
    let limits = Limits {
        connections: 2,
        ..Limits::default()
    };
    let (cluster, server) = served(limits).await;
    let first = raw(&cluster.tls(5), &server).await;
    let second = raw(&cluster.tls(6), &server).await;

    let mut third = TcpStream::connect(server.addr).await.unwrap();
    read_to_end(&mut third).await;
    until(|| refused(&server, CloseReason::TooManyConnections) == 1).await;
    drop((first, second));
    until(|| server.tls.stats().open == 0).await;

    ends_with(&cluster, &server, CloseReason::TooManyConnections).await;
}

#[tokio::test]
async fn more_members_than_connections_are_served_and_a_busy_one_keeps_its_own() {
    let limits = Limits {
        connections: 16,
        ..Limits::default()
    };
    let (cluster, server) = served(limits).await;
    let busy = cluster.dialer(5);
    let members = Vec::from_iter((10..50).map(|node| cluster.dialer(node)));

    for member in members.iter().chain(&members) {
        assert!(is_served(member, &server).await);
        assert!(is_served(&busy, &server).await);
    }

    assert!(server.tls.stats().refused.is_empty());
    assert_eq!(busy.tls().stats().dialed, 1);
}

#[tokio::test]
async fn callers_without_certificate_do_not_use_up_the_connections_of_members() {
    let limits = Limits {
        anonymous_clients: 1,
        ..Limits::default()
    };
    let (cluster, server) = served(limits).await;
    let members = [cluster.dialer(5), cluster.dialer(6)];
    for member in &members {
        assert!(is_served(member, &server).await);
    }

    let anonymous = anonymous(&cluster, &server).await;
    let mut further = TcpStream::connect(server.addr).await.unwrap();
    read_to_end(&mut further).await;
    for member in &members {
        assert!(is_served(member, &server).await);
    }
    drop(anonymous);
    until(|| server.tls.stats().open == 2).await;

    ends_with(&cluster, &server, CloseReason::TooManyAnonymous).await;
}

async fn served(limits: Limits) -> (Cluster, Listening) {
    let cluster = Cluster::new(1);
    let server = Listening::echo(cluster.tls(2), limits).await;
    (cluster, server)
}

/// Connects without a client certificate.
async fn anonymous(cluster: &Cluster, server: &Listening) -> TlsStream<TcpStream> {
    let stream = TcpStream::connect(server.addr).await.unwrap();
    let name = "any.node.weft".try_into().unwrap();
    let connector = pinned(cluster.ca.digest(), None);
    connector.connect(name, stream).await.unwrap()
}

async fn is_served(dialer: &Dialer, server: &Listening) -> bool {
    let request = Bytes::from_static(b"still there?");
    let (to, addr) = (server.tls.node(), server.addr);
    let answer = dialer.call(to, addr, Service::Raft, request.clone(), TIME_LIMIT);
    answer.await.unwrap() == request
}

fn header(code: u8, len: usize) -> [u8; HEADER] {
    header_in(NEWEST, code, len)
}

fn header_in(version: u8, code: u8, len: usize) -> [u8; HEADER] {
    let [a, b, c, d] = u32::try_from(len).unwrap().to_be_bytes();
    [version, code, a, b, c, d]
}

/// Reads until the node closes the connection, with or without an error.
async fn read_to_end(stream: &mut (impl AsyncReadExt + Unpin)) -> Vec<u8> {
    let mut bytes = Vec::new();
    let read = tokio::time::timeout(TIME_LIMIT, stream.read_to_end(&mut bytes));
    let _politely_or_not = read.await.expect("the node did not close the connection");
    bytes
}

fn refused(server: &Listening, reason: CloseReason) -> u64 {
    let stats = server.tls.stats();
    stats.refused.get(&reason).copied().unwrap_or_default()
}

/// Waits until the reason is counted, and checks that a correct member is still served.
async fn ends_with(cluster: &Cluster, server: &Listening, reason: CloseReason) {
    until(|| refused(server, reason) > 0).await;
    assert!(is_served(&cluster.dialer(9), server).await);
    let others = server.tls.stats().refused.into_keys();
    assert_eq!(others.collect::<Vec<_>>(), [reason]);
}
