//! Starts the allocator inside a running cluster with a shared secret, and reports a second one.
//!
//! Only the [founding id](weft_state::wire::founding) keeps two allocators apart. The checks here make a second one rare: all members
//! with a disk and all seeds must answer, and of concurrent starts, one member lets only one continue.

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock, PoisonError, Weak},
    time::Duration,
};

use tokio::time::{Instant, sleep, timeout, timeout_at};
use tracing_mutex::stdsync::Mutex;
use weft_agent::search::SeedSearch;
use weft_raft::{ProposeError, Raft};
use weft_state::{
    allocator::{Action, AllocatorError},
    diagnosis::list,
    front_end::FrontEnd,
    ipam::DefaultPools,
    membership::MemberStatus,
    model::{NetworkId, NodeId},
    tables::{ENCRYPTION, LEADER, POOLS},
    wire::founding::FoundingId,
};
use weft_store::Store;
use weft_transport::{Backoff, Handle, Stopped};

use crate::{
    Code, Context, ControllerError, Dependencies, Failure, MemberDirectory, NamedMember,
    calls::{ClusterClient, RequestLoad, answered, ask_all, requests::MemberRequest},
    context::{entropy, local_store::LocalStore, proposal_error},
};

/// How long a start waits for the leader of an existing allocator.
const LEADER_WITHIN: Duration = Duration::from_secs(10);
/// How long a start waits for the other members to receive the leader. Later ones receive it as any other entry.
const SPREAD_WITHIN: Duration = Duration::from_secs(3);
/// For how long no other node gets the permit to start an allocator.
const PERMIT_FOR: Duration = Duration::from_secs(15);
/// Time limit for the answer to a request for the permit.
const ANSWER_WITHIN: Duration = Duration::from_secs(3);
/// Interval at which a start repeats that request.
const ASK_EVERY: Duration = Duration::from_millis(250);
/// Time after the start of this node in which the members find it, if it is their seed. Its own seeds may not lead to them.
const FOUND_WITHIN: Duration = Duration::from_secs(8);
/// Interval of the checks while a start waits.
const CHECK_EVERY: Duration = Duration::from_millis(20);
/// First and maximum pause before the first commands are proposed again.
const RETRY: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(5));

/// The settings of a new allocator, as those of `weft init`.
#[derive(Clone, Debug, Default)]
#[doc(hidden)]
pub struct AllocatorSettings {
    pub pools: Option<DefaultPools>,
    pub is_encrypted: bool,
}

/// Why no allocator was started.
#[derive(Debug, thiserror::Error)]
#[doc(hidden)]
pub enum AllocatorStartError {
    #[error(
        "this node has no data directory, and the allocator needs one: start it on another member"
    )]
    NoDisk,
    #[error(
        "{}, so the cluster may have an allocator that this node does not see: repeat this when all answer, or use {} if none of them has one", .0, .1.force_allocator
    )]
    Unanswered(String, &'static FrontEnd),
    #[error(
        "the cluster has an allocator already, with other settings: repeat this without them; `weft ipam pools` and `weft network encrypt` change them"
    )]
    OtherSettings,
    #[error(
        "the cluster has an allocator already, but no leader: start its voters, or use `weft cluster recover` or `weft cluster restore`; if all its data is lost, stop all nodes, and empty their data directories"
    )]
    NoLeader,
    #[error(transparent)]
    Controller(#[from] ControllerError),
}

#[doc(hidden)]
impl From<AllocatorStartError> for Failure {
    fn from(error: AllocatorStartError) -> Self {
        let code = match error {
            AllocatorStartError::Controller(error) => return error.into(),
            AllocatorStartError::NoDisk => Code::Invalid,
            AllocatorStartError::Unanswered(..) => Code::NotReady,
            AllocatorStartError::OtherSettings => Code::Founded,
            AllocatorStartError::NoLeader => Code::NoLeader,
        };
        Self::new(code, error.to_string())
    }
}

impl From<Stopped> for AllocatorStartError {
    fn from(stopped: Stopped) -> Self {
        Self::Controller(stopped.into())
    }
}

/// See the [module](self).
#[doc(hidden)]
pub struct AllocatorStart {
    context: Context,
    handle: Handle,
    raft: Raft,
    store: LocalStore,
    cluster: ClusterClient,
    members: MemberDirectory,
    seeds: OnceLock<Weak<SeedSearch>>,
    /// The node that has received the permit from this one last, and when.
    permit: Mutex<Option<(NodeId, Instant)>>,
    started: Instant,
    /// Only one start at a time.
    starting: tokio::sync::Mutex<()>,
}

