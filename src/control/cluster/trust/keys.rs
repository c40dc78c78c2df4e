//! The keyring of datagram keys: rotated through Raft, and fetched by every node over TLS, from voters only.
//!
//! [`key_rotation`](weft_state::wire::key_rotation) decides the steps of a rotation. Gossip never carries keys: the cluster log
//! contains the version of the keyring, and a node with an older one asks a voter. Only voters answer, because they already have
//! the key of the certificate authority. A voter proves its role with the authority's signature; a member that only claims to be a
//! voter or leader cannot sign.
//!
//! A node that missed several rotations cannot communicate and receives no cluster log. It notices datagrams that it cannot
//! decrypt, or that it has no live peer, and then asks all members that it knows until a voter answers.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};
use weft_raft::Raft;
use weft_state::{
    allocator::{Action, ActionResult, Allocator, AllocatorError},
    model::{Name, NodeId},
    tables::KEYS,
    wire::{
        key_rotation::{KeyRotationGoal, KeyRotationPlanner, KeyRotationStep, is_due},
        keyring::{ClusterKey, CommittedKeyring, KeyId},
    },
};
use weft_transport::{
    Backoff, Handle, RowEvent, Stopped, clock,
    trust::{CaSigned, Statement, TrustError},
};

use super::client::TrustClient;
use crate::{
    AuthorityRotation, Certificate, Certificates, Context, ControllerError, Dependencies,
    calls::{
        RequestLoad, answer_by, answered, ask_all,
        requests::{MemberRequest, VoterReply},
    },
    context::{entropy, local_store::LocalStore, propose},
};

/// Minimum and maximum interval at which the leader checks whether a rotation is due.
const CHECK_INTERVAL: (Duration, Duration) = (Duration::from_secs(1), Duration::from_mins(1));
/// Time limit for the leader's answer with its keyring, and delay before a retry.
pub(super) const NEWEST_WITHIN: Duration = Duration::from_secs(10);
pub(super) const ASK_AGAIN: Duration = Duration::from_millis(200);
/// Interval of the check for missing keys, its maximum after checks without a result, the maximum for a node without live peers,
/// and the number of peers to ask. These limits apply because any host can send datagrams that cause such a check.
const MISSING_KEY_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const MISSING_KEY_INTERVAL: Duration = Duration::from_mins(1);
const MISSING_KEY_INTERVAL_ALONE: Duration = Duration::from_secs(5);
const ASKED_MAX: usize = 8;

/// Result of a key rotation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct KeyRotationReport {
    /// Id of the new active key.
    pub primary: u8,
    /// Whether the previous keys are rejected now.
    pub retired: bool,
    /// Live members that have not fetched the new key in time; they fetch it later.
    pub behind: Vec<Name>,
}

/// `GET /v1/keys`: ids of the datagram keys on this node. The keys themselves are never returned.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Keys {
    /// Version of the keyring; equal on nodes with the same keys.
    pub version: u64,
    /// Id of the active key, which encrypts datagrams.
    pub primary: u8,
    /// Ids of all accepted keys, the active one first.
    pub keys: Vec<u8>,
    /// This node's certificate.
    #[serde(default)]
    pub certificate: Option<Certificate>,
}

/// Rotates the keys of datagrams, and fetches them.
#[derive(Clone)]
pub struct DatagramKeys {
    context: Context,
    handle: Handle,
    raft: Raft,
    store: LocalStore,
    trust: Arc<TrustClient>,
    certificates: Arc<Certificates>,
    authorities: Arc<AuthorityRotation>,
    /// How long a key encrypts new datagrams.
    lifetime: Duration,
    /// Only one rotation at a time.
    rotating: Arc<tokio::sync::Mutex<()>>,
}

impl DatagramKeys {
    pub(super) fn new(
        parts: &Dependencies,
        context: &Context,
        trust: &TrustClient,
        certificates: &Certificates,
        authorities: &AuthorityRotation,
    ) -> Self {
        Self {
            context: context.clone(),
            handle: parts.handle.clone(),
            raft: parts.raft.clone(),
            store: LocalStore::new(&parts.store),
            trust: Arc::new(trust.clone()),
            certificates: Arc::new(certificates.clone()),
            authorities: Arc::new(authorities.clone()),
            lifetime: parts.lifetimes.datagram_key,
            rotating: Arc::default(),
        }
    }

