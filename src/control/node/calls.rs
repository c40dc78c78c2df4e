//! Calls into the member that extends the light node, and their errors.

use std::{any::Any, error::Error as StdError, sync::Arc};

use weft_agent::AgentError;
use weft_cluster::{Cluster, Code, ControllerError, Exit, Failure};
use weft_contract::RegistryError;
use weft_gossip::{
    Error, ErrorKind,
    extension::{Call, NodeRuntime},
};
use weft_lifecycle::{DaemonError, embedded::EmbeddedMember};

/// The codes that have a more exact kind than their exit code gives.
const EXACT_KINDS: [(Code, ErrorKind); 10] = [
    (Code::TooLarge, ErrorKind::TooLarge),
    (Code::NetworkExists, ErrorKind::AlreadyExists),
    (Code::EndpointExists, ErrorKind::AlreadyExists),
    (Code::EntryExists, ErrorKind::AlreadyExists),
    (Code::NameTaken, ErrorKind::AlreadyExists),
    (Code::NotOwner, ErrorKind::NotOwner),
    (Code::WrongToken, ErrorKind::WrongToken),
    (Code::Founded, ErrorKind::WrongToken),
    (Code::TimedOut, ErrorKind::TimedOut),
    (Code::Removed, ErrorKind::Removed),
];

/// The error of a call: one of an operation, or of this package.
pub(crate) type CallError = Box<dyn StdError + Send + Sync>;

/// Runs one operation in the member.
pub(crate) fn call<T, F>(
    runtime: &NodeRuntime,
    work: impl FnOnce(Arc<Cluster>) -> F + Send + 'static,
) -> Call<T>
where
    T: Send + 'static,
    F: Future<Output = Result<T, CallError>> + Send + 'static,
{
    runtime.call(async |node| {
        let extension = node
            .extension
            .as_deref()
            .map(|extension| extension as &dyn Any);
        let member = extension.and_then(|extension| extension.downcast_ref::<EmbeddedMember>());
        let member = member.expect("this package starts each node as such a member");
        work(member.cluster.clone())
            .await
            .map_err(AgentError::Extension)
    })
}

pub(crate) fn convert(error: CallError) -> Error {
    let known = error.downcast().map(|own: Box<Error>| *own);
    known
        .or_else(|error| error.downcast().map(|error| of_controller(*error)))
        .or_else(|error| error.downcast().map(|failure| of_failure(*failure)))
        .unwrap_or_else(|error| Error::new(ErrorKind::Other, &error).caused_by(error))
}

fn of_controller(error: ControllerError) -> Error {
    if error.needs_allocator() {
        return Error::wrap(ErrorKind::NoAllocator, error);
    }
    let Failure { code, owner, .. } = Failure::of(&error);
    match text_with_methods(&error) {
        Some(text) => Error::new(kind_of(code), text),
        None => Error::wrap(kind_of(code), error).with_owner(owner),
    }
}

/// Returns the text of an error whose own remedy is a command or a plugin, which a program may not have.
fn text_with_methods(error: &ControllerError) -> Option<String> {
    Some(
        if let ControllerError::NetworkInUse { network, by } = error {
            let by = by.join(", ");
            format!(
                "network {network} is in use by {by}; remove these endpoints first, each on its node with `Network::leave`"
            )
        } else if let ControllerError::NoSuchEndpoint { network, endpoint } = error {
            format!("network {network} has no endpoint {endpoint}")
        } else if let ControllerError::Registry(RegistryError::NotFound(name)) = error {
            format!("there is no driver {name}: register it with `driver` or `ipam_driver`")
        } else if let ControllerError::NoLeader = error {
            "the cluster has no leader at the moment: try again, or start the missing voters"
                .to_owned()
        } else {
            return None;
        },
    )
}

fn of_failure(failure: Failure) -> Error {
    Error::new(kind_of(failure.code), failure.message).with_owner(failure.owner)
}

pub(crate) fn of_daemon(error: DaemonError) -> Error {
    match error {
        DaemonError::Usage(message) => Error::invalid(message),
        DaemonError::Refused(failure) => of_failure(failure),
        DaemonError::Failed(error) => Error::new(ErrorKind::Other, format_args!("{error:#}"))
            .caused_by(error.reallocate_into_boxed_dyn_error_without_backtrace()),
    }
}

fn kind_of(code: Code) -> ErrorKind {
    let general = match code.exit() {
        Exit::Usage => ErrorKind::Invalid,
        Exit::NotFound => ErrorKind::NotFound,
        Exit::Conflict => ErrorKind::Conflict,
        Exit::Unavailable => ErrorKind::Unavailable,
        Exit::Ok | Exit::Failed | Exit::NoDaemon => ErrorKind::Other,
    };
    let exact = EXACT_KINDS.into_iter().find(|(exact, _)| *exact == code);
    exact.map_or(general, |(_, kind)| kind)
}
