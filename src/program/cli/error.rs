//! Errors of commands: a line or a JSON object on standard error, and an exit code.

use std::io;

use weft_api::{
    client::ClientError,
    http::{
        Exit,
        types::{Code, ErrorBody, Failure},
    },
};
use weft_core::model::printable;
use weft_daemon::{DaemonError, config::ConfigError};
use weft_lab::LabError;
use weft_store::StoreError;

/// `EX_CONFIG` (sysexits(3)); systemd shows it as `CONFIG`.
const CONFIG: u8 = 78;

/// The exit code of a test or an experiment that has failed itself. [`Exit`] is released, and has no such value.
const INCOMPLETE: u8 = 7;

/// Error of a command.
#[derive(Debug, thiserror::Error)]
pub(super) enum CliError {
    /// The daemon returned an error, or did not answer.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// The configuration is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The combination of arguments is invalid.
    #[error("{0}")]
    Usage(String),
    /// The command itself rejected the request, without a daemon.
    #[error(transparent)]
    Refused(#[from] Failure),
    /// The output could not be written.
    #[error("cannot write the output: {0}")]
    Output(#[from] io::Error),
    /// Any other error.
    #[error("{}", with_causes(.0))]
    Failed(#[from] anyhow::Error),
    /// A test or an experiment has failed itself.
    #[error("{}", with_causes(.0))]
    Incomplete(anyhow::Error),
    /// The command has already printed the error.
    #[error("the command failed")]
    Reported(Exit),
}

impl CliError {
    /// Returns the exit code of the process.
    pub(super) fn exit_code(&self) -> u8 {
        if matches!(self, Self::Incomplete(_)) {
            INCOMPLETE
        } else {
            self.exit() as u8
        }
    }

    /// Returns the kind of the exit.
    pub(super) fn exit(&self) -> Exit {
        match self {
            Self::Client(error) => match error {
                ClientError::NoDaemon { .. } => Exit::NoDaemon,
                ClientError::Refused(failure) => failure.code.exit(),
                ClientError::TimedOut { .. } => Exit::Unavailable,
                ClientError::Denied { .. }
                | ClientError::Broken { .. }
                | ClientError::Foreign { .. } => Exit::Failed,
            },
            Self::Config(_) | Self::Usage(_) => Exit::Usage,
            Self::Refused(failure) => failure.code.exit(),
            Self::Output(_) | Self::Failed(_) | Self::Incomplete(_) => Exit::Failed,
            Self::Reported(exit) => *exit,
        }
    }

    /// Returns the exit code of a daemon that systemd has started: [`CONFIG`] for an error that a restart cannot fix. The unit file
    /// names it in `RestartPreventExitStatus`, together with that of an invalid configuration.
    pub(super) fn service_exit(&self) -> u8 {
        match self.refusal().map(|failure| failure.code) {
            Some(Code::Removed | Code::Founded | Code::WrongToken) => CONFIG,
            Some(_) | None => self.exit() as u8,
        }
    }

    /// Returns the value of `error.code` in JSON.
    fn code(&self) -> &'static str {
        match self {
            Self::Client(error) => match error {
                ClientError::NoDaemon { .. } => "no_daemon",
                ClientError::Refused(failure) => failure.code.as_str(),
                ClientError::TimedOut { .. } => Code::TimedOut.as_str(),
                ClientError::Denied { .. } => "denied",
                ClientError::Broken { .. } => "broken",
                ClientError::Foreign { .. } => "foreign",
            },
            Self::Config(_) => "config",
            Self::Usage(_) => "usage",
            Self::Refused(failure) => failure.code.as_str(),
            Self::Output(_) => "output",
            Self::Failed(_) | Self::Incomplete(_) | Self::Reported(_) => Code::Failed.as_str(),
        }
    }

    /// Returns the text for standard error, or `None` if the command has already printed the error.
    pub(super) fn report(&self, json: bool) -> Option<String> {
        let is_reported = match self {
            Self::Reported(_) => true,
            // The reader has closed the pipe, as `head` does.
            Self::Output(error) => error.kind() == io::ErrorKind::BrokenPipe,
            Self::Client(_)
            | Self::Config(_)
            | Self::Usage(_)
            | Self::Refused(_)
            | Self::Incomplete(_)
            | Self::Failed(_) => false,
        };
        (!is_reported).then(|| match self.refusal() {
            _ if !json => {
                let lines: Vec<String> = self.to_string().lines().map(printable).collect();
                format!("weft: {}", lines.join("\n"))
            }
            Some(failure) => as_json(failure).to_string(),
            None => in_json(self.code(), &self.to_string()),
        })
    }

    /// Returns the error in the form of the control API, if it has one.
    fn refusal(&self) -> Option<&Failure> {
        if let Self::Client(ClientError::Refused(failure)) | Self::Refused(failure) = self {
            return Some(failure);
        }
        None
    }
}

impl From<DaemonError> for CliError {
    fn from(error: DaemonError) -> Self {
        match error {
            DaemonError::Usage(message) => Self::Usage(message),
            DaemonError::Refused(failure) => Self::Refused(failure),
            DaemonError::Failed(error) => Self::Failed(error),
        }
    }
}

impl From<LabError> for CliError {
    fn from(error: LabError) -> Self {
        match error {
            LabError::Client(error) => Self::Client(error),
            LabError::Usage(message) => Self::Usage(message),
            LabError::Output(error) => Self::Output(error),
            LabError::Failed(error) => Self::Failed(error),
            LabError::Incomplete(error) => Self::Incomplete(error),
            LabError::Reported => Self::Reported(Exit::Failed),
        }
    }
}

impl From<StoreError> for CliError {
    fn from(error: StoreError) -> Self {
        DaemonError::from(error).into()
    }
}

/// Joins the texts of an error and its causes. Many errors contain the text of their cause, which is not repeated.
fn with_causes(error: &anyhow::Error) -> String {
    let mut text = error.to_string();
    for cause in error.chain().skip(1).map(ToString::to_string) {
        if !text.contains(&cause) {
            text = format!("{text}: {cause}");
        }
    }
    text
}

/// Returns an error in the JSON form of the control API, with any code.
pub(super) fn in_json(code: &str, message: &str) -> String {
    let mut value = as_json(&Failure::new(Code::Failed, message));
    value["error"]["code"] = code.into();
    value.to_string()
}

fn as_json(failure: &Failure) -> serde_json::Value {
    let body = ErrorBody {
        error: failure.clone(),
    };
    serde_json::to_value(body).expect("strings make valid JSON")
}

#[cfg(test)]
mod tests {
    use weft_core::model::NodeId;

    use super::*;

    fn no_daemon() -> CliError {
        CliError::Client(ClientError::NoDaemon {
            socket: "/run/weft/weft.sock".into(),
            source: io::ErrorKind::NotFound.into(),
        })
    }

    #[test]
    fn message_without_a_daemon_names_the_solution_and_exit_code_is_3() {
        let error = no_daemon();

        assert_eq!(error.exit() as u8, 3);
        let line = error.report(false).unwrap();
        assert!(
            line.starts_with(
                "weft: no weft daemon answers at /run/weft/weft.sock: start one with `weft up`"
            ),
            "{line}"
        );
        assert_eq!(line.lines().count(), 1);
    }

    #[test]
    fn json_error_has_a_code_and_a_message() {
        let json: serde_json::Value =
            serde_json::from_str(&no_daemon().report(true).unwrap()).unwrap();

        assert_eq!(json["error"]["code"], "no_daemon");
        assert!(
            json["error"]["message"]
                .as_str()
                .unwrap()
                .contains("weft up")
        );
    }

    #[test]
    fn json_error_has_all_fields_of_the_daemon_s_response() {
        let refused = Failure {
            owner: Some(NodeId(3)),
            ..Failure::new(Code::NotOwner, "it is on n3")
        };

        let json = CliError::Client(ClientError::Refused(refused)).report(true);

        assert_eq!(
            json.as_deref(),
            Some(
                r#"{"error":{"code":"not_owner","message":"it is on n3","owner":"0000000000000003"}}"#
            )
        );
    }

    #[test]
    fn error_codes_of_the_daemon_have_their_exit_codes() {
        let exit =
            |code| CliError::Client(ClientError::Refused(Failure::new(code, "x"))).exit() as u8;

        assert_eq!(exit(Code::NoSuchNetwork), 4);
        assert_eq!(exit(Code::NetworkExists), 5);
        assert_eq!(exit(Code::NameTaken), 5);
        assert_eq!(exit(Code::NoLeader), 6);
        assert_eq!(exit(Code::Failed), 1);
        assert_eq!(CliError::Usage("x".to_owned()).exit() as u8, 2);
    }

    #[test]
    fn only_errors_that_a_restart_cannot_fix_keep_a_service_stopped() {
        let exit = |code| CliError::Refused(Failure::new(code, "x")).service_exit();

        for code in [Code::Removed, Code::Founded, Code::WrongToken] {
            assert_eq!(exit(code), 78);
        }
        for code in [
            Code::InUse,
            Code::NameTaken,
            Code::CertificateExpired,
            Code::Failed,
        ] {
            assert!(![2, 78].contains(&exit(code)), "{code:?}");
        }
        assert_eq!(CliError::Usage("x".to_owned()).service_exit(), 2);
    }

    #[test]
    fn text_of_an_operating_system_error_is_not_repeated() {
        let denied = io::Error::from_raw_os_error(13);
        let error = anyhow::Error::new(ClientError::Denied {
            socket: "/run/weft/weft.sock".into(),
            source: denied,
        });

        let shown = CliError::from(error.context("cannot start")).to_string();

        assert!(shown.starts_with("cannot start: no permission"), "{shown}");
        assert_eq!(shown.matches("os error 13").count(), 1, "{shown}");
    }

    #[test]
    fn closed_pipe_is_not_reported() {
        assert_eq!(
            CliError::Output(io::ErrorKind::BrokenPipe.into()).report(false),
            None
        );
    }
}
