//! Joins over loopback: accepted and rejected requests, and error messages.

use std::{
    net::SocketAddr,
    sync::atomic::{AtomicU32, Ordering::Relaxed},
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use rand::{SeedableRng, rngs::StdRng};
use tokio::net::TcpListener;

use super::*;
use crate::{
    core::{
        model::ClusterId,
        wire::keyring::{ClusterKey, KeyId, Keyring},
    },
    streams::{
        CallRejection, Caller, Dialer, Handler, Limits,
        testing::{Cluster, FnHandler, Listening, TIME_LIMIT, now},
    },
    trust::{CertifiedName, NodeKey, VALID_FOR, secrets_match},
};

const SHORT: Duration = Duration::from_secs(1);

#[tokio::test]
async fn join_with_valid_token_returns_credentials_that_other_members_accept() {
    let cluster = Cluster::new(7);
    let token = token(&cluster);
    let leader = leader(&cluster, &token, |_| Ok(())).await;

    let admission = join(&[leader.addr], &token, &newcomer(), TIME_LIMIT, &mut rng())
        .await
        .unwrap();

    assert_eq!(admission.credentials.cluster, ClusterId(7));
    assert_eq!(admission.credentials.node, NodeId(5));
    assert_eq!(
        (admission.members, admission.leader),
        (b"members".to_vec(), Some(NodeId(1)))
    );
    assert_eq!((admission.ring, admission.seed), (ring(), leader.addr));
    let dialer = Dialer::new(
        Tls::new(&admission.credentials).unwrap(),
        &Limits::default(),
    );
    let answer = dialer.call(
        NodeId(1),
        leader.addr,
        Service::Sync,
        Bytes::new(),
        TIME_LIMIT,
    );
    assert_eq!(answer.await.unwrap(), "node 0000000000000005");
}

#[tokio::test]
async fn wrong_token_is_rejected_with_instructions() {
    let cluster = Cluster::new(7);
    let leader = leader(&cluster, &token(&cluster), |_| Ok(())).await;
    let rotated = JoinToken {
        secret: [0; 16],
        ca_digest: cluster.ca.digest(),
    };

    let refused = refusal(&[leader.addr], &rotated).await;

    assert_eq!(
        refused.to_string(),
        "the token is not valid for this cluster: run `weft token` on a member"
    );
}

#[tokio::test]
async fn permanent_refusals_are_not_retried() {
    let cluster = Cluster::new(7);
    let token = token(&cluster);
    let taken = JoinRefusal::NameTaken {
        name: Name::new("web-1").unwrap(),
    };
    for expected in [
        taken,
        JoinRefusal::IdTaken,
        JoinRefusal::Version { ours: 2 },
    ] {
        let answer = expected.clone();
        let leader = leader(&cluster, &token, move |_| Err(answer.clone())).await;

        let refused = refusal(&[leader.addr], &token).await;

        assert!(matches!(refused, JoinError::Refused(refusal) if refusal == expected));
        assert_eq!(leader.tls.stats().answered, 1);
    }
}

#[tokio::test]
async fn temporary_refusals_are_retried() {
    let cluster = Cluster::new(7);
    let token = token(&cluster);
    let asked = AtomicU32::new(0);
    let leader = leader(&cluster, &token, move |_| {
        match asked.fetch_add(1, Relaxed) {
            0 => Err(JoinRefusal::NoLeader),
            1 => Err(JoinRefusal::Busy),
            _ => Ok(()),
        }
    })
    .await;

    let admission = join(&[leader.addr], &token, &newcomer(), TIME_LIMIT, &mut rng()).await;

    assert!(admission.is_ok(), "{admission:?}");
    assert_eq!(leader.tls.stats().answered, 3);
}

#[tokio::test]
async fn unreachable_and_foreign_seeds_are_skipped() {
    let (cluster, other) = (Cluster::new(7), Cluster::new(7));
    let token = token(&cluster);
    let foreign = Listening::echo(other.tls(1), Limits::default()).await;
    let leader = leader(&cluster, &token, |_| Ok(())).await;
    let seeds = [closed_port().await, foreign.addr, leader.addr];

    let admission = join(&seeds, &token, &newcomer(), TIME_LIMIT, &mut rng()).await;

    assert_eq!(admission.unwrap().seed, leader.addr);
}

#[tokio::test]
async fn secret_is_not_sent_to_a_seed_with_another_ca() {
    let (cluster, other) = (Cluster::new(7), Cluster::new(7));
    let impostor = Listening::echo(other.tls(1), Limits::default()).await;

    let refused = refusal(&[impostor.addr], &token(&cluster)).await;

    assert!(matches!(refused, JoinError::ForeignSeed { seed } if seed == impostor.addr));
    assert_eq!(impostor.tls.stats().answered, 0);
}

#[tokio::test]
async fn chain_that_contains_the_pinned_ca_but_is_not_signed_by_it_is_rejected() {
    let (cluster, other) = (Cluster::new(7), Cluster::new(7));
    let mut credentials = other.credentials(1);
    credentials.ca_cert_der = cluster.ca.cert_der.clone();
    let impostor = Tls::new(&credentials).unwrap();
    let impostor = Listening::echo(impostor, Limits::default()).await;

    let refused = refusal(&[impostor.addr], &token(&cluster)).await;

    assert!(
        matches!(refused, JoinError::ForeignSeed { .. }),
        "{refused:?}"
    );
}

#[tokio::test]
async fn timeout_error_contains_the_last_error_of_each_seed() {
    let cluster = Cluster::new(7);
    let token = token(&cluster);
    let leaderless = leader(&cluster, &token, |_| Err(JoinRefusal::NoLeader)).await;
    let down = closed_port().await;
    let seeds = [down, leaderless.addr];

    let gave_up = join(&seeds, &token, &newcomer(), SHORT, &mut rng()).await;

    let line = gave_up.unwrap_err().to_string();
    assert!(
        line.contains(&format!("{down}: {down} cannot be reached")),
        "{line}"
    );
    assert!(
        line.contains(&format!("{}: the cluster has no leader", leaderless.addr)),
        "{line}"
    );
}

#[tokio::test]
async fn silent_seed_does_not_extend_the_deadline() {
    let cluster = Cluster::new(7);
    let mute = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let seeds = [mute.local_addr().unwrap()];

    let gave_up = join(&seeds, &token(&cluster), &newcomer(), SHORT, &mut rng()).await;

    assert!(
        gave_up
            .unwrap_err()
            .to_string()
            .contains("no response in time")
    );
}

#[tokio::test]
async fn node_joins_through_the_other_seed_while_the_first_is_silent() {
    let cluster = Cluster::new(7);
    let token = token(&cluster);
    let mute = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let leader = leader(&cluster, &token, |_| Ok(())).await;
    let seeds = [mute.local_addr().unwrap(), leader.addr];
    // Shorter than the time limit of the silent seed.
    let deadline = SEED_WITHIN - SHORT;

    let admission = join(&seeds, &token, &newcomer(), deadline, &mut rng()).await;

    assert_eq!(admission.unwrap().seed, leader.addr);
}

#[tokio::test]
async fn seed_without_a_leader_is_retried_while_another_is_silent() {
    let cluster = Cluster::new(7);
    let token = token(&cluster);
    let mute = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let asked = AtomicU32::new(0);
    let leader = leader(&cluster, &token, move |_| {
        match asked.fetch_add(1, Relaxed) {
            0 => Err(JoinRefusal::NoLeader),
            _ => Ok(()),
        }
    })
    .await;
    let seeds = [leader.addr, mute.local_addr().unwrap()];

    let deadline = SEED_WITHIN - SHORT;
    let admission = join(&seeds, &token, &newcomer(), deadline, &mut rng()).await;

    assert_eq!(admission.unwrap().seed, leader.addr);
}

#[tokio::test]
async fn join_response_for_another_node_key_or_ca_is_rejected() {
    let (cluster, other) = (Cluster::new(7), Cluster::new(7));
    let token = token(&cluster);
    let for_another_node = joined(&cluster, cluster.credentials(6).cert_der);
    let for_another_key = joined(&cluster, cluster.credentials(5).cert_der);
    let of_another_authority = joined(&other, other.credentials(5).cert_der);
    let no_certificate = joined(&cluster, vec![1, 2, 3]);

    for joined in [
        for_another_node,
        for_another_key,
        of_another_authority,
        no_certificate,
    ] {
        let reply: JoinReply = Ok(joined);
        let answer = FnHandler(move |_, _, _| Ok(codec::encode(&reply).into()));
        let seed = Listening::start(cluster.tls(1), answer, Limits::default()).await;

        let refused = refusal(&[seed.addr], &token).await;

        assert!(
            matches!(refused, JoinError::BadAdmission { .. }),
            "{refused:?}"
        );
    }
}

#[tokio::test]
async fn empty_seed_list_is_an_error() {
    let cluster = Cluster::new(7);

    let refused = refusal(&[], &token(&cluster)).await;

    assert!(matches!(refused, JoinError::NoSeeds));
}

#[tokio::test]
async fn joins_above_the_rate_limit_get_busy() {
    let cluster = Cluster::new(7);
    let token = token(&cluster);
    let limits = Limits {
        join_burst: 0,
        ..Limits::default()
    };
    let seed = Listening::echo(cluster.tls(1), limits).await;

    let gave_up = join(&[seed.addr], &token, &newcomer(), SHORT, &mut rng()).await;

    assert!(gave_up.unwrap_err().to_string().contains("is busy"));
}

#[tokio::test]
async fn rate_limit_applies_only_to_joins_without_the_secret() {
    let cluster = Cluster::new(7);
    let token = token(&cluster);
    let wrong = JoinToken {
        secret: [0; 16],
        ca_digest: cluster.ca.digest(),
    };
    let limits = Limits {
        join_burst: 1,
        joins_per_second: 0,
        ..Limits::default()
    };
    let leader = leader_within(limits, &cluster, &token, |_| Ok(())).await;

    for _ in 0..4 {
        let admission = join(&[leader.addr], &token, &newcomer(), SHORT, &mut rng()).await;
        assert!(admission.is_ok(), "{admission:?}");
    }
    let first = join(&[leader.addr], &wrong, &newcomer(), SHORT, &mut rng()).await;
    let second = join(&[leader.addr], &wrong, &newcomer(), SHORT, &mut rng()).await;

    assert!(matches!(
        first,
        Err(JoinError::Refused(JoinRefusal::WrongToken))
    ));
    assert!(second.unwrap_err().to_string().contains("is busy"));
}

#[tokio::test]
async fn older_member_that_cannot_replace_a_node_is_reported() {
    let cluster = Cluster::new(7);
    let token = token(&cluster);
    let leader = leader(&cluster, &token, |request| match request.replaces() {
        true => Err(JoinRefusal::Version { ours: VERSION }),
        false => Ok(()),
    })
    .await;
    let replacing = JoiningNode {
        replaces: true,
        ..newcomer()
    };

    let refused = join(&[leader.addr], &token, &replacing, TIME_LIMIT, &mut rng()).await;

    let refused = refused.unwrap_err().to_string();
    assert!(
        refused.contains("weft node rm web-5 --keep-token"),
        "{refused}"
    );
}

#[test]
fn decode_distinguishes_other_versions_from_malformed_requests() {
    let request = request();
    let mut newer = codec::encode(&request);
    newer[0] = message::POLICY_REPLACE_VERSION + 1;
    newer.push(0);

    assert_eq!(JoinRequest::decode(&codec::encode(&request)), Ok(request));
    assert_eq!(
        JoinRequest::decode(&newer),
        Err(JoinRefusal::Version { ours: VERSION })
    );
    for garbage in [&[][..], &[VERSION], &[VERSION, 0xff, 0xff]] {
        let refused = JoinRequest::decode(garbage);
        assert!(
            matches!(refused, Err(JoinRefusal::Malformed { .. })),
            "{refused:?}"
        );
    }
}

#[test]
fn unspecified_listen_address_is_replaced_by_the_source_address() {
    let from: SocketAddr = "192.0.2.7:40000".parse().unwrap();
    let mapped: SocketAddr = "[::ffff:192.0.2.7]:40000".parse().unwrap();
    let unspecified = request();
    let mut explicit = request();
    explicit.listen = "198.51.100.1:9338".parse().unwrap();

    let seen: SocketAddr = "192.0.2.7:9338".parse().unwrap();
    assert_eq!(unspecified.address(from), seen);
    assert_eq!(unspecified.address(mapped), seen);
    assert_eq!(explicit.address(from), explicit.listen);
}

#[test]
fn debug_output_of_join_messages_contains_no_secret() {
    let joined = joined(&Cluster::new(7), Vec::new());

    assert!(!format!("{:?}", request()).contains("9, 9, 9"));
    assert!(format!("{joined:?}").contains("ClusterKey(…)"));
}

fn rng() -> StdRng {
    StdRng::seed_from_u64(1)
}

fn token(cluster: &Cluster) -> JoinToken {
    JoinToken::random(cluster.ca.digest(), &mut rng())
}

fn ring() -> CommittedKeyring {
    CommittedKeyring {
        version: 7,
        keys: Keyring::new(KeyId(0), ClusterKey::random(&mut rng())),
    }
}

fn newcomer() -> JoiningNode {
    JoiningNode {
        member_of: None,
        replaces: false,
        node: NodeId(5),
        name: Name::new("web-5").unwrap(),
        listen: "0.0.0.0:9338".parse().unwrap(),
        key: NodeKey::generate().unwrap(),
    }
}

fn request() -> JoinRequest {
    let newcomer = newcomer();
    JoinRequest {
        version: VERSION,
        node: newcomer.node,
        name: newcomer.name,
        csr_der: Vec::new(),
        secret: [9; 16],
        listen: newcomer.listen,
    }
}

fn joined(cluster: &Cluster, cert_der: Vec<u8>) -> JoinGrant {
    JoinGrant {
        cluster: cluster.id,
        ca_cert_der: cluster.ca.cert_der.clone(),
        cert_der,
        ring: ring(),
        members: b"members".to_vec(),
        leader: Some(NodeId(1)),
    }
}

/// Joins and returns the expected error.
async fn refusal(seeds: &[SocketAddr], token: &JoinToken) -> JoinError {
    join(seeds, token, &newcomer(), TIME_LIMIT, &mut rng())
        .await
        .unwrap_err()
}

/// Returns an address on which no program listens.
async fn closed_port() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    listener.local_addr().unwrap()
}

