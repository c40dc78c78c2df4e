//! Rotation of the cluster's certificate authority (CA) in a running cluster.
//!
//! [`ca_rotation`](weft_state::wire::ca_rotation) decides the steps. The leader executes them; after a failure, the next leader
//! continues. Members learn of a change from the cluster log or from the leader. They fetch the trusted authorities over TLS, from
//! voters only, and then renew their certificates with the authority that signs.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use bincode::{Decode, Encode};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};
use weft_raft::{Leadership, Raft};
use weft_state::{
    allocator::{Action, AllocatorError, Secret, TokenSecret},
    model::{Name, NodeId},
    wire::ca_rotation::{
        CaRotationPlanner, CaRotationStep, CommittedAuthorities, MemberTrust, MembersByState,
        OtherAuthority,
    },
};
use weft_transport::{
    Handle, Stopped, clock,
    streams::Tls,
    trust::{CaSigned, JoinToken, Statement, digest},
};

use super::client::TrustClient;
use crate::{
    Certificates, Context, ControllerError, Dependencies, OwnerNode,
    calls::{AskError, RequestLoad, answered, ask_all, requests::MemberRequest},
    context::{entropy, propose},
    trust::{
        certificate::hex,
        keys::{ASK_AGAIN, NEWEST_WITHIN},
    },
};

/// How often the leader checks whether a rotation is in progress.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// How long a request waits for the end of a rotation. The rotation continues without the caller.
const TIME_LIMIT: Duration = Duration::from_secs(20);

/// Answer of a voter with the certificate authorities.
#[derive(Clone, Encode, Decode)]
pub struct AuthoritiesReply {
    agreed: CommittedAuthorities,
    /// Nodes that the rotation waits for. Only the leader knows them.
    pending_members: Vec<NodeId>,
}

impl AuthoritiesReply {
    /// Creates the reply of a member that waits for no other.
    pub fn new(agreed: CommittedAuthorities) -> Self {
        let pending_members = Vec::new();
        Self {
            agreed,
            pending_members,
        }
    }
}

impl Statement for AuthoritiesReply {
    const TYPE_NAME: &'static str = "list of authorities";
}

/// Answer of the leader to a request to replace the authority.
#[derive(Encode, Decode)]
pub(crate) enum CaRotationReply {
    /// The rotation has started or was in progress.
    Begun,
    /// The node is not the leader.
    NotLeader,
    /// The leader cannot create another authority, for this reason.
    Refused(String),
    /// The cluster rejected the new authority.
    NotAgreed(AllocatorError),
}

/// `GET /v1/cluster/authority`: the CAs, and the progress of a rotation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Authority {
    /// SHA-256 of the active CA's certificate. Join tokens contain it.
    pub signs: String,
    /// The next CA. It becomes active once all live members trust it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
    /// The previous CA, while it is still trusted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub former: Option<String>,
    /// Time since the previous CA was replaced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub former_for_ms: Option<u64>,
    /// Members that the rotation waits for: live members that have not responded, then unreachable ones with an old certificate.
    pub waits_for: Vec<Name>,
}

/// Replaces the certificate authority.
#[derive(Clone)]
pub struct AuthorityRotation {
    context: Context,
    handle: Handle,
    raft: Raft,
    tls: Tls,
    trust: Arc<TrustClient>,
    certificates: Arc<Certificates>,
    certificate_lifetime: Duration,
    /// Members that the rotation waits for, while this node leads.
    pending_members: watch::Sender<BTreeSet<NodeId>>,
}

impl AuthorityRotation {
    pub(super) fn new(
        parts: &Dependencies,
        context: &Context,
        trust: &TrustClient,
        certificates: &Certificates,
    ) -> Self {
        Self {
            context: context.clone(),
            handle: parts.handle.clone(),
            raft: parts.raft.clone(),
            tls: parts.tls.clone(),
            trust: Arc::new(trust.clone()),
            certificates: Arc::new(certificates.clone()),
            certificate_lifetime: parts.lifetimes.certificate,
            pending_members: watch::Sender::default(),
        }
    }

    /// Replaces the authority or continues a rotation. Returns its state when it is complete, or after 20 seconds. With
    /// `skips_unreachable`, it does not wait for members that do not answer.
    pub async fn rotate(&self, skips_unreachable: bool) -> Result<Authority, ControllerError> {
        self.context.require_tokens()?;
        let this = self.clone();
        self.context
            .run_to_completion(async move { this.rotate_now(skips_unreachable).await })
            .await
    }

    async fn rotate_now(&self, skips_unreachable: bool) -> Result<Authority, ControllerError> {
        self.request_rotation(skips_unreachable).await?;
        let until = Instant::now() + TIME_LIMIT;
        loop {
            let newest = self.newest_authorities().await?;
            if newest.agreed.other.is_none() || Instant::now() >= until {
                return self.rotation_status(newest).await;
            }
            sleep(ASK_AGAIN).await;
        }
    }

