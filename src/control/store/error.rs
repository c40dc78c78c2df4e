//! Errors of the data file.

use std::{error::Error, io, path::PathBuf};

use weft_state::front_end::FrontEnd;

/// Error of opening, reading or writing the data file. The failed call has not changed the file, except that
/// its change may be on disk after [`StoreError::Io`].
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// Another daemon uses the data directory.
    #[error("{}", self.text_for(FrontEnd::PROGRAM))]
    InUse {
        /// The file.
        path: PathBuf,
    },
    /// The file is damaged.
    #[error(
        "{} is damaged ({detail}): move it away, and let this host join the cluster again",
        path.display()
    )]
    Corrupt {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        detail: String,
    },
    /// The file contains data of a newer version of Weft.
    #[error(
        "{} has data that only a newer version of weft can read ({detail}): use the version that wrote it",
        path.display()
    )]
    Newer {
        /// The file.
        path: PathBuf,
        /// What cannot be read.
        detail: String,
    },
    /// The file is not a Weft data file.
    #[error("{}", self.text_for(FrontEnd::PROGRAM))]
    Foreign {
        /// The file.
        path: PathBuf,
    },
    /// The file has the format of another version of Weft.
    #[error(
        "{} has format {found}, this version of weft reads format {expected}: use the version that wrote it, or a version that converts it",
        path.display()
    )]
    Format {
        /// The file.
        path: PathBuf,
        /// Its format.
        found: u16,
        /// Ours.
        expected: u16,
    },
    /// The disk is full. Writes succeed again as soon as there is space.
    #[error("disk full: cannot write {}; free some disk space", path.display())]
    Full {
        /// The file.
        path: PathBuf,
    },
    /// The daemon's user has no permission for the file, or the file system is read-only.
    #[error("{}", self.text_for(FrontEnd::PROGRAM))]
    Denied {
        /// The file.
        path: PathBuf,
    },
    /// Another IO error.
    #[error("cannot read or write {}: {reason}", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// The system's error. It is part of the message, because the control API returns only that.
        reason: io::Error,
    },
}

impl StoreError {
    /// Returns the text with the settings of a front end.
    #[doc(hidden)]
    pub fn text_for(&self, front: &FrontEnd) -> String {
        let data_dir = front.data_dir;
        let user = if front.is_daemon {
            "weft daemon"
        } else {
            "node"
        };
        match self {
            Self::InUse { path } => format!(
                "{} is in use: another {user} runs on this data directory; stop it, or choose another {data_dir}",
                path.display()
            ),
            Self::Foreign { path } => format!(
                "{} is not a weft data file: move it away, or choose another {data_dir}",
                path.display()
            ),
            Self::Denied { path } => format!(
                "no permission to read and write {}: run weft as the owner of the file, check that the file system is not read-only, or choose another {data_dir}",
                path.display()
            ),
            Self::Corrupt { .. }
            | Self::Newer { .. }
            | Self::Format { .. }
            | Self::Full { .. }
            | Self::Io { .. } => self.to_string(),
        }
    }
}

/// The reason of a failed commit that may be on the disk.
#[derive(Debug, thiserror::Error)]
#[error(
    "{cause}; the outcome is unknown: the change may take effect at the next start, so repeat or undo it"
)]
struct UnknownOutcome {
    cause: String,
}

impl StoreError {
    /// Returns whether the failed write may be on the disk. Any other failed write has no effect.
    #[doc(hidden)]
    pub fn has_unknown_outcome(&self) -> bool {
        let Self::Io { reason, .. } = self else {
            return false;
        };
        reason
            .get_ref()
            .is_some_and(<dyn Error + Send + Sync>::is::<UnknownOutcome>)
    }

    /// Returns the error of a commit that may be on the disk. It is no refusal, whatever its cause.
    pub(super) fn with_unknown_outcome(&self, path: PathBuf) -> Self {
        let cause = if let Self::Io { reason, .. } = self {
            reason.to_string()
        } else if matches!(self, Self::Full { .. }) {
            "the disk is full".to_owned()
        } else {
            "the file is not writable".to_owned()
        };
        let reason = io::Error::other(UnknownOutcome { cause });
        Self::Io { path, reason }
    }
}

/// A database error without the path of the file.
#[derive(Debug)]
pub enum StorageFault {
    /// IO error.
    Io(io::Error),
    /// The data is damaged.
    Corrupt(String),
    /// The data is intact, but has a format that this version does not know.
    Newer(String),
    /// An earlier write failed; redb rejects all calls until the database is opened again.
    NeedsReopen,
    /// Another process uses the file.
    InUse,
}

impl StorageFault {
    /// Adds the path and converts the fault to the public error.
    pub(super) fn at(self, path: PathBuf) -> StoreError {
        match self {
            Self::InUse => StoreError::InUse { path },
            Self::Corrupt(detail) => StoreError::Corrupt { path, detail },
            Self::Newer(detail) => StoreError::Newer { path, detail },
            Self::NeedsReopen => StoreError::Io {
                path,
                reason: io::Error::other("an earlier write failed"),
            },
            Self::Io(source) if is_full(source.kind()) => StoreError::Full { path },
            Self::Io(source) if is_denied(source.kind()) => StoreError::Denied { path },
            Self::Io(reason) => StoreError::Io { path, reason },
        }
    }
}

fn is_full(kind: io::ErrorKind) -> bool {
    matches!(
        kind,
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded | io::ErrorKind::FileTooLarge
    )
}

fn is_denied(kind: io::ErrorKind) -> bool {
    matches!(
        kind,
        io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem
    )
}

impl From<redb::Error> for StorageFault {
    fn from(error: redb::Error) -> Self {
        if let redb::Error::Io(source) = error {
            // redb reports a truncated file as a read past its end.
            return if source.kind() == io::ErrorKind::UnexpectedEof {
                Self::Corrupt("the file is truncated".to_owned())
            } else if source.kind() == io::ErrorKind::InvalidData {
                Self::Corrupt(source.to_string())
            } else {
                Self::Io(source)
            };
        }
        if matches!(error, redb::Error::PreviousIo | redb::Error::DatabaseClosed) {
            Self::NeedsReopen
        } else if matches!(error, redb::Error::DatabaseAlreadyOpen) {
            Self::InUse
        } else {
            Self::Corrupt(error.to_string())
        }
    }
}

macro_rules! from_redb {
    ($($error:ty),*) => {
        $(impl From<$error> for StorageFault {
            fn from(error: $error) -> Self {
                redb::Error::from(error).into()
            }
        })*
    };
}

from_redb!(
    redb::StorageError,
    redb::TableError,
    redb::TransactionError,
    redb::CommitError,
    redb::DatabaseError
);

impl From<crate::core::wire::codec::CodecError> for StorageFault {
    fn from(error: crate::core::wire::codec::CodecError) -> Self {
        match error.is_newer() {
            true => Self::Newer(error.to_string()),
            false => Self::Corrupt(error.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn io_error_contains_its_reason() {
        let fault = StorageFault::Io(io::Error::from_raw_os_error(5));

        let text = fault.at(PathBuf::from("/data")).to_string();

        assert_eq!(
            text,
            "cannot read or write /data: Input/output error (os error 5)"
        );
    }
}