impl AllocatorStart {
    pub(super) fn new(
        parts: &Dependencies,
        context: &Context,
        members: &MemberDirectory,
    ) -> Arc<Self> {
        Arc::new(Self {
            context: context.clone(),
            handle: parts.handle.clone(),
            raft: parts.raft.clone(),
            store: LocalStore::new(&parts.store),
            cluster: ClusterClient::new(parts, context),
            members: members.clone(),
            seeds: OnceLock::new(),
            permit: Mutex::default(),
            started: Instant::now(),
            starting: tokio::sync::Mutex::default(),
        })
    }

    /// Must be called before the node answers requests.
    pub fn set_seed_check(&self, seeds: Weak<SeedSearch>) {
        self.seeds.get_or_init(|| seeds);
    }

    /// Starts the allocator unless the cluster has one, and waits for a leader. Returns whether it has started one.
    pub async fn start(
        self: &Arc<Self>,
        settings: AllocatorSettings,
        is_forced: bool,
    ) -> Result<bool, AllocatorStartError> {
        if let Some(pools) = &settings.pools {
            pools.check_ranges().map_err(ControllerError::from)?;
        }
        let this = self.clone();
        let started = async move { this.start_now(&settings, is_forced).await };
        self.context.run_in_task(Box::pin(started)).await?
    }

    async fn start_now(
        &self,
        settings: &AllocatorSettings,
        is_forced: bool,
    ) -> Result<bool, AllocatorStartError> {
        let starting = self.starting.lock().await;
        let is_new = self.may_start(is_forced).await? && self.begin(settings).await?;
        if is_new {
            self.context.mark_allocator_started();
        }
        self.commit_pending().await?;
        drop(starting);
        match self.context.until_confirmed(LEADER_WITHIN).await {
            Err(ControllerError::NoLeader) => return Err(AllocatorStartError::NoLeader),
            confirmed => confirmed?,
        }
        if is_new {
            // The next command may run on another member.
            timeout(SPREAD_WITHIN, self.until_leader_is_known())
                .await
                .unwrap_or(Ok(()))?;
        } else if !self.has_settings(settings).await? {
            return Err(AllocatorStartError::OtherSettings);
        }
        Ok(is_new)
    }

    /// Returns `false` if the cluster has an allocator.
    async fn may_start(&self, is_forced: bool) -> Result<bool, AllocatorStartError> {
        if self.context.finds_allocator().await? {
            return Ok(false);
        }
        if self.context.node().is_ephemeral() {
            return Err(AllocatorStartError::NoDisk);
        }
        if !is_forced {
            let found = timeout_at(self.started + FOUND_WITHIN, self.context.until_allocator());
            found.await.unwrap_or(Ok(()))?;
        }
        if self.context.has_allocator() {
            return Ok(false);
        }
        // A forced start asks too, because any answer may show an allocator.
        let mut unanswered = self.missing_nodes().await?;
        if unanswered.is_empty() || is_forced {
            unanswered.extend(self.until_permitted().await?);
        }
        if self.context.has_allocator() {
            return Ok(false);
        }
        if !unanswered.is_empty() && !is_forced {
            let front = self.context.agent().front_end();
            return Err(AllocatorStartError::Unanswered(
                unanswered.join("; "),
                front,
            ));
        }
        Ok(true)
    }

    /// Describes the seeds and the members with a disk that do not answer.
    async fn missing_nodes(&self) -> Result<Vec<String>, ControllerError> {
        let search = self.seeds.get().and_then(Weak::upgrade).ok_or(Stopped)?;
        let seeds = search.missing_seeds().await?;
        let members = self.members.list().await?;
        let is_replaced = |named: &NamedMember| {
            members.iter().any(|other| {
                other.member.state.is_alive() && other.member.addr == named.member.addr
            })
        };
        let down = members.iter().filter(|named| {
            let is_down = matches!(
                named.member.state,
                MemberStatus::Suspect | MemberStatus::Down
            );
            is_down
                && !named.member.node.is_ephemeral()
                && (named.member.state.is_alive() || !is_replaced(named))
        });
        let down = Vec::from_iter(down.map(|named| {
            named
                .name
                .as_ref()
                .map_or_else(|| named.member.addr.to_string(), ToString::to_string)
        }));
        let seeds = (!seeds.is_empty()).then(|| format!("no member answers at {}", list(&seeds)));
        let down = (!down.is_empty())
            .then(|| format!("members with a data directory are down: {}", list(&down)));
        Ok(down.into_iter().chain(seeds).collect())
    }

