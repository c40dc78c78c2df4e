//! Errors of experiments.

use std::io;

use weft_api::client::ClientError;

/// Error of an experiment. The command line converts it to a message and an exit code.
#[derive(Debug, thiserror::Error)]
pub enum LabError {
    /// The daemon returned an error, or did not answer.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// An option, or a file that it names, is invalid.
    #[error("{0}")]
    Usage(String),
    /// The output could not be written.
    #[error("cannot write the output: {0}")]
    Output(#[from] io::Error),
    /// Any other error.
    #[error("{0:#}")]
    Failed(#[from] anyhow::Error),
    /// The tool itself has failed, so the absence of a violation proves less than was requested.
    #[error("{0:#}")]
    Incomplete(anyhow::Error),
    /// A check of the experiment has failed, and the output already shows it.
    #[error("a check failed")]
    Reported,
}

/// Marks an error that the tool has caused, and not what it tests.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct ToolFailure(pub(crate) String);

impl ToolFailure {
    /// Returns whether an error allows no verdict: a set-up of the tool has failed, or it has given up a call.
    pub(crate) fn explains(error: &anyhow::Error) -> bool {
        error.is::<Self>() || matches!(error.downcast_ref(), Some(ClientError::TimedOut { .. }))
    }
}

impl LabError {
    /// Marks an error without an exit code of its own as a failure of the tool.
    pub(crate) fn into_incomplete(self) -> Self {
        match self {
            Self::Failed(error) => Self::Incomplete(error),
            Self::Client(error) => Self::Incomplete(error.into()),
            Self::Output(error) => {
                Self::Incomplete(anyhow::Error::from(error).context("cannot write the output"))
            }
            Self::Usage(_) | Self::Incomplete(_) | Self::Reported => self,
        }
    }
}
