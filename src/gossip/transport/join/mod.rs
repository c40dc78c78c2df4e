//! Joins a cluster: a node with a join token connects to a seed, presents the token's secret, and receives the data
//! that it needs as a member.
//!
//! The node accepts only seeds with a certificate of the certificate authority (CA) that the token pins. So it cannot
//! join a wrong cluster, and no other server receives the secret. The private key never leaves the node.

mod invitation;
mod message;

#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc, time::Duration};

use futures_util::{StreamExt, stream::FuturesUnordered};
use rand::{Rng, RngExt};
use tokio::{
    net::TcpStream,
    time::{Instant, sleep_until, timeout, timeout_at},
};
use tokio_rustls::TlsConnector;
use weft_protocol::front_end::FrontEnd;
use zeroize::Zeroizing;

use super::{
    RetryLog,
    host_address::source_towards,
    streams::{Connection, Counters, Service, StreamError, Tls, pinned},
    trust::{Credentials, JoinToken, NodeKey, TrustError, digest},
};
use crate::core::{
    model::{ClusterId, Name, NodeId},
    wire::{codec, keyring::CommittedKeyring},
};

#[doc(hidden)]
pub use invitation::{InviteError, invite, until_invited};
pub use message::{JoinGrant, JoinRefusal, JoinReply, JoinRequest, REPLACE_VERSION, VERSION};

/// Time limit for one seed, including connection and response. Long enough for the election of a leader.
const SEED_WITHIN: Duration = Duration::from_secs(10);

/// Delay until the next seed is asked, too, if no seed has answered yet.
const NEXT_SEED_AFTER: Duration = Duration::from_millis(250);

/// Delay before a seed is asked again: first and longest. Each delay is shortened randomly by up to half.
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// The server name for the TLS handshake, because a joining node does not know the name of a seed. The verifier checks
/// the pinned CA instead.
const ANY_NODE: &str = "any.node.weft";

/// A node that wants to join.
#[derive(Clone, Debug)]
pub struct JoiningNode {
    /// Its id.
    pub node: NodeId,
    /// Its name.
    pub name: Name,
    /// The address on which it listens. If unspecified, the seed uses the source address of the connection.
    pub listen: SocketAddr,
    /// The cluster of which it is already a member, if it joins again. It presents its token to no other cluster.
    pub member_of: Option<ClusterId>,
    /// Whether it takes the name of another node, which is then removed if it is down.
    pub replaces: bool,
    /// Its private key. A node that joins again under the same id, or that repeats a request because the response was
    /// lost, must use the same key.
    pub key: NodeKey,
}

/// The result of a join. It must be written to disk before it is used.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Admission {
    /// The key and certificates of the node.
    pub credentials: Credentials,
    /// The key ring that encrypts datagrams.
    pub ring: CommittedKeyring,
    /// The members, in the encoding of the membership module.
    pub members: Vec<u8>,
    /// The current leader.
    pub leader: Option<NodeId>,
    /// The seed that accepted the join.
    pub seed: SocketAddr,
}

/// Error of a join. No data was written.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// The list of seeds is empty.
    #[error("no seed to join: specify a member with --join HOST:PORT")]
    NoSeeds,
    /// The cluster rejected the join permanently.
    #[error("{}", self.text_for(FrontEnd::PROGRAM))]
    Refused(JoinRefusal),
    /// The seed runs release 0.1.0, which cannot replace a node.
    #[error("{}", self.text_for(FrontEnd::PROGRAM))]
    CannotReplace {
        /// The seed.
        seed: SocketAddr,
        /// The name of the node.
        name: Name,
    },
    /// No seed belongs to the cluster of the token.
    #[error("{}", self.text_for(FrontEnd::PROGRAM))]
    ForeignSeed {
        /// The last such seed.
        seed: SocketAddr,
    },
    /// The response does not match the token, the key or the joining node. The seed has a bug or is compromised.
    #[error("{seed} sent an invalid join response: {reason}; check the log of that member")]
    BadAdmission {
        /// The seed that sent it.
        seed: SocketAddr,
        /// The reason why it is invalid.
        reason: String,
    },
    /// Cannot create the certificate signing request.
    #[error(transparent)]
    Trust(#[from] TrustError),
    /// The deadline has passed. The message contains the last error of each seed.
    #[error("could not join within {deadline:?}: {}", list(.tried))]
    GaveUp {
        /// The time limit.
        deadline: Duration,
        /// The last error of each seed.
        tried: Vec<(SocketAddr, String)>,
    },
}

impl JoinError {
    /// Returns the text with the settings of a front end.
    #[doc(hidden)]
    pub fn text_for(&self, front: &FrontEnd) -> String {
        match self {
            Self::CannotReplace { seed, name } => format!(
                "{seed} runs an older version, which cannot replace a node: run `weft node rm {name} --keep-token` on a member, then join without {replace}",
                replace = front.replace
            ),
            Self::ForeignSeed { seed } => format!(
                "{seed} does not belong to the cluster of the token, or its certificate authority was replaced after the token was created: check {join}, or run `weft token` there for a new token",
                join = front.join
            ),
            Self::Refused(refusal) => refusal.text_for(front),
            Self::NoSeeds | Self::BadAdmission { .. } | Self::Trust(..) | Self::GaveUp { .. } => {
                self.to_string()
            }
        }
    }
}