    /// Returns the keyring of this node.
    pub async fn ring(&self) -> Result<Keys, ControllerError> {
        let ring = self.own_ring().await?;
        Ok(Keys {
            version: ring.version,
            primary: ring.keys.primary().0.0,
            keys: ring.keys.keys().map(|(id, _)| id.0).collect(),
            certificate: Some(self.certificates.current()),
        })
    }

    /// Rotates the datagram keys. With `retire`, datagrams with previous keys are rejected afterwards.
    pub async fn rotate(&self, retire: bool) -> Result<KeyRotationReport, ControllerError> {
        self.context.require_tokens()?;
        let this = self.clone();
        let goal = if retire {
            KeyRotationGoal::Replace
        } else {
            KeyRotationGoal::Rotate
        };
        self.context
            .run_to_completion(async move { this.rotate_now(goal).await })
            .await
    }

    /// Executes the steps of [`KeyRotationPlanner`].
    pub(super) async fn rotate_now(
        &self,
        goal: KeyRotationGoal,
    ) -> Result<KeyRotationReport, ControllerError> {
        let _one = self.rotating.lock().await;
        let mut rotation = KeyRotationPlanner::new(goal, self.context.now());
        loop {
            let ring = self.newest_ring().await?;
            let others = self.trust.live_others().await?;
            let members = others.keys().copied().collect();
            match rotation.step(&ring, &members, self.context.now()) {
                KeyRotationStep::Add => {
                    let key = ClusterKey::random(&mut entropy());
                    let ActionResult::Key(id) = propose(&self.raft, Action::AddKey { key }).await?
                    else {
                        return Err(ControllerError::Broken(
                            "the cluster added a key without an id",
                        ));
                    };
                    rotation.handle_added(id);
                }
                KeyRotationStep::Distribute {
                    version,
                    members_behind,
                    within,
                } => {
                    let is_behind = |(node, _): &(NodeId, _)| members_behind.contains(node);
                    let behind = others.into_iter().filter(is_behind).collect();
                    for (node, has) in self.distribute(behind, version, within).await {
                        rotation.handle_version(node, has);
                    }
                }
                KeyRotationStep::Promote(id) => self.promote(id).await?,
                KeyRotationStep::Retire => {
                    propose(&self.raft, Action::RetireKeys).await?;
                }
                KeyRotationStep::Pause(pause) => sleep(pause).await,
                KeyRotationStep::Done(key) => {
                    let behind = rotation.behind(ring.version, &members);
                    return self.rotated(key, goal, behind).await;
                }
                KeyRotationStep::Overtaken => return Err(ControllerError::Overtaken),
            }
        }
    }

    async fn promote(&self, id: KeyId) -> Result<(), ControllerError> {
        match propose(&self.raft, Action::PromoteKey { id }).await {
            // A newer key is primary already. The next iteration reads the new keyring.
            Ok(_) | Err(ControllerError::Refused(AllocatorError::NoSuchKey(_))) => Ok(()),
            Err(error) => Err(error),
        }
    }

    async fn rotated(
        &self,
        key: KeyId,
        goal: KeyRotationGoal,
        behind: BTreeSet<NodeId>,
    ) -> Result<KeyRotationReport, ControllerError> {
        let retired = goal == KeyRotationGoal::Replace;
        tracing::info!(key = key.0, retired, "datagram keys rotated");
        Ok(KeyRotationReport {
            primary: key.0,
            retired,
            behind: self.context.names_of(behind).await?.into_iter().collect(),
        })
    }

    /// Fetches the keyring from the leader, and returns the newest one that this node has.
    async fn newest_ring(&self) -> Result<CommittedKeyring, ControllerError> {
        let fetched = timeout(NEWEST_WITHIN, async {
            loop {
                if let Some(confirmed) = self.raft.confirmed().await
                    && self.fetch_from_node(confirmed.leader).await?
                {
                    return self.own_ring().await;
                }
                sleep(ASK_AGAIN).await;
            }
        });
        let in_time = fetched.await;
        in_time.unwrap_or(Err(ControllerError::NoLeader))
    }

    /// Asks members to fetch a version of the keyring. Returns the versions of the members that answered in time.
    async fn distribute(
        &self,
        peers: Vec<(NodeId, SocketAddr)>,
        version: u64,
        within: Duration,
    ) -> BTreeMap<NodeId, u64> {
        let deadline = Instant::now() + within;
        let request = &MemberRequest::Fetch(version);
        let nodes = peers.into_iter().map(|peer| (peer.0, Some(peer)));
        let ask = |peer| answer_by(deadline, self.trust.ask::<u64>(peer, request));
        answered(ask_all(nodes, RequestLoad::CallsLeader, ask).await)
    }