    /// Returns the authority that signs, and the state of a rotation.
    pub async fn change(&self) -> Result<Authority, ControllerError> {
        self.context.require_tokens()?;
        let newest = self.newest_authorities().await?;
        self.rotation_status(newest).await
    }

    async fn rotation_status(
        &self,
        newest: AuthoritiesReply,
    ) -> Result<Authority, ControllerError> {
        let AuthoritiesReply {
            agreed,
            pending_members,
        } = newest;
        let names = self
            .context
            .names_of(pending_members.into_iter().collect())
            .await?;
        let fingerprint = |cert_der: &[u8]| hex(&digest(cert_der));
        let mut change = Authority {
            signs: fingerprint(&agreed.signs),
            next: None,
            former: None,
            former_for_ms: None,
            waits_for: names.into_iter().collect(),
        };
        match &agreed.other {
            None => {}
            Some(OtherAuthority::Next { cert_der, .. }) => {
                change.next = Some(fingerprint(cert_der));
            }
            Some(OtherAuthority::Former {
                cert_der, since, ..
            }) => {
                change.former = Some(fingerprint(cert_der));
                change.former_for_ms = Some(clock::wall().0.saturating_sub(since.0));
            }
        }
        Ok(change)
    }

    /// Asks the leader to start a rotation.
    async fn request_rotation(&self, skips_unreachable: bool) -> Result<(), ControllerError> {
        let leader = self.raft.leader().ok_or(ControllerError::NoLeader)?;
        let answer = if leader == self.context.node() {
            self.begin_ca_rotation(skips_unreachable).await
        } else {
            let address = self.handle.address(leader).await?;
            let peer = (leader, address.ok_or(ControllerError::NoLeader)?);
            let request = MemberRequest::RotateCa { skips_unreachable };
            let answer = self.trust.ask(peer, &request).await;
            answer.map_err(|_unanswered| ControllerError::NoLeader)?
        };
        match answer {
            CaRotationReply::Begun => Ok(()),
            CaRotationReply::NotLeader => Err(ControllerError::NoLeader),
            CaRotationReply::NotAgreed(refused) => Err(ControllerError::Refused(refused)),
            CaRotationReply::Refused(reason) => {
                let name = self.context.admitted_names().await?.remove(&leader);
                let leader = OwnerNode { node: leader, name };
                Err(ControllerError::NoAuthority { leader, reason })
            }
        }
    }

    /// Creates and announces the next authority, unless a rotation is in progress.
    pub(crate) async fn begin_ca_rotation(&self, skips_unreachable: bool) -> CaRotationReply {
        let Some(present) = self.certificates.authority().filter(|_| self.is_leader()) else {
            return CaRotationReply::NotLeader;
        };
        let (next, cross_der) = match present.successor(self.context.cluster()) {
            Ok(made) => made,
            Err(error) => {
                tracing::error!(%error, "cannot create a certificate authority");
                return CaRotationReply::Refused(error.to_string());
            }
        };
        let announced = propose(
            &self.raft,
            Action::AnnounceAuthority {
                cert_der: next.cert_der,
                key_der: Secret(next.key_der.to_vec()),
                cross_der,
                skips_unreachable,
            },
        );
        let begun = match announced.await {
            Err(ControllerError::Refused(AllocatorError::AuthoritiesChanged))
                if skips_unreachable =>
            {
                ignore_conflict(propose(&self.raft, Action::ForceCaRotation).await)
            }
            announced => ignore_conflict(announced),
        };
        match begun {
            Ok(()) => CaRotationReply::Begun,
            Err(ControllerError::Refused(refused)) => CaRotationReply::NotAgreed(refused),
            Err(older @ ControllerError::Older(_)) => CaRotationReply::Refused(older.to_string()),
            Err(_unavailable) => CaRotationReply::NotLeader,
        }
    }

    fn is_leader(&self) -> bool {
        self.raft.leader() == Some(self.context.node())
    }

    /// Executes the steps of [`CaRotationPlanner`] while this node leads.
    pub(crate) async fn lead_ca_rotation(self) -> Result<(), Stopped> {
        let mut change: Option<CaRotationPlanner> = None;
        loop {
            let agreed = self.committed_authorities().filter(|_| self.is_leader());
            let under_way = agreed.filter(|agreed| agreed.other.is_some() || change.is_some());
            let Some(agreed) = under_way else {
                change = None;
                self.pending_members.send_replace(BTreeSet::new());
                let leads = |it: &Leadership| it.leader == Some(self.context.node());
                let mut leadership = self.raft.leadership();
                if leadership.wait_for(leads).await.is_err() {
                    return Ok(());
                }
                clock::next_tick(CHECK_INTERVAL).await;
                continue;
            };
            let life = self.certificate_lifetime;
            let machine = change.get_or_insert_with(|| CaRotationPlanner::new(life));
            match self.execute_step(machine, &agreed).await {
                Ok(true) => {}
                Ok(false) => change = None,
                Err(error) => {
                    tracing::warn!(%error, "rotation of the certificate authority failed, retrying");
                    sleep(CHECK_INTERVAL).await;
                }
            }
        }
    }

