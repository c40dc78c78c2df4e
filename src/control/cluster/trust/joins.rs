//! The join service: the leader admits new nodes; every other node forwards join requests to it.
//!
//! A request that was forwarded by a member is not forwarded again, so two nodes that consider each other the leader cannot create
//! a loop.
//!
//! Joins with the right secret are limited only by the leader's disk. Other requests are rate-limited before they are processed.
//! Voters know the secret; other nodes compare with the secret that the leader accepted last.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::select_ok;
use tokio::{
    net::TcpStream,
    sync::watch,
    time::{Instant, sleep, timeout},
};
use weft_raft::Raft;
use weft_state::{
    allocator::{Action, AllocatorError, NodeAdmission},
    diagnosis::list,
    membership::MemberStatus,
    model::{Name, NodeId},
    paths::PATHS_CAPABILITY,
    policy::any_active,
    tables::{CAPABILITIES, WIREGUARD},
    wire::codec,
};
use weft_transport::{
    Backoff, Handle, Stopped,
    join::{JoinGrant, JoinRefusal, JoinReply, JoinRequest},
    streams::{Caller, Dialer, Service, Tls},
    trust::{JoinToken, TrustError, digest, key_digest, secrets_match},
};
use zeroize::Zeroizing;

use crate::{
    AuthorityRotation, Certificates, Context, ControllerError, Dependencies, NodeRemoval,
    context::propose, members::paths::has_tunnels, trust::join_batches::Admissions,
};

/// Time limit for the leader's answer. The joining node waits longer, so it receives an error that names the slow node.
const LEADER_DEADLINE: Duration = Duration::from_secs(8);

/// Shortest and longest pause before the leader is asked for the token again.
const TOKEN_PAUSES: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(1));

/// Time limit for a sign of life of a node that is to be replaced.
const LIVENESS_TIMEOUT: Duration = Duration::from_secs(2);

/// Time limit for the removal of a replaced node. Its keys are replaced in the background if that takes longer.
const REMOVED_WITHIN: Duration = Duration::from_secs(4);

/// Request of a member for the join token. Join requests never start with this byte: their versions start at 1.
const TOKEN_REQUEST: &[u8] = &[0];

/// The leader's answer to [`TOKEN_REQUEST`]: the secret, or `None` if the node is not the leader.
pub(crate) type TokenAnswer = Option<[u8; 16]>;

/// As [`TOKEN_REQUEST`], but also asks for the digest of the certificate authority that the token pins.
const FULL_TOKEN_REQUEST: &[u8] = &[0, 1];

/// The leader's answer to [`FULL_TOKEN_REQUEST`]: secret and digest, or `None` if the node is not the leader.
pub(crate) type WholeTokenAnswer = Option<([u8; 16], [u8; 32])>;

/// Admits joining nodes.
#[derive(Clone)]
pub struct JoinService {
    context: Context,
    handle: Handle,
    raft: Raft,
    tls: Tls,
    dialer: Dialer,
    certificates: Arc<Certificates>,
    authorities: Arc<AuthorityRotation>,
    removal: Arc<NodeRemoval>,
    /// Digest of the last secret with which the leader accepted a join that this node forwarded.
    admitted_with: watch::Sender<Option<[u8; 32]>>,
    admissions: Arc<Admissions>,
}

impl JoinService {
    pub(super) fn new(
        parts: &Dependencies,
        context: &Context,
        certificates: &Certificates,
        authorities: &AuthorityRotation,
        removal: &NodeRemoval,
    ) -> Self {
        Self {
            context: context.clone(),
            handle: parts.handle.clone(),
            raft: parts.raft.clone(),
            tls: parts.tls.clone(),
            dialer: parts.dialer.clone(),
            certificates: Arc::new(certificates.clone()),
            authorities: Arc::new(authorities.clone()),
            removal: Arc::new(removal.clone()),
            admitted_with: watch::Sender::default(),
            admissions: Arc::new(Admissions::new(parts.raft.clone())),
        }
    }

