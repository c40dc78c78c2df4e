//! Errors of the start and the stop of a member.

use weft_cluster::{Code, Failure};
use weft_state::front_end::FrontEnd;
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

impl DaemonError {
    /// Returns the error of the data file, with the settings of a front end.
    pub(crate) fn of_store(error: StoreError, front: &FrontEnd) -> Self {
        let in_use = matches!(error, StoreError::InUse { .. });
        worded(in_use, error.text_for(front), error)
    }

    /// The same for the port.
    pub(crate) fn of_port(error: BindError, front: &FrontEnd) -> Self {
        let in_use = matches!(error, BindError::InUse { .. });
        worded(in_use, error.text_for(front), error)
    }
}

impl From<StoreError> for DaemonError {
    fn from(error: StoreError) -> Self {
        Self::of_store(error, FrontEnd::PROGRAM)
    }
}

impl From<BindError> for DaemonError {
    fn from(error: BindError) -> Self {
        Self::of_port(error, FrontEnd::PROGRAM)
    }
}

/// Keeps an error as it is, unless the front end has another text for it.
fn worded(in_use: bool, text: String, error: impl Into<anyhow::Error>) -> DaemonError {
    let error = error.into();
    if text == error.to_string() {
        resource_error(in_use, error)
    } else {
        resource_error(in_use, anyhow::Error::msg(text))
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
