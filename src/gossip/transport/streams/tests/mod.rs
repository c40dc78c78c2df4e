//! Calls over loopback: authentication, reuse of connections, and timeouts.

mod failures;

use std::{net::SocketAddr, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::{FutureExt, future::BoxFuture};
use rustls::pki_types::CertificateDer;
use tokio::{net::TcpListener, sync::Notify, task::JoinSet};

use super::{
    BODY_MAX, CallRejection, Caller, CloseReason, Connection, Counters, Dialer, Handler, Limits,
    Service, StreamError, Tls, pinned,
    testing::{Cluster, FnHandler, Listening, TIME_LIMIT, now, until},
};
use crate::{
    core::{
        model::{NodeId, UnixMillis},
        node::ClockComparison,
        wire::founding::Founding,
    },
    trust::{Credentials, TrustError},
};

#[tokio::test]
async fn member_is_identified_by_its_certificate() {
    let cluster = Cluster::new(1);
    let identify = FnHandler(|caller: Caller, service, request: Bytes| {
        Ok(format!("{:?} {service} {request:?}", caller.node).into())
    });
    let server = Listening::start(cluster.tls(2), identify, Limits::default()).await;

    let answer = call(&cluster.dialer(5), 2, server.addr, Service::Raft, "hello").await;

    let expected = format!("{:?} raft {:?}", Some(NodeId(5)), Bytes::from("hello"));
    assert_eq!(answer.unwrap(), expected);
}

#[tokio::test]
async fn caller_without_certificate_may_only_join() {
    let cluster = Cluster::new(1);
    let identify = FnHandler(|caller: Caller, _, _| Ok(format!("{:?}", caller.node).into()));
    let server = Listening::start(cluster.tls(2), identify, Limits::default()).await;

    let joined = anonymous(&cluster, server.addr, Service::Join).await;
    for service in [Service::Sync, Service::Raft, Service::Propose] {
        let refused = anonymous(&cluster, server.addr, service).await;

        assert!(
            matches!(refused, Err(StreamError::NotOffered { .. })),
            "{refused:?}"
        );
    }

    assert_eq!(joined.unwrap(), "None");
    until(|| refused(&server, CloseReason::CertificateNeeded) == 3).await;
}

#[tokio::test]
async fn caller_without_certificate_may_not_join_a_cluster_with_a_secret() {
    let cluster = Cluster::new(1);
    let tls = cluster.tls(2).with_shared_secret(&Founding::default());
    let answer = FnHandler(|_, _, _| Ok(Bytes::new()));
    let server = Listening::start(tls, answer, Limits::default()).await;

    let joined = anonymous(&cluster, server.addr, Service::Join).await;

    assert!(
        matches!(joined, Err(StreamError::NotOffered { .. })),
        "{joined:?}"
    );
}

#[tokio::test]
async fn caller_rejects_a_server_of_another_cluster() {
    let (ours, other) = (Cluster::new(1), Cluster::new(1));
    let server = Listening::echo(other.tls(2), Limits::default()).await;

    let answer = call(&ours.dialer(5), 2, server.addr, Service::Raft, "").await;

    assert!(
        matches!(answer, Err(StreamError::ForeignCluster { .. })),
        "{answer:?}"
    );
    until(|| refused(&server, CloseReason::RefusedByCaller) == 1).await;
}

#[tokio::test]
async fn server_rejects_a_caller_of_another_cluster() {
    let (ours, other) = (Cluster::new(1), Cluster::new(1));
    let server = Listening::echo(ours.tls(2), Limits::default()).await;
    let impostor = Credentials {
        ca_cert_der: ours.ca.cert_der.clone(),
        ..other.credentials(5)
    };
    let dialer = Dialer::new(Tls::new(&impostor).unwrap(), &Limits::default());

    let answer = call(&dialer, 2, server.addr, Service::Raft, "").await;

    assert!(
        matches!(answer, Err(StreamError::CertificateRefused { .. })),
        "{answer:?}"
    );
    until(|| refused(&server, CloseReason::ForeignCertificate) == 1).await;
}

#[tokio::test]
async fn caller_rejects_a_server_with_another_node_id() {
    let cluster = Cluster::new(1);
    let server = Listening::echo(cluster.tls(2), Limits::default()).await;

    let answer = call(&cluster.dialer(5), 3, server.addr, Service::Raft, "").await;

    assert!(
        matches!(answer, Err(StreamError::WrongNode { .. })),
        "{answer:?}"
    );
    assert_eq!(server.tls.stats().answered, 0);
}

#[tokio::test]
async fn node_id_is_returned_only_for_an_address_of_the_same_cluster() {
    let (ours, other) = (Cluster::new(1), Cluster::new(1));
    let server = Listening::echo(ours.tls(2), Limits::default()).await;

    let known = ours.tls(5).node_at(server.addr, TIME_LIMIT).await;
    let foreign = other.tls(5).node_at(server.addr, TIME_LIMIT).await;

    assert_eq!(known.unwrap(), NodeId(2));
    assert!(
        matches!(foreign, Err(StreamError::ForeignCluster { .. })),
        "{foreign:?}"
    );
}

#[tokio::test]
async fn expired_certificate_is_rejected_by_both_sides() {
    let cluster = Cluster::new(1);
    let expired = || Tls::new(&cluster.credentials_at(2, UnixMillis(0))).unwrap();
    let old_server = Listening::echo(expired(), Limits::default()).await;
    let server = Listening::echo(cluster.tls(3), Limits::default()).await;
    let old_dialer = Dialer::new(expired(), &Limits::default());

    let of_server = call(&cluster.dialer(5), 2, old_server.addr, Service::Raft, "").await;
    let of_caller = call(&old_dialer, 3, server.addr, Service::Raft, "").await;

    assert!(
        matches!(of_server, Err(StreamError::NotValidNow { .. })),
        "{of_server:?}"
    );
    assert!(
        matches!(of_caller, Err(StreamError::CertificateRefused { .. })),
        "{of_caller:?}"
    );
    assert!(old_dialer.tls().stats().is_time_disputed);
    until(|| server.tls.stats().is_time_disputed).await;
}

#[tokio::test]
async fn certificate_that_is_not_valid_yet_is_accepted_by_both_sides() {
    let cluster = Cluster::new(1);
    let tomorrow = UnixMillis(now().0 + 24 * 3_600_000);
    let from_future = |node| Tls::new(&cluster.credentials_at(node, tomorrow)).unwrap();
    let server = Listening::echo(from_future(2), Limits::default()).await;
    let other = Listening::echo(cluster.tls(3), Limits::default()).await;
    let dialer = Dialer::new(from_future(4), &Limits::default());

    let of_server = call(&cluster.dialer(5), 2, server.addr, Service::Raft, "").await;
    let of_caller = call(&dialer, 3, other.addr, Service::Raft, "").await;

    of_server.unwrap();
    of_caller.unwrap();
}

#[tokio::test]
async fn certificates_are_verified_at_the_time_of_the_majority() {
    const DAYS: i64 = 24 * 3_600_000;
    let cluster = Cluster::new(1);
    // This host shows the present, all others a time 30 days ago, when their certificates were issued.
    let past = UnixMillis(now().0.saturating_add_signed(-30 * DAYS));
    let server = Tls::new(&cluster.credentials_at(2, past)).unwrap();
    let server = Listening::echo(server, Limits::default()).await;
    let tls = cluster.tls(5);
    let dialer = Dialer::new(tls.clone(), &Limits::default());
    let before = call(&dialer, 2, server.addr, Service::Raft, "").await;

    tls.time().set(&ClockComparison {
        offset: Some(-30 * DAYS),
        members: 2,
        ..ClockComparison::default()
    });
    let after = call(&dialer, 2, server.addr, Service::Raft, "").await;

    assert!(matches!(before, Err(StreamError::NotValidNow { .. })));
    after.unwrap();
}

#[tokio::test]
async fn calls_after_a_replacement_use_the_new_credentials() {
    let cluster = Cluster::new(1);
    let caller = cluster.tls(5);
    let dialer = Dialer::new(caller.clone(), &Limits::default());
    let server = Listening::echo(cluster.tls(2), Limits::default()).await;
    let called = || call(&dialer, 2, server.addr, Service::Raft, "");
    called().await.unwrap();

    server.tls.replace(&cluster.credentials(2)).unwrap();
    called().await.unwrap();
    assert_eq!(
        caller.stats().dialed,
        1,
        "connections stay open when the server replaces its credentials"
    );
    caller.replace(&cluster.credentials(5)).unwrap();
    called().await.unwrap();
    assert_eq!(caller.stats().dialed, 2);
    let run_out = cluster.credentials_at(5, UnixMillis(0));
    caller.replace(&run_out).unwrap();
    let refused = called().await;
    assert!(
        matches!(refused, Err(StreamError::CertificateRefused { .. })),
        "{refused:?}"
    );

    let refused = caller.replace(&cluster.credentials(6));
    assert!(
        matches!(refused, Err(TrustError::BadCredentials(_))),
        "{refused:?}"
    );
}

#[tokio::test]
async fn session_is_not_resumed_with_an_expired_certificate() {
    let cluster = Cluster::new(1);
    let tls = cluster.tls(2);
    let cert = |at| CertificateDer::from(cluster.credentials_at(5, at).cert_der);

    assert_eq!(tls.caller(&cert(now())), Ok(NodeId(5)));
    let refused = Err(CloseReason::CertificateNotValidNow);
    assert_eq!(tls.caller(&cert(UnixMillis(0))), refused);
}

#[tokio::test]
async fn caller_receives_the_refusal_and_keeps_the_connection() {
    let cluster = Cluster::new(1);
    let refuse = FnHandler(|_, _, _| Err(CallRejection("not today".to_owned())));
    let server = Listening::start(cluster.tls(2), refuse, Limits::default()).await;
    let dialer = cluster.dialer(5);

    let answer = call(&dialer, 2, server.addr, Service::Propose, "").await;

    assert_eq!(answer.unwrap_err().to_string(), "not today");
    assert_eq!(dialer.idle(), 1);
}

#[tokio::test]
async fn sequential_calls_share_one_connection() {
    let cluster = Cluster::new(1);
    let server = Listening::echo(cluster.tls(2), Limits::default()).await;
    let tls = cluster.tls(5);
    let dialer = Dialer::new(tls.clone(), &Limits::default());

    for number in 0..10 {
        let text = number.to_string();
        let answer = call(&dialer, 2, server.addr, Service::Raft, &text).await;
        assert_eq!(answer.unwrap(), text);
    }

    assert_eq!((tls.stats().dialed, tls.stats().reused), (1, 9));
    assert_eq!(server.tls.stats().accepted, 1);
}

#[tokio::test]
async fn concurrent_calls_succeed_and_few_connections_are_kept() {
    let cluster = Cluster::new(1);
    let server = Listening::echo(cluster.tls(2), Limits::default()).await;
    let dialer = cluster.dialer(5);
    let mut calls = JoinSet::new();

    for number in 0..64 {
        let (dialer, addr) = (dialer.clone(), server.addr);
        calls.spawn(async move {
            let text = number.to_string();
            let answer = call(&dialer, 2, addr, Service::Sync, &text).await;
            assert_eq!(answer.unwrap(), text);
        });
    }
    let answered = calls.join_all().await.len();

    assert_eq!(answered, 64);
    assert!(dialer.idle() <= 2, "{}", dialer.idle());
    until(|| server.tls.stats().open <= 2).await;
}

#[tokio::test]
async fn longest_body_is_sent_and_a_longer_one_is_rejected_locally() {
    let cluster = Cluster::new(1);
    let server = Listening::echo(cluster.tls(2), Limits::default()).await;
    let dialer = cluster.dialer(5);
    let longest = Bytes::from(vec![7; BODY_MAX]);
    let longer = Bytes::from(vec![7; BODY_MAX + 1]);

    let answer = dialer
        .call(
            NodeId(2),
            server.addr,
            Service::Sync,
            longest.clone(),
            TIME_LIMIT,
        )
        .await;
    let refused = dialer
        .call(NodeId(2), server.addr, Service::Sync, longer, TIME_LIMIT)
        .await;

    assert_eq!(answer.unwrap(), longest);
    assert!(matches!(refused, Err(StreamError::TooLarge { .. })));
}

#[tokio::test]
async fn small_call_uses_one_tls_record_in_each_direction() {
    let cluster = Cluster::new(1);
    let server = Listening::echo(cluster.tls(2), Limits::default()).await;
    let tls = cluster.tls(5);
    let dialer = Dialer::new(tls.clone(), &Limits::default());
    call(&dialer, 2, server.addr, Service::Raft, "first")
        .await
        .unwrap();
    let before = tls.stats();

    call(&dialer, 2, server.addr, Service::Raft, "0123456789")
        .await
        .unwrap();

    // Header 6, body 10, and for TLS: record header 5, content type 1, tag 16 (RFC 8446 §5.2).
    let after = tls.stats();
    assert_eq!(after.bytes_sent - before.bytes_sent, 38);
    assert_eq!(after.bytes_received - before.bytes_received, 38);
}

#[tokio::test]
async fn second_connection_resumes_the_tls_session() {
    let cluster = Cluster::new(1);
    let server = Listening::echo(cluster.tls(2), Limits::default()).await;
    let tls = cluster.tls(5);
    let limits = Limits {
        idle_per_node: 0,
        ..Limits::default()
    };
    let dialer = Dialer::new(tls.clone(), &limits);

    call(&dialer, 2, server.addr, Service::Raft, "")
        .await
        .unwrap();
    let first = tls.stats().bytes_received;
    call(&dialer, 2, server.addr, Service::Raft, "")
        .await
        .unwrap();
    let second = tls.stats().bytes_received - first;

    assert_eq!(tls.stats().dialed, 2);
    assert!(second < first / 2, "{second} of {first}");
}

#[tokio::test]
async fn call_above_the_limit_waits_within_its_deadline() {
    let cluster = Cluster::new(1);
    let gate = Arc::new(Gate::default());
    let server = Listening::start(cluster.tls(2), Gated(gate.clone()), Limits::default()).await;
    let limits = Limits {
        calls: 1,
        ..Limits::default()
    };
    let dialer = Dialer::new(cluster.tls(5), &limits);
    let (to, addr) = (NodeId(2), server.addr);

    let (first, second) = tokio::join!(call(&dialer, 2, addr, Service::Raft, "first"), async {
        gate.called.notified().await;
        let soon = Duration::from_millis(20);
        let second = dialer
            .call(to, addr, Service::Raft, Bytes::new(), soon)
            .await;
        gate.open.notify_one();
        second
    });

    assert_eq!(first.unwrap(), "first");
    assert!(
        matches!(second, Err(StreamError::NotSent { .. })),
        "{second:?}"
    );
    assert_eq!(server.tls.stats().answered, 1);
}

#[tokio::test]
async fn debug_output_of_streams_contains_no_key() {
    let cluster = Cluster::new(1);
    let credentials = cluster.credentials(5);
    let dialer = Dialer::new(Tls::new(&credentials).unwrap(), &Limits::default());

    let text = format!("{dialer:?}");

    let key = format!(
        "{:?}",
        &credentials.key_der[credentials.key_der.len() - 8..]
    );
    assert!(!text.contains(key.trim_matches(['[', ']'])), "{text}");
    assert!(text.contains("Tls"), "{text}");
}

fn refused(server: &Listening, reason: CloseReason) -> u64 {
    let stats = server.tls.stats();
    stats.refused.get(&reason).copied().unwrap_or_default()
}

async fn call(
    dialer: &Dialer,
    to: u64,
    addr: SocketAddr,
    service: Service,
    text: &str,
) -> Result<Bytes, StreamError> {
    let request = Bytes::copy_from_slice(text.as_bytes());
    dialer
        .call(NodeId(to), addr, service, request, TIME_LIMIT)
        .await
}

async fn anonymous(
    cluster: &Cluster,
    addr: SocketAddr,
    service: Service,
) -> Result<Bytes, StreamError> {
    let connector = pinned(cluster.ca.digest(), None);
    let name = "any.node.weft".try_into().unwrap();
    let counters = Arc::new(Counters::default());
    let mut connection = Connection::open(addr, (connector, 0), name, &counters).await?;
    connection.call(service, b"").await
}

/// A handler that never responds.
struct Never;

impl Handler for Never {
    fn call(&self, _: Caller, _: Service, _: Bytes) -> BoxFuture<'_, Result<Bytes, CallRejection>> {
        std::future::pending().boxed()
    }
}

/// Signals when it is called, and responds after `open` is notified.
#[derive(Default)]
struct Gate {
    called: Notify,
    open: Notify,
}

struct Gated(Arc<Gate>);

impl Handler for Gated {
    fn call(
        &self,
        _: Caller,
        _: Service,
        request: Bytes,
    ) -> BoxFuture<'_, Result<Bytes, CallRejection>> {
        async move {
            self.0.called.notify_one();
            self.0.open.notified().await;
            Ok(request)
        }
        .boxed()
    }
}