    /// Executes one step. Returns whether more follow.
    async fn execute_step(
        &self,
        change: &mut CaRotationPlanner,
        agreed: &CommittedAuthorities,
    ) -> Result<bool, ControllerError> {
        let others = self.trust.live_others().await?;
        let present = self.members_by_state(&others);
        let version = agreed.version;
        match change.step(agreed, &present, self.context.time()) {
            CaRotationStep::Distribute(members) => {
                self.pending_members.send_replace(members.clone());
                for (node, has) in self.distribute_authorities(members, &others, version).await {
                    change.handle_trust(node, has);
                }
            }
            CaRotationStep::Promote => {
                let token = JoinToken::random([0; 32], &mut entropy());
                let secret = TokenSecret(token.secret);
                ignore_conflict(
                    propose(&self.raft, Action::PromoteAuthority { version, secret }).await,
                )?;
                tracing::info!(
                    "new certificate authority is active; earlier join tokens are invalid"
                );
            }
            CaRotationStep::Retire => {
                ignore_conflict(propose(&self.raft, Action::RetireAuthority { version }).await)?;
                tracing::info!("previous certificate authority removed");
            }
            CaRotationStep::Wait(pause, members) => {
                self.pending_members.send_replace(members);
                sleep(pause).await;
            }
            CaRotationStep::Done => return Ok(false),
        }
        Ok(true)
    }

    fn members_by_state(&self, others: &BTreeMap<NodeId, SocketAddr>) -> MembersByState {
        let members = self.raft.read(|state| {
            let members = state.members().keys();
            members.copied().collect::<BTreeSet<_>>()
        });
        let is_live = |node: &NodeId| *node == self.context.node() || others.contains_key(node);
        let (live, away) = members.into_iter().partition(is_live);
        MembersByState { live, away }
    }

    /// Asks members to trust the committed authorities. Returns the state of the members that answered.
    async fn distribute_authorities(
        &self,
        members: BTreeSet<NodeId>,
        others: &BTreeMap<NodeId, SocketAddr>,
        version: u64,
    ) -> BTreeMap<NodeId, MemberTrust> {
        let nodes = members.into_iter().map(|node| (node, Some(node)));
        let ask = |node| async move {
            if node == self.context.node() {
                let own = self.update_trust(version, node).await;
                return own.map_err(|error| AskError::Failed(error.to_string()));
            }
            let address = *others.get(&node).ok_or(AskError::Down)?;
            self.trust
                .ask((node, address), &MemberRequest::Trust(version))
                .await
        };
        answered(ask_all(nodes, RequestLoad::CallsLeader, ask).await)
    }

    /// Trusts this version of the authorities or a later one, renews the certificate if necessary, and returns the state of this
    /// node.
    pub(crate) async fn update_trust(
        &self,
        version: u64,
        from: NodeId,
    ) -> Result<MemberTrust, ControllerError> {
        if self.trust.own_credentials().await?.trusts_version() < version {
            let leader = self.raft.leader().unwrap_or(from);
            self.fetch_authorities(leader).await?;
        }
        if self.trust.is_superseded()
            && let Err(error) = self.certificates.renew().await
        {
            tracing::warn!(%error, "cannot renew the certificate with the new authority, retrying");
        }
        let credentials = self.trust.own_credentials().await?;
        Ok(MemberTrust {
            version: credentials.trusts_version(),
            certified: !credentials.is_superseded(),
        })
    }

    /// Fetches the committed authorities from a voter, and trusts them.
    pub(super) async fn fetch_authorities(&self, voter: NodeId) -> Result<(), ControllerError> {
        if let Some(known) = self.authorities_of(voter).await? {
            self.adopt_authorities(known.agreed).await?;
        }
        Ok(())
    }

    async fn authorities_of(
        &self,
        voter: NodeId,
    ) -> Result<Option<AuthoritiesReply>, ControllerError> {
        if voter == self.context.node() {
            return Ok(self.own_authorities());
        }
        match self.handle.address(voter).await? {
            Some(address) => self.authorities_from((voter, address)).await,
            None => Ok(None),
        }
    }

