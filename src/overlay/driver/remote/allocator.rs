//! Remote network allocators. A plugin with the global data scope (`Scope`) is called with
//! `/NetworkDriver.AllocateNetwork` and `FreeNetwork`. If it returns status 404, it has nothing to allocate.

use std::{
    collections::BTreeMap,
    sync::{Arc, PoisonError},
    time::Duration,
};

use futures_util::future::BoxFuture;
use tokio_util::sync::CancellationToken;
use tracing_mutex::stdsync::{Mutex, MutexGuard};
use weft_contract::{ALLOCATED, Allocation, DriverError, NetworkAllocator, Options, reject_change};
use weft_core::{
    keys,
    model::{NetworkId, NetworkRecord},
    phrases::OTHER_OPTIONS,
};
use weft_plugin::CallError;

use super::{
    link::{PluginSession, means_already_exists},
    message::{AllocateNetwork, AllocateReply, EmptyReply, NetworkCall},
    reply_error::ReplyError,
};
use crate::former_names::former_names;

/// Time limit of an allocation. Shorter than the time that the creator of the network waits.
const DEADLINE: Duration = Duration::from_secs(10);
/// Maximum number of options in a response.
const OPTIONS_MAX: usize = 256;
/// The prefix of Weft's own options.
const OPTION_PREFIX: &str = keys::PREFIX;

/// An allocator in another process. Each instance is used until the process ends or restarts.
pub(super) struct RemoteAllocator {
    link: Arc<PluginSession>,
    /// Whether the plugin decides itself which options can change.
    updates_networks: bool,
    /// The response for each network, or `None` for a restored network.
    done: Mutex<BTreeMap<NetworkId, Option<Options>>>,
    /// Serialises the calls, so that a network cannot be freed while it is being allocated.
    turn: tokio::sync::Mutex<()>,
}

impl RemoteAllocator {
    pub(super) fn new(link: Arc<PluginSession>, updates_networks: bool) -> Self {
        Self {
            link,
            updates_networks,
            done: Mutex::default(),
            turn: tokio::sync::Mutex::default(),
        }
    }

    async fn allocate_now(&self, network: &NetworkRecord) -> Result<Options, DriverError> {
        let _turn = self.turn.lock().await;
        let existing = self.done().get(&network.id).cloned();
        if let Some(Some(answered)) = existing {
            return Ok(answered);
        }
        let undo = NetworkCall::of(network.id);
        self.link.revert_pending("FreeNetwork", &undo).await?;
        let mut answer = self.ask(network).await?;
        if let Err(CallError::Failed { message, .. }) = &answer
            && means_already_exists(message)
        {
            // A former leader had requested the allocation, but its response was not committed. The options are needed,
            // so free the network and allocate again.
            self.link.undo("FreeNetwork", &undo).await;
            answer = self.ask(network).await?;
        }
        let options = match answer {
            Ok(reply) => reply.options,
            // The plugin has nothing to allocate.
            Err(CallError::NotImplemented { .. }) => Options::new(),
            Err(error) => {
                let failure = self.link.failure(&error);
                if error.may_have_succeeded() {
                    self.link.undo("FreeNetwork", &undo).await;
                }
                return Err(failure);
            }
        };
        if let Err(wrong) = check(&options) {
            self.link.undo("FreeNetwork", &undo).await;
            return Err(self.link.protocol_error("AllocateNetwork", &wrong));
        }
        self.done().insert(network.id, Some(options.clone()));
        Ok(options)
    }

    async fn restore_now(&self, network: &NetworkRecord) -> Result<(), DriverError> {
        let _turn = self.turn.lock().await;
        if self.holds(network.id) {
            return Ok(());
        }
        match self.ask(network).await? {
            Ok(reply) => {
                let options = &network.options;
                let mut answered = reply.options.iter();
                if answered.any(|(name, value)| options.get(name) != Some(value)) {
                    tracing::warn!(driver = self.link.name(), network = %network.name, answered = ?reply.options,
                        "{OTHER_OPTIONS}; they are ignored");
                }
            }
            Err(CallError::NotImplemented { .. }) => {}
            Err(CallError::Failed { message, .. }) if means_already_exists(&message) => {}
            Err(error) => return Err(self.link.failure(&error)),
        }
        self.done().insert(network.id, None);
        Ok(())
    }

    async fn ask(
        &self,
        network: &NetworkRecord,
    ) -> Result<Result<AllocateReply, CallError>, DriverError> {
        let request = AllocateNetwork::of(network);
        self.link
            .ask_within("AllocateNetwork", &request, DEADLINE)
            .await
    }

    async fn free_now(&self, network: NetworkId) -> Result<(), DriverError> {
        let _turn = self.turn.lock().await;
        let request = NetworkCall::of(network);
        let freed = self
            .link
            .ask_within::<EmptyReply>("FreeNetwork", &request, DEADLINE);
        match freed.await? {
            Ok(EmptyReply {}) | Err(CallError::NotImplemented { .. }) => {}
            Err(error) => return Err(self.link.failure(&error)),
        }
        self.done().remove(&network);
        Ok(())
    }

    fn done(&self) -> MutexGuard<'_, BTreeMap<NetworkId, Option<Options>>> {
        // Each change is a single insert or remove, so the map of a poisoned lock is valid.
        self.done.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn check(options: &Options) -> Result<(), ReplyError> {
    if options.len() > OPTIONS_MAX {
        let count = options.len();
        return Err(ReplyError::TooMany(count, "options", OPTIONS_MAX));
    }
    match options.keys().find(|name| name.starts_with(OPTION_PREFIX)) {
        Some(own) => Err(ReplyError::OwnOption(own.clone())),
        None => Ok(()),
    }
}

impl NetworkAllocator for RemoteAllocator {
    former_names!(life);

    fn needs(&self) -> Allocation {
        Allocation {
            subnets: true,
            vxlan: false,
        }
    }

    fn address(&self) -> Option<String> {
        Some(self.link.address())
    }

    fn is_asked(&self) -> bool {
        true
    }

    fn check_update(&self, network: &NetworkRecord, options: &Options) -> Result<(), DriverError> {
        reject_change(network, options, |_| !self.updates_networks, ALLOCATED)
    }

    fn allocate<'a>(
        &'a self,
        network: &'a NetworkRecord,
    ) -> BoxFuture<'a, Result<Options, DriverError>> {
        Box::pin(self.allocate_now(network))
    }

    fn restore<'a>(&'a self, network: &'a NetworkRecord) -> BoxFuture<'a, Result<(), DriverError>> {
        Box::pin(self.restore_now(network))
    }

    fn free(&self, network: NetworkId) -> BoxFuture<'_, Result<(), DriverError>> {
        Box::pin(self.free_now(network))
    }

    fn holds(&self, network: NetworkId) -> bool {
        self.done().contains_key(&network)
    }

    fn session(&self) -> CancellationToken {
        self.link.session()
    }
}