/// The seeds that have failed so far.
#[derive(Default)]
struct SeedAttempt {
    /// The last error of each.
    errors: Vec<(SocketAddr, String)>,
    /// Those that belong to another cluster.
    foreign: Vec<SocketAddr>,
}

impl SeedAttempt {
    /// Stores the last error of a seed.
    fn record_error(&mut self, seed: SocketAddr, why: String) {
        tracing::debug!(%seed, why, "join attempt failed");
        self.errors.retain(|(other, _)| *other != seed);
        self.errors.push((seed, why));
    }

    fn record_timeout(&mut self, seed: SocketAddr) {
        // An earlier error of this seed is more exact.
        if self.errors.iter().all(|(other, _)| *other != seed) {
            let port = seed.port();
            let why = format!(
                "no response in time; check the address, and that TCP port {port} is open there"
            );
            self.record_error(seed, why);
        }
    }

    fn into_error(self, seeds: &[SocketAddr], deadline: Duration) -> JoinError {
        match self.foreign.last() {
            Some(&seed) if self.foreign.len() == seeds.len() => JoinError::ForeignSeed { seed },
            Some(_) | None => JoinError::GaveUp {
                deadline,
                tried: self.errors,
            },
        }
    }
}

fn list(tried: &[(SocketAddr, String)]) -> String {
    let errors = tried.iter().map(|(seed, why)| format!("{seed}: {why}"));
    errors.collect::<Vec<_>>().join("; ")
}

/// The result of one attempt with one seed.
enum AttemptResult {
    Admitted(Box<JoinGrant>),
    /// No retry or other seed can change the result.
    Final(JoinError),
    /// This seed belongs to another cluster. Another seed may be right.
    Foreign,
    /// No connection was made: no process listens there, or a firewall is in between.
    Unreachable(String),
    /// A temporary error. Try again.
    Transient(String),
    /// No response in time.
    Late,
}

/// Joins through one of the seeds. The first final response counts; without one, the seeds are asked until the deadline.
pub async fn join(
    seeds: &[SocketAddr],
    token: &JoinToken,
    newcomer: &JoiningNode,
    deadline: Duration,
    rng: &mut impl Rng,
) -> Result<Admission, JoinError> {
    let log = RetryLog::default();
    join_logged(seeds, (newcomer, token), deadline, rng, &log).await
}

/// As [`join`], for a caller that goes on after the deadline: `log` is the same each time, so that a seed that cannot be reached is
/// logged at once, and not again.
///
/// The seeds are asked in parallel, so a silent one does not delay the others. Each one is first asked when the previous one has
/// failed or is late: a node usually joins through the first, and the leader handles one request instead of one for each seed.
/// Repeated requests of the same node are harmless.
pub async fn join_logged(
    seeds: &[SocketAddr],
    (newcomer, token): (&JoiningNode, &JoinToken),
    deadline: Duration,
    rng: &mut impl Rng,
    log: &RetryLog,
) -> Result<Admission, JoinError> {
    if seeds.is_empty() {
        return Err(JoinError::NoSeeds);
    }
    let mut requests = BTreeMap::new();
    for &seed in seeds {
        // The seed then sees whether a NAT lies between them.
        let mut listen = newcomer.listen;
        if listen.ip().is_unspecified() {
            listen.set_ip(source_towards(seed.ip()).unwrap_or(listen.ip()));
        }
        let [request, newer] =
            versions(newcomer).map(|version| encode_request(version, newcomer, token, listen));
        requests.insert(seed, [request?, newer?]);
    }
    let connector = pinned(token.ca_digest, newcomer.member_of);
    let until = Instant::now() + deadline;
    let ask = |seed: SocketAddr, after: Duration| {
        let connector = &connector;
        let [request, newer] = &requests[&seed];
        async move {
            sleep_until(until.min(Instant::now() + after)).await;
            let mut result = attempt(seed, None, connector, request, until).await;
            if let AttemptResult::Final(JoinError::Refused(refusal)) = &result
                && refusal.needs_newer_request()
            {
                result = attempt(seed, None, connector, newer, until).await;
            }
            (seed, after, result)
        }
    };
    let mut tried = SeedAttempt::default();
    let mut remaining = seeds.iter().copied();
    let mut asked = FuturesUnordered::new();
    loop {
        if let Some(seed) = remaining.next() {
            asked.push(ask(seed, Duration::ZERO));
        }
        let answered = async {
            match remaining.len() {
                0 => Ok(asked.next().await),
                _ => timeout(NEXT_SEED_AFTER, asked.next()).await,
            }
        };
        let Ok(answered) = answered.await else {
            continue;
        };
        let Some((seed, paused, attempt)) = answered else {
            return Err(tried.into_error(seeds, deadline));
        };
        match attempt {
            AttemptResult::Admitted(joined) => return admitted(seed, newcomer, token, *joined),
            AttemptResult::Final(JoinError::Refused(JoinRefusal::Version { ours }))
                if newcomer.replaces && ours == VERSION =>
            {
                let name = newcomer.name.clone();
                return Err(JoinError::CannotReplace { seed, name });
            }
            AttemptResult::Final(error) => return Err(error),
            AttemptResult::Foreign => {
                tried.foreign.push(seed);
                let why = "it does not belong to the cluster of the token";
                tried.record_error(seed, why.to_owned());
                continue;
            }
            AttemptResult::Unreachable(why) => {
                if log.is_new(&why) {
                    tracing::warn!(error = why, "cannot join through this member yet; retrying");
                }
                tried.record_error(seed, why);
            }
            AttemptResult::Transient(why) => {
                log.set_last(&why);
                tried.record_error(seed, why);
            }
            AttemptResult::Late => tried.record_timeout(seed),
        }
        if Instant::now() < until {
            let pause = (paused * 2).clamp(PAUSE_MIN, PAUSE_MAX);
            asked.push(ask(seed, pause.mul_f64(rng.random_range(0.5..1.0))));
        }
    }
}