    /// Answers a call of the join service: from a joining node, from a member that forwards a join, or from a member that needs the
    /// token.
    pub async fn answer_join(&self, caller: Caller, request: &[u8]) -> Bytes {
        if caller.node.is_some() && request == TOKEN_REQUEST {
            let answer: TokenAnswer = self.own_secret();
            return codec::encode(&answer).into();
        }
        if caller.node.is_some() && request == FULL_TOKEN_REQUEST {
            return codec::encode(&self.own_token()).into();
        }
        let reply: JoinReply = match JoinRequest::decode(request) {
            Ok(request) => self.admit(request, caller).await,
            Err(refusal) => Err(refusal),
        };
        match &reply {
            Err(refusal) if refusal.needs_newer_request() => {
                tracing::info!(caller = %caller.addr, "asking a joining node whether it runs weft 0.4.0 or later");
            }
            Err(refusal) => {
                tracing::info!(caller = %caller.addr, %refusal, "join request rejected");
            }
            Ok(_) => {}
        }
        codec::encode(&reply).into()
    }

    /// Admits a node if its token is valid and its id and name are free.
    pub async fn admit(&self, mut request: JoinRequest, caller: Caller) -> JoinReply {
        request.listen = request.address(caller.addr);
        if caller.node.is_none() && request.listen.ip() != caller.addr.ip() {
            self.check_nat(&request, caller).await?;
        }
        let leader = self.raft.leader();
        match leader.ok_or(JoinRefusal::NoLeader)? {
            leader if leader == self.context.node() => self.admit_as_leader(request).await,
            _ if caller.node.is_some() => Err(JoinRefusal::NoLeader),
            leader => self.forward(leader, &request).await,
        }
    }

    /// Refuses a node that its address does not reach, while a member cannot use a tunnel to it.
    async fn check_nat(&self, request: &JoinRequest, caller: Caller) -> Result<(), JoinRefusal> {
        let obstacle = self.obstacle_to_tunnels().await;
        let Some(obstacle) = obstacle.map_err(|_stopped| JoinRefusal::NoLeader)? else {
            return Ok(());
        };
        // Only a caller with the token may cause a connection, or learn a name.
        let token = self
            .ask_token()
            .await
            .map_err(|_unknown| JoinRefusal::NoLeader)?;
        if !secrets_match(&token.secret, &request.secret) {
            return Err(JoinRefusal::WrongToken);
        }
        // At the source address, a host with several interfaces corrects its address itself.
        let at_source = SocketAddr::new(caller.addr.ip(), request.listen.port());
        let connections = [request.listen, at_source].map(|to| Box::pin(TcpStream::connect(to)));
        match timeout(LIVENESS_TIMEOUT, select_ok(connections)).await {
            Ok(Ok(_reached)) => Ok(()),
            Ok(Err(_)) | Err(_) => Err(JoinRefusal::behind_nat(&obstacle)),
        }
    }

    /// Returns why a node behind NAT cannot join now, with the remedy.
    pub(super) async fn obstacle_to_tunnels(&self) -> Result<Option<String>, ControllerError> {
        let rows = self.handle.rows(CAPABILITIES).await?.into_iter();
        let has_paths = |name: &Name| name.as_str() == PATHS_CAPABILITY;
        let older = rows.filter(|row| !row.record.capabilities.iter().any(has_paths));
        let older: Vec<NodeId> = older.map(|row| row.key).collect();
        if !older.is_empty() {
            let names = self.context.admitted_names().await?;
            let name = |node| {
                names
                    .get(node)
                    .map_or_else(|| node.to_string(), Name::to_string)
            };
            return Ok(Some(format!(
                "the cluster has members before weft 0.4.0, which cannot use a tunnel: upgrade {}",
                list(older.iter().map(name))
            )));
        }
        let keys = self.handle.record(WIREGUARD, self.context.node()).await?;
        Ok(keys.is_none().then(|| {
            let name = self.context.own_name();
            format!("the member {name} cannot use a tunnel: `weft status` there shows why it has no WireGuard")
        }))
    }

    async fn admit_as_leader(&self, request: JoinRequest) -> JoinReply {
        let secret = self.own_secret().ok_or(JoinRefusal::NoLeader)?;
        let secret = Zeroizing::new(secret);
        if !secrets_match(&secret, &request.secret) {
            return Err(JoinRefusal::WrongToken);
        }
        let has_policy = self
            .raft
            .read(|state| any_active(state.networks().values()));
        if has_policy && !request.applies_policy() {
            return Err(JoinRefusal::needs_policy());
        }
        if !request.applies_policy() && has_tunnels(&self.handle).await == Ok(true) {
            return Err(JoinRefusal::needs_paths());
        }
        let key = key_digest(&request.csr_der).map_err(|error| JoinRefusal::Malformed {
            reason: error.to_string(),
        })?;
        if request.replaces() || request.node.is_ephemeral() {
            self.remove_predecessor(&request).await?;
        }
        let newcomer = NodeAdmission {
            node: request.node,
            name: request.name.clone(),
            key,
        };
        self.admissions.admit(newcomer).await.map_err(refusal)?;
        let joined = self.certify(&request).await?;
        tracing::info!(node = %request.node, id = %request.node, name = %request.name, address = %request.listen, "node admitted to the cluster");
        Ok(joined)
    }