    pub(crate) async fn voter_answer<T>(&self, known: Option<T>) -> VoterReply<T> {
        if let Some(known) = known {
            return VoterReply::Has(known);
        }
        let Some(leader) = self.raft.leader() else {
            return VoterReply::Unknown;
        };
        match self.handle.address(leader).await {
            Ok(Some(address)) => VoterReply::Ask(leader, address),
            Ok(None) | Err(Stopped) => VoterReply::Unknown,
        }
    }

    /// Signs data of a voter with the key of the certificate authority.
    pub(crate) fn ca_signed<T: Statement>(&self, known: Option<T>) -> Option<CaSigned<T>> {
        match CaSigned::sign(
            &self.certificates.authority()?,
            self.context.cluster(),
            known?,
        ) {
            Ok(ca_signed) => Some(ca_signed),
            Err(error) => {
                tracing::error!(%error, "cannot sign the keyring or the list of authorities: members will not receive it");
                None
            }
        }
    }

    /// The keyring that this node has applied; `None` if it is no voter.
    pub(crate) fn committed_ring(&self) -> Option<CommittedKeyring> {
        let raft = &self.raft;
        let is_voter = raft.status().voters.contains(&self.context.node());
        is_voter.then(|| raft.read(|state| state.ring()))?
    }

    /// Fetches and adopts the keyring of a node. Returns whether the node had one.
    pub(super) async fn fetch_from_node(&self, node: NodeId) -> Result<bool, ControllerError> {
        if node == self.context.node() {
            return match self.committed_ring() {
                Some(ring) => self.adopt_ring(ring).await.map(|()| true),
                None => Ok(false),
            };
        }
        match self.handle.address(node).await? {
            Some(address) => self.fetch_from((node, address)).await,
            None => Ok(false),
        }
    }

    /// Fetches the keyring from the node at an address, or from the leader that it names. Adopts it if a voter has signed it.
    #[doc(hidden)]
    pub async fn fetch_from(&self, peer: (NodeId, SocketAddr)) -> Result<bool, ControllerError> {
        let asked = self.trust.ask_voter(peer, &MemberRequest::Ring);
        let Some(ring) = asked.await else {
            return Ok(false);
        };
        if let Ok(ring) = self.verify_ring(&ring).await? {
            return self.adopt_ring(ring).await.map(|()| true);
        }
        // After a long absence, this node must first learn which authority signs now.
        self.authorities.fetch_authorities_from(peer).await?;
        match self.verify_ring(&ring).await? {
            Ok(ring) => self.adopt_ring(ring).await.map(|()| true),
            Err(error) => {
                tracing::warn!(node = %peer.0, %error, "rejected a keyring without a valid signature of a voter");
                Ok(false)
            }
        }
    }

    async fn verify_ring(
        &self,
        ring: &CaSigned<CommittedKeyring>,
    ) -> Result<Result<CommittedKeyring, TrustError>, ControllerError> {
        let credentials = self.trust.own_credentials().await?;
        let checked = ring.clone();
        Ok(checked.check(self.context.cluster(), &credentials.trusted()))
    }

    #[doc(hidden)]
    pub async fn own_ring(&self) -> Result<CommittedKeyring, ControllerError> {
        Ok(self.trust.own_identity().await?.ring)
    }

    /// Uses a keyring if it is newer than the current one. Stores it on disk first, so that a restart does not restore the older
    /// one. A different keyring with the same version replaces the current one, which came unsigned with the join.
    async fn adopt_ring(&self, ring: CommittedKeyring) -> Result<(), ControllerError> {
        let this = self.clone();
        let change = async move { this.adopt_ring_now(ring).await };
        self.trust.run_change(Box::pin(change)).await?
    }

    async fn adopt_ring_now(&self, ring: CommittedKeyring) -> Result<(), ControllerError> {
        let newer = ring.clone();
        let written = self.store.access(move |store| match store.identity()? {
            Some(mut identity)
                if identity.ring.version <= newer.version && identity.ring != newer =>
            {
                identity.ring = newer;
                store.set_identity(&identity).map(|()| true)
            }
            Some(_) | None => Ok(false),
        });
        if written.await? {
            tracing::debug!(
                version = ring.version,
                primary = ring.keys.primary().0.0,
                "new datagram keys adopted"
            );
            self.handle.set_keyring(ring.keys).await?;
        }
        Ok(())
    }

