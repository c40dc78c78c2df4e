//! The error of all operations.

use std::{
    error::Error as StdError,
    fmt::{self, Display},
    panic::{RefUnwindSafe, UnwindSafe},
    sync::Arc,
};

use weft_agent::{AgentError, light::LightError};
use weft_protocol::model::{LimitError, NodeId};
use weft_transport::BindError;

use crate::system_host::LIBRARY;

/// Why an operation has failed. Its text names the cause; programs decide by its [kind](Self::kind).
///
/// Its [source](StdError::source) is the error of the operating system or of a parser, if that is the cause. Comparisons ignore it.
///
/// ```no_run
/// # async fn example(table: weft_gossip::Table) -> Result<(), weft_gossip::Error> {
/// match table.put("shard-7", "mine").await {
///     Err(error) if error.owner().is_some() => println!("another node has it: {error}"),
///     result => result?,
/// }
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Error {
    kind: ErrorKind,
    message: String,
    owner: Option<NodeId>,
    source: Option<Arc<dyn ErrorSource>>,
}

/// The class of an [`Error`].
///
/// ```
/// use weft_gossip::{Error, ErrorKind};
///
/// fn may_retry(error: &Error) -> bool {
///     matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::TimedOut)
/// }
/// ```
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

impl Error {
    /// Returns the class of the error.
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// Returns the node that has the key or the endpoint, if that is the cause.
    pub fn owner(&self) -> Option<NodeId> {
        self.owner
    }

    #[doc(hidden)]
    pub fn new(kind: ErrorKind, message: impl Display) -> Self {
        Self {
            kind,
            message: message.to_string(),
            owner: None,
            source: None,
        }
    }

    /// Takes the text and the source of an error that programs cannot name.
    #[doc(hidden)]
    pub fn wrap(kind: ErrorKind, error: impl StdError + Send + Sync + 'static) -> Self {
        Self::new(kind, &error).with_source(HiddenError(error))
    }

    #[doc(hidden)]
    #[must_use]
    pub fn with_owner(self, owner: Option<NodeId>) -> Self {
        Self { owner, ..self }
    }

    /// Returns the error of a setting, with that of its parser as the source.
    #[doc(hidden)]
    pub fn of_setting(setting: &str, error: impl StdError + Send + Sync + 'static) -> Self {
        Self::invalid(format_args!("{setting}: {error}")).caused_by(error)
    }

    #[doc(hidden)]
    #[must_use]
    pub fn caused_by(self, cause: impl Into<Box<dyn StdError + Send + Sync>>) -> Self {
        self.with_source(cause.into())
    }

    fn with_source(self, source: impl ErrorSource + 'static) -> Self {
        Self {
            source: Some(Arc::new(source)),
            ..self
        }
    }

    #[doc(hidden)]
    pub fn invalid(message: impl Display) -> Self {
        Self::new(ErrorKind::Invalid, message)
    }
}

impl Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Error")
            .field("kind", &self.kind)
            .field("message", &self.message)
            .field("owner", &self.owner)
            .finish_non_exhaustive()
    }
}

impl StdError for Error {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        self.source.as_ref()?.get()
    }
}

impl PartialEq for Error {
    fn eq(&self, other: &Self) -> bool {
        (self.kind, &self.message, self.owner) == (other.kind, &other.message, other.owner)
    }
}

impl Eq for Error {}

// The source is never changed, so a panic cannot leave it half done.
impl UnwindSafe for Error {}
impl RefUnwindSafe for Error {}

trait ErrorSource: Send + Sync {
    fn get(&self) -> Option<&(dyn StdError + 'static)>;
}

impl ErrorSource for Box<dyn StdError + Send + Sync> {
    fn get(&self) -> Option<&(dyn StdError + 'static)> {
        Some(&**self)
    }
}

/// An error whose text the [`Error`] has already, so only its source is shown.
struct HiddenError<E>(E);

impl<E: StdError + Send + Sync> ErrorSource for HiddenError<E> {
    fn get(&self) -> Option<&(dyn StdError + 'static)> {
        self.0.source()
    }
}

/// Converts the error of an extension of the node.
pub type ConvertError = fn(Box<dyn StdError + Send + Sync>) -> Error;

/// Converts an error of the agent. `convert` is for those that come from above it.
pub(crate) fn of_agent(error: AgentError, convert: ConvertError) -> Error {
    let kind = match error {
        AgentError::Extension(error) => return convert(error),
        AgentError::Named { text, error } => {
            return Error {
                message: text,
                ..of_agent(*error, convert)
            };
        }
        AgentError::Limit(limit) => return limit.into(),
        AgentError::NotOwner { ref owner } => {
            return Error::new(
                ErrorKind::NotOwner,
                format_args!("the key belongs to node {owner}"),
            )
            .with_owner(Some(owner.node));
        }
        AgentError::EntryExists { ref owner } => {
            return Error::new(ErrorKind::AlreadyExists, &error).with_owner(Some(owner.node));
        }
        AgentError::NoSuchNetwork(_) | AgentError::NoSuchEntry => ErrorKind::NotFound,
        AgentError::ReservedTable(_) | AgentError::Labels(_) => ErrorKind::Invalid,
        AgentError::NotAttached(_) | AgentError::Backpressure | AgentError::Stopped => {
            ErrorKind::Unavailable
        }
        AgentError::Broken(_) => ErrorKind::Other,
    };
    Error::wrap(kind, error)
}

/// A light node has no extension.
pub(crate) fn of_unknown(error: Box<dyn StdError + Send + Sync>) -> Error {
    Error::new(ErrorKind::Other, &error).caused_by(error)
}

pub(crate) fn of_light(error: LightError) -> Error {
    let kind = match error {
        LightError::Agent(error) => return of_agent(error, of_unknown),
        LightError::Bind(error @ BindError::InUse { .. }) => {
            return Error::new(ErrorKind::Conflict, error.text_for(LIBRARY));
        }
        LightError::NoAddress(_) => ErrorKind::TimedOut,
        LightError::Bind(BindError::Refused { .. })
        | LightError::Trust(_)
        | LightError::Panicked => ErrorKind::Other,
    };
    Error::wrap(kind, error)
}

#[doc(hidden)]
impl From<LimitError> for Error {
    fn from(error: LimitError) -> Self {
        let kind = match error {
            LimitError::TooLarge { .. } => ErrorKind::TooLarge,
            LimitError::Empty { .. } | LimitError::Character { .. } => ErrorKind::Invalid,
        };
        Self::new(kind, error)
    }
}
