//! The error of all operations.

use std::fmt::Display;

use weft_api::http::{
    Exit,
    types::{Code, Failure},
};
use weft_controller::ControllerError;
use weft_core::model::{LimitError, NodeId};
use weft_daemon::DaemonError;

/// Why an operation has failed. Its text names the cause; programs decide by its [kind](Self::kind).
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    kind: ErrorKind,
    message: String,
    owner: Option<NodeId>,
}

/// The class of an [`Error`].
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum ErrorKind {
    /// A setting, a name or a key is invalid, or the table is reserved.
    Invalid,
    /// A key, a value or a request exceeds its limit.
    TooLarge,
    /// The network, endpoint, entry or driver does not exist.
    NotFound,
    /// The name or the key exists already.
    AlreadyExists,
    /// The entry or the endpoint belongs to [another node](Error::owner).
    NotOwner,
    /// A port, the data directory or a network is in use, or another state prevents the operation.
    Conflict,
    /// The join token is not that of the cluster.
    WrongToken,
    /// The operation may succeed later: there is no leader, the node has not synced, or a limit is reached.
    Unavailable,
    /// The time limit has passed, or the disk has not confirmed a write. The operation may still take effect.
    TimedOut,
    /// The node has ended, because it was removed from the cluster.
    Removed,
    /// The node has stopped or left.
    Stopped,
    /// Any other cause, such as an error of the disk or of a driver.
    Other,
    /// The cluster was formed from a secret, so it has no join tokens, and no networks until its allocator is started.
    NoAllocator,
}

/// The codes of the HTTP API that have a more exact kind than their exit code gives.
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

/// The flags in the remedies of the daemon, and the methods of the builder that replace them.
const SETTINGS: [(&str, &str); 8] = [
    ("--join HOST:PORT --token TOKEN", "`join`"),
    ("--join", "`join`"),
    ("--listen", "`listen`"),
    ("--advertise", "`advertise`"),
    ("--name", "`name`"),
    ("--replace", "`replace`"),
    ("--data-dir", "`data_dir`"),
    ("--socket", "`control_socket`"),
];
/// Where a remedy begins that the library does not have.
const MISSING_REMEDIES: [&str; 2] = [", or run the daemon as root", ", or use --force"];

impl Error {
    /// Returns the class of the error.
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// Returns the node that has the key or the endpoint, if that is the cause.
    pub fn owner(&self) -> Option<NodeId> {
        self.owner
    }

    pub(crate) fn new(kind: ErrorKind, message: impl Display) -> Self {
        Self {
            kind,
            message: message.to_string(),
            owner: None,
        }
    }

    /// Adapts the remedy in the error of a start or a leave, or in a problem.
    pub(crate) fn without_flags(mut self) -> Self {
        for (flag, method) in SETTINGS {
            self.message = self.message.replace(flag, method);
        }
        if let Some(end) = MISSING_REMEDIES
            .iter()
            .find_map(|remedy| self.message.find(remedy))
        {
            self.message.truncate(end);
        }
        self
    }

    pub(crate) fn invalid(message: impl Display) -> Self {
        Self::new(ErrorKind::Invalid, message)
    }
}

#[doc(hidden)]
impl From<Failure> for Error {
    fn from(
        Failure {
            code,
            message,
            owner,
        }: Failure,
    ) -> Self {
        let general = match code.exit() {
            Exit::Usage => ErrorKind::Invalid,
            Exit::NotFound => ErrorKind::NotFound,
            Exit::Conflict => ErrorKind::Conflict,
            Exit::Unavailable => ErrorKind::Unavailable,
            Exit::Ok | Exit::Failed | Exit::NoDaemon => ErrorKind::Other,
        };
        let exact = EXACT_KINDS.into_iter().find(|(exact, _)| *exact == code);
        Self {
            kind: exact.map_or(general, |(_, kind)| kind),
            message,
            owner,
        }
    }
}

#[doc(hidden)]
impl From<ControllerError> for Error {
    fn from(error: ControllerError) -> Self {
        if error.needs_allocator() {
            return Self::new(ErrorKind::NoAllocator, error);
        }
        Failure::from(error).into()
    }
}

#[doc(hidden)]
impl From<LimitError> for Error {
    fn from(error: LimitError) -> Self {
        Failure::from(error).into()
    }
}

#[doc(hidden)]
impl From<DaemonError> for Error {
    fn from(error: DaemonError) -> Self {
        match error {
            DaemonError::Usage(message) => Self::invalid(message),
            DaemonError::Refused(failure) => failure.into(),
            DaemonError::Failed(error) => Self::new(ErrorKind::Other, format_args!("{error:#}")),
        }
    }
}