    /// Asks the node at an address, or the leader that it names. Accepts only a list that the signing authority has signed.
    async fn authorities_from(
        &self,
        peer: (NodeId, SocketAddr),
    ) -> Result<Option<AuthoritiesReply>, ControllerError> {
        let asked = self.trust.ask_voter(peer, &MemberRequest::Authorities);
        let Some(known): Option<CaSigned<AuthoritiesReply>> = asked.await else {
            return Ok(None);
        };
        let credentials = self.trust.own_credentials().await?;
        let agreed = known.claimed().agreed.clone();
        let signs = agreed.signs.clone();
        let is_known = credentials.trusted().contains(&&*signs);
        let checked = match is_known {
            true => Ok(()),
            // This node does not trust the signing authority yet. A trusted authority must have signed it.
            false => credentials.trusting(agreed).map(|_changed| ()),
        };
        match checked.and_then(|()| known.check(self.context.cluster(), &[&signs])) {
            Ok(known) => Ok(Some(known)),
            Err(error) => {
                tracing::warn!(node = %peer.0, %error, "rejected the node's list of certificate authorities");
                Ok(None)
            }
        }
    }

    /// Fetches the committed authorities from the node at an address, and trusts them.
    #[doc(hidden)]
    pub async fn fetch_authorities_from(
        &self,
        peer: (NodeId, SocketAddr),
    ) -> Result<(), ControllerError> {
        match self.authorities_from(peer).await? {
            Some(known) => self.adopt_authorities(known.agreed).await,
            None => Ok(()),
        }
    }

    /// The committed authorities, and the nodes that this node waits for; `None` if it is no voter.
    pub(crate) fn own_authorities(&self) -> Option<AuthoritiesReply> {
        let agreed = self.committed_authorities()?;
        let pending_members = self.pending_members.borrow().iter().copied().collect();
        Some(AuthoritiesReply {
            agreed,
            pending_members,
        })
    }

    fn committed_authorities(&self) -> Option<CommittedAuthorities> {
        let raft = &self.raft;
        let is_voter = raft.status().voters.contains(&self.context.node());
        is_voter.then(|| raft.read(|state| state.authorities()))?
    }

    /// Repeats the request until a confirmed leader answers: a restarted voter may have an older state.
    async fn newest_authorities(&self) -> Result<AuthoritiesReply, ControllerError> {
        let asked = timeout(NEWEST_WITHIN, async {
            loop {
                if let Some(confirmed) = self.raft.confirmed().await
                    && let Some(known) = self.authorities_of(confirmed.leader).await?
                {
                    return Ok(known);
                }
                sleep(ASK_AGAIN).await;
            }
        });
        asked.await.unwrap_or(Err(ControllerError::NoLeader))
    }

    /// Returns the digest of the authority that signs, for a new token.
    pub(super) async fn signing_authority(&self) -> Result<[u8; 32], ControllerError> {
        let leader = self.raft.leader().ok_or(ControllerError::NoLeader)?;
        let known = self.authorities_of(leader).await?;
        // Without an answer, the leader runs a version that never changes the authority.
        Ok(known.map_or_else(|| self.tls.ca_digest(), |known| digest(&known.agreed.signs)))
    }

    /// Trusts other authorities if they are newer than the current ones. Stores them on disk first.
    async fn adopt_authorities(&self, agreed: CommittedAuthorities) -> Result<(), ControllerError> {
        let this = self.clone();
        let change = async move { this.adopt_authorities_now(agreed).await };
        self.trust.run_change(Box::pin(change)).await?
    }

    async fn adopt_authorities_now(
        &self,
        agreed: CommittedAuthorities,
    ) -> Result<(), ControllerError> {
        let credentials = self.trust.own_credentials().await?;
        if credentials.trusts_version() >= agreed.version {
            return Ok(());
        }
        let version = agreed.version;
        match credentials.trusting(agreed) {
            Ok(changed) => {
                tracing::debug!(version, "trusting a new list of certificate authorities");
                self.trust.replace_credentials(changed).await
            }
            Err(error) => {
                tracing::warn!(version, %error, "rejected a new list of certificate authorities");
                Ok(())
            }
        }
    }

    /// Replaces the secret of the join token. The previous token becomes invalid.
    pub(super) async fn rotate_token(&self) -> Result<JoinToken, ControllerError> {
        let token = JoinToken::random(self.signing_authority().await?, &mut entropy());
        let secret = TokenSecret(token.secret);
        propose(&self.raft, Action::RotateToken { secret }).await?;
        Ok(token)
    }
}

/// Ignores a conflict: another node has executed the step, and the next iteration reads its result.
fn ignore_conflict<T>(proposed: Result<T, ControllerError>) -> Result<(), ControllerError> {
    match proposed {
        Ok(_) | Err(ControllerError::Refused(AllocatorError::AuthoritiesChanged)) => Ok(()),
        Err(error) => Err(error),
    }
}