    /// Fetches the keyring and the authorities after each change in the cluster log. Retries until a voter answers.
    pub(crate) async fn follow_keys(self) -> Result<(), Stopped> {
        let mut watcher = self.handle.watch_table(KEYS);
        loop {
            if watcher.next().await? == RowEvent::Synced {
                continue;
            }
            let mut backoff = Backoff::new((ASK_AGAIN, MISSING_KEY_INTERVAL_ALONE));
            while !self.renew_from_leader().await {
                backoff.wait().await;
            }
        }
    }

    /// Fetches the keyring and the authorities from the leader. Returns whether the leader had them.
    async fn renew_from_leader(&self) -> bool {
        let Some(leader) = self.raft.leader() else {
            return false;
        };
        let fetched = async {
            self.authorities.fetch_authorities(leader).await?;
            self.fetch_from_node(leader).await
        };
        match fetched.await {
            Ok(has) => has,
            // The caller notices the stop with its next call.
            Err(ControllerError::Stopped) => true,
            Err(error) => {
                tracing::warn!(%error, "cannot fetch datagram keys and certificate authorities, retrying");
                false
            }
        }
    }

    /// Requests the keyring if peers use an unknown key, an unknown authority has signed data, or no peer is alive.
    pub(crate) async fn ask_for_keys(self) -> Result<(), Stopped> {
        let (mut seen, mut pause) = (0, MISSING_KEY_CHECK_INTERVAL);
        let mut rejected = self.handle.messages_with_unknown_key();
        let mut changed = self.handle.members_changed();
        loop {
            clock::next_tick(pause).await;
            changed.mark_unchanged();
            let unknown = *rejected.borrow_and_update();
            let is_alone = self.handle.live_member(0).await?.is_none()
                && self.handle.member_states().await?.len() > 1;
            if unknown == std::mem::replace(&mut seen, unknown) && !is_alone {
                pause = MISSING_KEY_CHECK_INTERVAL;
                let woken = tokio::select! {
                    woken = rejected.changed() => woken,
                    woken = changed.changed() => woken,
                };
                woken.map_err(|_closed| Stopped)?;
                continue;
            }
            let interval = if is_alone {
                MISSING_KEY_INTERVAL_ALONE
            } else {
                MISSING_KEY_INTERVAL
            };
            pause = (pause * 2).min(interval);
            let members = self.handle.members().await?;
            let others = members.iter().filter(|member| !member.ours);
            let mut others: Vec<_> = others.map(|member| (member.node, member.addr)).collect();
            let first = usize::try_from(clock::seed() % others.len().max(1) as u64).unwrap_or(0);
            others.rotate_left(first);
            others.truncate(ASKED_MAX);
            for peer in others {
                match self.fetch_from(peer).await {
                    Ok(true) => break, // The keyring of the voters, newer or not.
                    Ok(false) => {}
                    Err(error) => tracing::warn!(%error, "cannot fetch the datagram keys"),
                }
            }
        }
    }

    /// Rotates the keys when it is due, while this node leads.
    pub(crate) async fn rotate_when_due(self) -> Result<(), Stopped> {
        let since = clock::wall();
        let life = self.lifetime;
        loop {
            sleep((life / 10).clamp(CHECK_INTERVAL.0, CHECK_INTERVAL.1)).await;
            if self.raft.leader() != Some(self.context.node()) {
                continue;
            }
            // Without an earlier rotation, the first one is due one key lifetime after the leader's start.
            let agreed = self.raft.read(|state| {
                let added = state.rotated().map_or(since, |at| at.wall());
                Some((state.ring()?, added))
            });
            // A recovery may have brought back keys that were retired.
            let are_old = |state: &Allocator| {
                state
                    .recovered()
                    .is_some_and(|at| Some(at) >= state.rotated())
            };
            let goal = match agreed {
                Some(_) if self.raft.read(are_old) => KeyRotationGoal::Replace,
                Some((ring, added)) if is_due(&ring, added, clock::wall(), life) => {
                    KeyRotationGoal::Rotate
                }
                Some(_) | None => continue,
            };
            if let Err(error) = self.rotate_now(goal).await {
                tracing::warn!(%error, "key rotation failed, retrying");
            }
        }
    }

    /// Fetches the keyring from the leader if the own one is older than `version`. Returns the own version afterwards.
    pub(crate) async fn update_ring(
        &self,
        version: u64,
        from: NodeId,
    ) -> Result<u64, ControllerError> {
        if self.own_ring().await?.version < version {
            self.fetch_from_node(self.raft.leader().unwrap_or(from))
                .await?;
        }
        Ok(self.own_ring().await?.version)
    }
}