    /// Asks all live members with a disk, until the one with the lowest id permits the start, or until there is an allocator. Otherwise
    /// returns why not. The failure detector alone would still list members that this node has just lost.
    async fn until_permitted(&self) -> Result<Option<String>, Stopped> {
        let own = self.context.node();
        let deadline = Instant::now() + PERMIT_FOR + ANSWER_WITHIN;
        let mut members = BTreeMap::from_iter(self.handle.live_members().await?);
        members.retain(|node, _| !node.is_ephemeral() && *node != own);
        while !self.context.has_allocator() {
            let ask = |(node, address)| {
                self.cluster.ask::<bool>(
                    node,
                    address,
                    &MemberRequest::StartAllocator,
                    ANSWER_WITHIN,
                )
            };
            let nodes = members
                .iter()
                .map(|(node, address)| (*node, Some((*node, *address))));
            let answers = answered(ask_all(Vec::from_iter(nodes), RequestLoad::Report, ask).await);
            if answers.len() < members.len() {
                members.retain(|node, _| !answers.contains_key(node));
                return Ok(Some(format!(
                    "no member answers at {}",
                    list(members.values())
                )));
            }
            let lowest = answers.first_key_value().filter(|(node, _)| **node < own);
            if lowest.map_or_else(|| self.permit(own), |(_, is_permitted)| *is_permitted) {
                break;
            }
            if Instant::now() >= deadline {
                return Ok(Some("another member is starting an allocator".to_owned()));
            }
            sleep(ASK_EVERY).await;
        }
        Ok(None)
    }

    /// Returns whether a node may start an allocator now.
    pub(crate) fn permit(&self, node: NodeId) -> bool {
        let mut permit = self.permit.lock().unwrap_or_else(PoisonError::into_inner);
        let is_free =
            permit.is_none_or(|(holder, since)| holder == node || since.elapsed() > PERMIT_FOR);
        if is_free {
            *permit = Some((node, Instant::now()));
        }
        is_free
    }

    /// Stores the first commands with a new founding id. Returns `false` if this node has adopted another id meanwhile.
    async fn begin(&self, settings: &AllocatorSettings) -> Result<bool, ControllerError> {
        let id = FoundingId::random(&mut entropy());
        let mut commands = vec![Action::genesis_without_keys(
            id,
            self.context.node(),
            self.context.own_name().clone(),
        )];
        commands.extend(settings.is_encrypted.then_some(Action::EncryptByDefault));
        commands.extend(settings.pools.clone().map(Action::SetPools));
        self.store
            .access(move |store| store.begin_allocator(id, &commands))
            .await
    }

    /// Waits for the end of a start. Completes one that the end of the process, or a full disk, has interrupted.
    pub(super) async fn until_complete(&self) -> Result<(), Stopped> {
        let mut backoff = Backoff::new(RETRY);
        loop {
            let starting = self.starting.lock().await;
            match self.commit_pending().await {
                Ok(()) => return Ok(()),
                Err(ControllerError::Stopped) => return Err(Stopped),
                Err(error) => {
                    tracing::warn!(%error, "cannot complete the start of the allocator, retrying");
                }
            }
            drop(starting);
            backoff.wait().await;
        }
    }

    /// Commits the stored first commands, if there are any. Each can be repeated.
    async fn commit_pending(&self) -> Result<(), ControllerError> {
        let Some(commands) = self.store.access(Store::pending_allocator_start).await? else {
            return Ok(());
        };
        for command in commands {
            let committed = if matches!(command, Action::Genesis { .. }) {
                self.raft.bootstrap(command).await
            } else {
                self.raft.propose(command).await.map(drop)
            };
            match committed {
                Ok(()) | Err(ProposeError::Refused(AllocatorError::AlreadyInitialised)) => {}
                Err(error) => return Err(proposal_error(error)),
            }
        }
        self.store.access(Store::end_allocator_start).await?;
        tracing::info!("started the allocator");
        Ok(())
    }

    async fn until_leader_is_known(&self) -> Result<(), ControllerError> {
        // The leader has its report about the voters a moment later.
        let lacks_report = || self.raft.voters_wait().is_none();
        while self.handle.rows(LEADER).await?.is_empty() || lacks_report() {
            sleep(CHECK_EVERY).await;
        }
        self.context
            .barrier(NetworkId::CLUSTER, SPREAD_WITHIN)
            .await
            .map(drop)
    }

    async fn has_settings(&self, settings: &AllocatorSettings) -> Result<bool, Stopped> {
        let pools = self.handle.record(POOLS, ()).await?;
        let is_encrypted = self.handle.record(ENCRYPTION, ()).await?.is_some();
        Ok((is_encrypted || !settings.is_encrypted)
            && (settings.pools.is_none() || settings.pools == pools))
    }
}
