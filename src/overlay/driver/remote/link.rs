//! The connection to one instance of a plugin, until its process ends or restarts.
//!
//! The protocols do not support repeated calls: a plugin may refuse to create an existing object. So if it is not known
//! whether a call was executed, it is reverted, either immediately or before the next call of the same kind.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Display,
    sync::PoisonError,
    time::Duration,
};

use serde::{Serialize, de::DeserializeOwned};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tracing_mutex::stdsync::{Mutex, MutexGuard};
use weft_contract::DriverError;
use weft_core::model::{Name, driver_name, printable};
use weft_plugin::{CallError, Client, SocketIdentity};

use super::{
    health::{CallHealth, SLOW_AFTER},
    message::EmptyReply,
};

/// Time limit of reverting a call.
const UNDO_DEADLINE: Duration = Duration::from_secs(5);
/// Maximum number of calls that are awaited after their deadline. Further ones are reverted only once.
const LATE_MAX: usize = 256;

/// The method that reverts a call, and its request.
type Revert = (&'static str, String);

/// The connection to a plugin. After the plugin has ended or restarted, all calls fail, because the new process does
/// not have the state of the former one.
pub(super) struct PluginSession {
    name: String,
    /// The prefix of the method names, for example `NetworkDriver`.
    protocol: &'static str,
    client: Client,
    mark: Option<SocketIdentity>,
    session: CancellationToken,
    /// Calls that may have been executed and are not reverted yet.
    pending_reverts: Mutex<BTreeSet<Revert>>,
    /// For each call that has timed out, the task that reverts it when the plugin answers.
    late: Mutex<BTreeMap<Revert, JoinSet<()>>>,
    pub(super) health: CallHealth,
}

impl PluginSession {
    pub(super) async fn new(name: &Name, protocol: &'static str, client: Client) -> Self {
        Self {
            name: driver_name::text(name).into_owned(),
            protocol,
            mark: client.socket_identity().await,
            client,
            session: CancellationToken::new(),
            pending_reverts: Mutex::default(),
            late: Mutex::default(),
            health: CallHealth::default(),
        }
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }

    pub(super) fn session(&self) -> CancellationToken {
        self.session.clone()
    }

    /// Returns the address of the plugin.
    pub(super) fn address(&self) -> String {
        self.client.address().to_string()
    }

    /// Calls a method.
    pub(super) async fn call<T: DeserializeOwned>(
        &self,
        method: &str,
        request: &impl Serialize,
    ) -> Result<T, DriverError> {
        let answer = self.ask(method, request).await?;
        answer.map_err(|error| self.failure(&error))
    }

    /// Calls a method. Returns the error of the call unconverted, so that the caller can distinguish the causes.
    pub(super) async fn ask<T: DeserializeOwned>(
        &self,
        method: &str,
        request: &impl Serialize,
    ) -> Result<Result<T, CallError>, DriverError> {
        self.check_session().await?;
        let method = self.qualified_method(method);
        let _running = self.health.begin(&method);
        Ok(self.client.call(&method, request).await)
    }

    /// Like [`Self::ask`], for a method that creates an object. A plugin that answers after the deadline may create it after the
    /// caller has reverted the call. So it is reverted again then, unless the object has been requested again.
    pub(super) async fn ask_to_create<T: DeserializeOwned>(
        &self,
        (method, request): (&str, &impl Serialize),
        (undo_method, undo_request): (&'static str, &impl Serialize),
    ) -> Result<Result<T, CallError>, DriverError> {
        self.check_session().await?;
        let late = || self.late.lock().unwrap_or_else(PoisonError::into_inner);
        let revert = (undo_method, body(undo_request));
        late().retain(|other, task| *other != revert && task.try_join_next().is_none());
        let method = self.qualified_method(method);
        let _running = self.health.begin(&method);
        let (answer, response) = self.client.call_with_late_response(&method, request).await;
        if let Some(response) = response.filter(|_| late().len() < LATE_MAX) {
            let (client, driver) = (self.new_client(), self.name.clone());
            let (method, request) = (
                self.qualified_method(undo_method),
                serde_json::to_value(undo_request).ok(),
            );
            let mut task = JoinSet::new();
            task.spawn(async move {
                response.await;
                match client.call::<EmptyReply>(&method, &request).await {
                    Ok(EmptyReply {}) => tracing::info!(driver, method, "reverted a call that a plugin answered too late"),
                    Err(error) => tracing::warn!(driver, %error, "cannot revert a call that a plugin answered too late"),
                }
            });
            late().insert(revert, task);
        }
        Ok(answer)
    }

    /// Sends a request without effects, and returns why the plugin does not work.
    pub(super) async fn check_health(&self) -> Option<String> {
        if let Some(fault) = self.health.fault() {
            return Some(fault);
        }
        let method = self.qualified_method("GetCapabilities");
        match self.new_client().call::<EmptyReply>(&method, &()).await {
            // An IPAM plugin need not implement the method.
            Ok(EmptyReply {}) | Err(CallError::NotImplemented { .. }) => None,
            Err(error) => {
                if error.is_gone() {
                    self.session.cancel();
                }
                Some(printable(&error.to_string()))
            }
        }
    }

    /// Returns a client with a circuit breaker of its own.
    fn new_client(&self) -> Client {
        Client::new(self.client.address().clone(), SLOW_AFTER)
    }

    /// Like [`Self::ask`], with another time limit.
    pub(super) async fn ask_within<T: DeserializeOwned>(
        &self,
        method: &str,
        request: &impl Serialize,
        deadline: Duration,
    ) -> Result<Result<T, CallError>, DriverError> {
        self.check_session().await?;
        let method = self.qualified_method(method);
        let _running = self.health.begin(&method);
        Ok(self.client.call_within(&method, request, deadline).await)
    }

    /// Reverts a call that may have been executed. If the result is not known, it is reverted again before the next
    /// call.
    pub(super) async fn undo(&self, method: &'static str, request: &impl Serialize) {
        let full = self.qualified_method(method);
        let undone = self
            .client
            .call_within::<EmptyReply>(&full, request, UNDO_DEADLINE)
            .await;
        let reverted = (method, body(request));
        match undone {
            // An error response means that there is nothing to revert.
            Ok(EmptyReply {})
            | Err(CallError::Failed { .. } | CallError::NotImplemented { .. }) => {
                self.pending_reverts().remove(&reverted);
            }
            // The process has ended, and its state is lost.
            Err(error) if error.is_gone() => {
                self.session.cancel();
                self.pending_reverts().remove(&reverted);
            }
            Err(error) => {
                tracing::warn!(driver = self.name, %error, "cannot revert a call of a plugin, retrying before the next one");
                self.pending_reverts().insert(reverted);
            }
        }
    }

    /// Like [`Self::undo`], but returns an error if the result is not known.
    pub(super) async fn undo_confirmed(
        &self,
        method: &'static str,
        request: &impl Serialize,
    ) -> Result<(), DriverError> {
        self.check_session().await?;
        self.undo(method, request).await;
        self.check_undone(method, &body(request))
    }

    /// Reverts the earlier call with this request, if it is still pending.
    pub(super) async fn revert_pending(
        &self,
        method: &'static str,
        request: &impl Serialize,
    ) -> Result<(), DriverError> {
        let body = body(request);
        if self.check_undone(method, &body).is_err() {
            self.undo(method, request).await;
        }
        self.check_undone(method, &body)
    }

    fn check_undone(&self, method: &'static str, body: &str) -> Result<(), DriverError> {
        if !self.pending_reverts().contains(&(method, body.to_owned())) {
            return Ok(());
        }
        Err(DriverError::Unreachable {
            driver: self.name.clone(),
            reason: format!(
                "{} has not reverted an earlier call yet",
                self.qualified_method(method)
            ),
        })
    }

    /// Returns an error if the plugin's process has ended or was restarted.
    pub(super) async fn check_session(&self) -> Result<(), DriverError> {
        if !self.session.is_cancelled() && self.client.socket_identity().await == self.mark {
            return Ok(());
        }
        if !self.session.is_cancelled() {
            tracing::info!(
                driver = self.name,
                "the process of a driver plugin has ended or was restarted"
            );
            self.session.cancel();
        }
        Err(DriverError::Restarted {
            driver: self.name.clone(),
        })
    }

    /// Converts the error of a call.
    pub(super) fn failure(&self, error: &CallError) -> DriverError {
        if error.is_gone() {
            self.session.cancel();
        }
        let driver = self.name.clone();
        let reason = printable(&error.to_string());
        match error {
            CallError::Failed { .. } => DriverError::Refused { driver, reason },
            CallError::NotImplemented { .. }
            | CallError::TooLarge { .. }
            | CallError::Malformed { .. } => DriverError::Protocol { driver, reason },
            CallError::Unreachable { .. }
            | CallError::Deadline { .. }
            | CallError::Broken { .. }
            | CallError::Untrusted { .. }
            | CallError::LeftAlone { .. } => DriverError::Unreachable { driver, reason },
        }
    }

    /// Returns the error for an invalid response.
    pub(super) fn protocol_error(&self, method: &str, wrong: impl Display) -> DriverError {
        DriverError::Protocol {
            driver: self.name.clone(),
            reason: printable(&format!("{}: {wrong}", self.qualified_method(method))),
        }
    }

    fn qualified_method(&self, method: &str) -> String {
        format!("{}.{method}", self.protocol)
    }

    fn pending_reverts(&self) -> MutexGuard<'_, BTreeSet<Revert>> {
        // Each change is a single insert or remove, so the set of a poisoned lock is valid.
        self.pending_reverts
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns whether an error message reports that the object already exists. libnetwork has no error code for this, only
/// such texts.
pub fn means_already_exists(message: &str) -> bool {
    let message = message.to_lowercase();
    let words = [
        "already exist",
        "already joined",
        "already allocated",
        "file exists",
    ];
    words.iter().any(|words| message.contains(words))
}

fn body(request: &impl Serialize) -> String {
    serde_json::to_string(request).expect("requests have string keys and can always be serialised")
}