    /// Removes the former node with the name of a joining node. Its certificate and keys are revoked, and its leases and vote
    /// released, as by `weft node rm`. The join token stays valid, because the joining node repeats its request with it if the
    /// answer is lost.
    ///
    /// **Invariant:** a node that is alive according to the failure detector, or that answers at its last address, is not removed.
    async fn remove_predecessor(&self, request: &JoinRequest) -> Result<(), JoinRefusal> {
        let named = self.raft.read(|state| {
            let mut members = state.members().iter();
            let found = members.find(|(_, member)| member.name == request.name);
            found.map(|(node, _)| *node)
        });
        let Some(former) = named.filter(|node| *node != request.node) else {
            return Ok(());
        };
        let may_be_alive = async || {
            let answer = self.may_be_alive(former).await;
            answer.map_err(|_stopped| JoinRefusal::NoLeader)
        };
        if !request.replaces() {
            // A program without a data directory has started again. In all other cases, the admission refuses the name.
            if former.is_ephemeral() && !may_be_alive().await? {
                propose(&self.raft, Action::RemoveMember { node: former })
                    .await
                    .map_err(refusal)?;
            }
            return Ok(());
        }
        if may_be_alive().await? {
            let name = request.name.clone();
            return Err(JoinRefusal::NotDown { name });
        }
        tracing::info!(%former, name = %request.name, by = %request.node, "a joining node replaces a node that is down");
        let id = former.to_string();
        let removal = self.removal.remove(&id, true);
        match timeout(REMOVED_WITHIN, removal).await {
            Ok(Err(error)) if !self.removal.is_removed(former) => Err(refusal(error)),
            Err(_elapsed) if !self.removal.is_removed(former) => Err(JoinRefusal::Busy),
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Returns whether a node that is to be replaced could still run.
    pub(crate) async fn may_be_alive(&self, node: NodeId) -> Result<bool, Stopped> {
        let members = self.handle.members().await?;
        let Some(member) = members.iter().find(|member| member.node == node) else {
            // An ephemeral node may be between its admission and its first datagram.
            return Ok(node.is_ephemeral());
        };
        // In a cluster of two, no third member will ever confirm a failure. The request shows that this node is not cut off.
        let has_witness = (members.iter())
            .any(|other| !other.ours && other.node != node && other.state != MemberStatus::Left);
        if member.state.is_alive() || (member.doubted && has_witness && !node.is_ephemeral()) {
            return Ok(true);
        }
        let there = self.tls.node_at(member.addr, LIVENESS_TIMEOUT).await;
        Ok(there.is_ok_and(|there| there == node))
    }

    async fn certify(&self, request: &JoinRequest) -> JoinReply {
        let ring = self.raft.read(|state| state.ring());
        let ring = ring.ok_or(JoinRefusal::NoLeader)?;
        let signed = self.certificates.sign(&request.csr_der, request.node);
        let certified = signed.map_err(|error| match error {
            TrustError::BadRequest(reason) => JoinRefusal::Malformed { reason },
            other @ (TrustError::Make { .. }
            | TrustError::BadCa(_)
            | TrustError::BadCertificate(_)
            | TrustError::NotCaSigned(_)
            | TrustError::BadCredentials(_)) => {
                tracing::error!(error = %other, "cannot issue a certificate for a joining node");
                JoinRefusal::Busy
            }
        })?;
        let members = self.handle.member_states().await;
        let members = members.map_err(|_stopped| JoinRefusal::NoLeader)?;
        Ok(JoinGrant {
            cluster: self.context.cluster(),
            ca_cert_der: certified.ca_cert_der,
            cert_der: certified.cert_der,
            ring,
            members: codec::encode(&members),
            leader: Some(self.context.node()),
        })
    }

    async fn forward(&self, leader: NodeId, request: &JoinRequest) -> JoinReply {
        let shown = digest(&request.secret);
        let request = codec::encode(request);
        let answer = self.ask_leader(leader, request.into()).await;
        let answer = answer.ok_or(JoinRefusal::NoLeader)?;
        let reply = codec::decode(&answer).unwrap_or(Err(JoinRefusal::NoLeader));
        let admitted_with = &self.admitted_with;
        match &reply {
            Ok(_) => drop(admitted_with.send_replace(Some(shown))),
            // The token was replaced since the leader last accepted it.
            Err(JoinRefusal::WrongToken) => {
                admitted_with.send_if_modified(|known| known.take_if(|it| *it == shown).is_some());
            }
            Err(_) => {}
        }
        reply
    }

    /// Returns whether a join request contains the cluster's secret, as far as this node knows it.
    pub(crate) fn contains_secret(&self, request: &[u8]) -> bool {
        let Ok(request) = JoinRequest::decode(request) else {
            return false;
        };
        match self.own_secret().map(Zeroizing::new) {
            Some(secret) => secrets_match(&secret, &request.secret),
            None => *self.admitted_with.borrow() == Some(digest(&request.secret)),
        }
    }

    /// Returns the join token. The leader's answer is preferred: another voter may not have applied the latest rotation yet.
    /// Without a leader, this node's own copy is used; no node can join until there is a leader.
    pub(super) async fn ask_token(&self) -> Result<JoinToken, ControllerError> {
        let is_leader = self.raft.leader() == Some(self.context.node());
        let asked = match is_leader {
            true => None,
            false => self.ask_leader_for_token().await,
        };
        let known = asked.or_else(|| self.own_token());
        let (secret, ca_digest) = known.ok_or(ControllerError::NoLeader)?;
        Ok(JoinToken { ca_digest, secret })
    }

    /// Repeats [`Self::ask_token`] for a while. A node that has just joined may neither know nor reach the leader yet.
    async fn wait_for_token(&self) -> Result<JoinToken, ControllerError> {
        let deadline = Instant::now() + LEADER_DEADLINE;
        let mut pauses = Backoff::new(TOKEN_PAUSES);
        loop {
            let pause = pauses.next_delay();
            match self.ask_token().await {
                Err(ControllerError::NoLeader) if Instant::now() + pause < deadline => {}
                result => return result,
            }
            sleep(pause).await;
        }
    }

    async fn ask_leader_for_token(&self) -> WholeTokenAnswer {
        let leader = self.raft.leader()?;
        let answer = self.ask_leader(leader, Bytes::from_static(FULL_TOKEN_REQUEST));
        if let Ok(known) = codec::decode::<WholeTokenAnswer>(&answer.await?) {
            return known;
        }
        // The leader runs a version without rotation of the certificate authority.
        let answer = self.ask_leader(leader, Bytes::from_static(TOKEN_REQUEST));
        let secret = codec::decode::<TokenAnswer>(&answer.await?).ok()??;
        Some((secret, self.tls.ca_digest()))
    }

    async fn ask_leader(&self, leader: NodeId, request: Bytes) -> Option<Bytes> {
        let address = self.handle.address(leader).await.ok().flatten()?;
        let call = self
            .dialer
            .call(leader, address, Service::Join, request, LEADER_DEADLINE);
        match call.await {
            Ok(answer) => Some(answer),
            Err(error) => {
                tracing::info!(%leader, %error, "no answer from the leader's join service");
                None
            }
        }
    }

    /// The secret that this node has applied; `None` if the node is no voter.
    fn own_secret(&self) -> TokenAnswer {
        self.raft.read(|state| Some(state.token_secret()?.0))
    }

    /// The secret and the authority's digest that this node has applied; `None` if the node is no voter.
    fn own_token(&self) -> WholeTokenAnswer {
        let raft = &self.raft;
        raft.read(|state| Some((state.token_secret()?.0, digest(state.ca()?.0))))
    }

    /// Returns the join token. With `rotate`, replaces its secret first, and the previous token becomes invalid.
    pub async fn token(&self, rotate: bool) -> Result<JoinToken, ControllerError> {
        self.context.require_tokens()?;
        match rotate {
            true => self.authorities.rotate_token().await,
            false => self.wait_for_token().await,
        }
    }
}

fn refusal(error: ControllerError) -> JoinRefusal {
    if let ControllerError::Refused(AllocatorError::NameTaken { name, .. }) = error {
        return JoinRefusal::NameTaken { name };
    }
    if let ControllerError::Refused(
        AllocatorError::IdTaken { .. } | AllocatorError::Removed(_) | AllocatorError::NotItsKey(_),
    ) = error
    {
        return JoinRefusal::IdTaken;
    }
    tracing::warn!(%error, "cannot admit a joining node");
    JoinRefusal::NoLeader
}