/// Returns the version of a request that all releases accept, and the one that shows this release.
fn versions(newcomer: &JoiningNode) -> [u8; 2] {
    if newcomer.replaces {
        [REPLACE_VERSION, message::POLICY_REPLACE_VERSION]
    } else {
        [VERSION, message::POLICY_VERSION]
    }
}

fn encode_request(
    version: u8,
    newcomer: &JoiningNode,
    token: &JoinToken,
    listen: SocketAddr,
) -> Result<Zeroizing<Vec<u8>>, JoinError> {
    let request = JoinRequest {
        version,
        node: newcomer.node,
        name: newcomer.name.clone(),
        csr_der: newcomer.key.csr(newcomer.node)?,
        secret: token.secret,
        listen,
    };
    Ok(Zeroizing::new(codec::encode(&request)))
}

/// Sends a request to a seed, on the connection of its invitation if there is one.
async fn attempt(
    seed: SocketAddr,
    invited: Option<TcpStream>,
    connector: &TlsConnector,
    request: &[u8],
    until: Instant,
) -> AttemptResult {
    let call = async {
        let name = ANY_NODE.try_into().expect("it is a DNS name");
        let counters = Arc::new(Counters::default());
        let connector = (connector.clone(), 0);
        let mut connection = match invited {
            Some(stream) => Connection::over(stream, seed, connector, name, &counters).await?,
            None => Connection::open(seed, connector, name, &counters).await?,
        };
        connection.call(Service::Join, request).await
    };
    let until = until.min(Instant::now() + SEED_WITHIN);
    let answer = match timeout_at(until, call).await {
        Ok(Ok(answer)) => answer,
        Ok(Err(StreamError::ForeignCluster { .. })) => return AttemptResult::Foreign,
        Ok(Err(error @ StreamError::Unreachable { .. })) => {
            return AttemptResult::Unreachable(error.to_string());
        }
        Ok(Err(error)) => return AttemptResult::Transient(error.to_string()),
        Err(_elapsed) => {
            crate::streams::segments::record_stall(seed);
            return AttemptResult::Late;
        }
    };
    match codec::decode::<JoinReply>(&answer) {
        Ok(Ok(joined)) => AttemptResult::Admitted(Box::new(joined)),
        Ok(Err(refusal)) if refusal.is_final() => AttemptResult::Final(JoinError::Refused(refusal)),
        Ok(Err(refusal)) => AttemptResult::Transient(refusal.to_string()),
        Err(error) => AttemptResult::Final(JoinError::BadAdmission {
            seed,
            reason: error.to_string(),
        }),
    }
}

/// Validates the response of the cluster against the token and the key of the joining node.
fn admitted(
    seed: SocketAddr,
    newcomer: &JoiningNode,
    token: &JoinToken,
    joined: JoinGrant,
) -> Result<Admission, JoinError> {
    let bad = |reason: String| JoinError::BadAdmission { seed, reason };
    if digest(&joined.ca_cert_der) != token.ca_digest {
        return Err(bad(
            "its certificate authority is not the one of the token, or was just replaced: run `weft token` there for a new token"
                .to_owned()
        ));
    }
    let credentials = newcomer
        .key
        .clone()
        .certified(joined.ca_cert_der, joined.cert_der)
        .map_err(|error| bad(error.to_string()))?;
    if (credentials.node, credentials.cluster) != (newcomer.node, joined.cluster) {
        return Err(bad("its certificate belongs to another node".to_owned()));
    }
    // Fails if the private key does not match the certificate.
    Tls::new(&credentials).map_err(|error| bad(error.to_string()))?;
    Ok(Admission {
        credentials,
        ring: joined.ring,
        members: joined.members,
        leader: joined.leader,
        seed,
    })
}