/// Starts node 1. It accepts a join if the token is right and `decide` agrees, and returns the caller's node id to
/// members.
async fn leader(
    cluster: &Cluster,
    token: &JoinToken,
    decide: impl Fn(&JoinRequest) -> Result<(), JoinRefusal> + Send + Sync + 'static,
) -> Listening {
    leader_within(Limits::default(), cluster, token, decide).await
}

async fn leader_within(
    limits: Limits,
    cluster: &Cluster,
    token: &JoinToken,
    decide: impl Fn(&JoinRequest) -> Result<(), JoinRefusal> + Send + Sync + 'static,
) -> Listening {
    let (ca, id, secret) = (cluster.ca.clone(), cluster.id, token.secret);
    let template = joined(cluster, Vec::new());
    let admit = move |request: &[u8]| -> JoinReply {
        let request = JoinRequest::decode(request)?;
        if !secrets_match(&secret, &request.secret) {
            return Err(JoinRefusal::WrongToken);
        }
        decide(&request)?;
        let name = CertifiedName {
            node: request.node,
            cluster: id,
        };
        let signed = ca.sign(&request.csr_der, name, (now(), VALID_FOR));
        let cert_der = signed.unwrap();
        Ok(JoinGrant {
            cert_der,
            ..template.clone()
        })
    };
    let answer = move |caller: Caller, service, request: Bytes| match (caller.node, service) {
        (_, Service::Join) => Ok(codec::encode(&admit(&request)).into()),
        (Some(node), _) => Ok(format!("node {node}").into()),
        (None, _) => Err(CallRejection(
            "unauthenticated call reached the handler".to_owned(),
        )),
    };
    let unix_server = SecretHandler {
        answer: FnHandler(answer),
        secret,
    };
    Listening::start(cluster.tls(1), unix_server, limits).await
}

/// Handler that responds with `answer` and knows the cluster's secret.
struct SecretHandler<H> {
    answer: H,
    secret: [u8; 16],
}

impl<H: Handler> Handler for SecretHandler<H> {
    fn call(
        &self,
        caller: Caller,
        service: Service,
        request: Bytes,
    ) -> BoxFuture<'_, Result<Bytes, CallRejection>> {
        self.answer.call(caller, service, request)
    }

    fn is_entitled(&self, request: &[u8]) -> bool {
        let request = JoinRequest::decode(request);
        request.is_ok_and(|request| secrets_match(&self.secret, &request.secret))
    }
}
