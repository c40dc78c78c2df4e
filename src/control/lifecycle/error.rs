//! Errors of the start and the stop of a member.

use weft_cluster::{Code, Failure};
use weft_store::StoreError;
use weft_transport::BindError;

/// Reason why the daemon did not start, or has ended.
#[derive(Debug, thiserror::Error)]
pub enum DaemonError {
    /// The combination of settings is invalid.
    #[error("{0}")]
    Usage(String),
    /// The state on disk, or another node, does not allow the start.
    #[error(transparent)]
    Refused(#[from] Failure),
    /// Any other error.
    #[error(transparent)]
    Failed(#[from] anyhow::Error),
}

impl From<StoreError> for DaemonError {
    fn from(error: StoreError) -> Self {
        let in_use = matches!(error, StoreError::InUse { .. });
        resource_error(in_use, anyhow::Error::from(error))
    }
}

impl From<BindError> for DaemonError {
    fn from(error: BindError) -> Self {
        let in_use = matches!(error, BindError::InUse { .. });
        resource_error(in_use, anyhow::Error::from(error))
    }
}

/// Returns a conflict if another process uses the file, socket or port, else a general failure.
pub fn resource_error(in_use: bool, error: anyhow::Error) -> DaemonError {
    if in_use {
        Failure::new(Code::InUse, error.to_string()).into()
    } else {
        error.into()
    }
}
