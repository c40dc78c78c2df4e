//! CNI: the program called as a plugin by a container runtime (CNI specification 1.1, sections 2 and 5).
//!
//! `VERSION` needs no daemon; other commands call the daemon of this host. Errors are returned as CNI error objects, so the
//! runtime reports the reason instead of starting a container without a network.
//!
//! Weft's own error codes are 100 (the daemon refused), 101 (`CHECK` found a difference) and 102 (a plugin of the uplink failed).
//! `GC` is not passed to the plugins of the uplink, because all networks share them.

mod attachment;
mod configuration;
mod result;
mod uplink;

use std::{
    io::{self, Read},
    path::PathBuf,
};

use serde::Serialize;
use serde_json::Value;
use weft_api::client::ClientError;

use self::{
    attachment::{CniAttachment, NetworkClient},
    configuration::CniConfig,
    uplink::UplinkError,
};
use super::attachments::ContainerInterface;

/// Maximum length of a configuration, in bytes.
const INPUT_MAX: usize = 1024 * 1024;

/// Supported versions of the CNI specification.
const VERSIONS: &[&str] = &["0.3.0", "0.3.1", "0.4.0", "1.0.0", "1.1.0"];

/// Result of a command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CniReply {
    /// A JSON object for standard output; empty if the command returns no result.
    pub json: String,
    /// Whether it is an error object. Then the exit code is not zero.
    pub is_error: bool,
}

/// Error of a command. Codes below 100 are those of the CNI specification.
#[derive(Debug, thiserror::Error)]
enum CniError {
    #[error("cniVersion {0:?} is not supported: use one of {VERSIONS:?}")]
    Version(String),
    #[error("environment variable {name} {problem}")]
    Environment {
        name: &'static str,
        problem: &'static str,
    },
    #[error("cannot read the network configuration from standard input: {0}")]
    Unreadable(#[from] io::Error),
    #[error("the network configuration is not JSON: {0}")]
    Malformed(#[from] serde_json::Error),
    #[error("the network configuration is longer than {INPUT_MAX} bytes")]
    TooLong,
    #[error("invalid network configuration: {0}")]
    Configuration(&'static str),
    #[error("containers cannot be attached now: {0}")]
    Unavailable(String),
    #[error("the container is not attached to network {0} as in prevResult")]
    NotAttached(String),
    #[error(transparent)]
    Uplink(#[from] UplinkError),
    #[error("{0}")]
    Daemon(#[from] ClientError),
}

impl CniError {
    fn code(&self) -> u32 {
        match self {
            Self::Version(_) => 1,
            Self::Environment { .. } => 4,
            Self::Unreadable(_) => 5,
            Self::Malformed(_) => 6,
            Self::TooLong | Self::Configuration(_) => 7,
            Self::Unavailable(_) => 50,
            Self::NotAttached(_) => 101,
            Self::Daemon(error) if attachment::is_transient(error) => 11,
            Self::Daemon(_) => 100,
            Self::Uplink(_) => 102,
        }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct SupportedVersions<'a> {
    cni_version: &'a str,
    supported_versions: &'static [&'static str],
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct CniErrorBody<'a> {
    cni_version: &'a str,
    code: u32,
    msg: String,
}

/// A command with its parameters from the environment.
enum CniOperation {
    Version,
    Add(CniAttachment),
    Check(CniAttachment),
    Del(CniAttachment),
    Gc,
    Status,
}

/// Returns whether a container runtime has called the program as a plugin; `variable` reads the environment.
pub fn is_called(variable: impl Fn(&str) -> Option<String>) -> bool {
    variable("CNI_COMMAND").is_some()
}

/// Runs one command. `variable` reads the environment, `input` is standard input, and `socket` is the default socket of the
/// daemon.
pub async fn answer(
    variable: impl Fn(&str) -> Option<String>,
    input: impl Read,
    socket: PathBuf,
) -> CniReply {
    let newest = VERSIONS.last().copied().unwrap_or_default();
    let configuration = match read(input) {
        Ok(configuration) => configuration,
        Err(refusal) => return error_reply(newest, &refusal),
    };
    // The field was added in version 0.2.0; its absence means 0.1.0.
    let requested = configuration.version.clone();
    let requested = requested.unwrap_or_else(|| "0.1.0".to_owned());
    match execute(&variable, &requested, configuration, socket).await {
        Ok(answer) => CniReply {
            json: answer.map(|answer| answer.to_string()).unwrap_or_default(),
            is_error: false,
        },
        Err(refusal) => {
            let version = VERSIONS
                .iter()
                .find(|version| **version == requested)
                .unwrap_or(&newest);
            error_reply(version, &refusal)
        }
    }
}

fn read(input: impl Read) -> Result<CniConfig, CniError> {
    let mut text = Vec::new();
    let one_too_many = INPUT_MAX as u64 + 1;
    input.take(one_too_many).read_to_end(&mut text)?;
    if text.len() > INPUT_MAX {
        return Err(CniError::TooLong);
    }
    Ok(serde_json::from_slice(&text)?)
}

async fn execute(
    variable: &impl Fn(&str) -> Option<String>,
    requested: &str,
    configuration: CniConfig,
    socket: PathBuf,
) -> Result<Option<Value>, CniError> {
    let command = command(variable)?;
    if matches!(command, CniOperation::Version) {
        // VERSION accepts any version, because a runtime uses it to find the supported ones.
        let versions = SupportedVersions {
            cni_version: requested,
            supported_versions: VERSIONS,
        };
        return Ok(Some(serde_json::to_value(&versions)?));
    }
    if !VERSIONS.contains(&requested) {
        return Err(CniError::Version(requested.to_owned()));
    }
    let network_client = NetworkClient::new(configuration, socket)?;
    match command {
        CniOperation::Add(to) => return network_client.add(&to).await.map(Some),
        CniOperation::Check(of) => network_client.check(&of).await?,
        CniOperation::Del(from) => network_client.del(&from).await?,
        CniOperation::Gc => network_client.gc().await?,
        CniOperation::Status => {
            network_client
                .status(variable("CNI_PATH").unwrap_or_default())
                .await?;
        }
        CniOperation::Version => {}
    }
    Ok(None)
}

fn command(variable: &impl Fn(&str) -> Option<String>) -> Result<CniOperation, CniError> {
    let needed = |name: &'static str| {
        let value = variable(name).filter(|value| !value.is_empty());
        let problem = "is missing";
        value.ok_or(CniError::Environment { name, problem })
    };
    let interface = || {
        Ok::<_, CniError>(ContainerInterface {
            container: needed("CNI_CONTAINERID")?,
            name: needed("CNI_IFNAME")?,
        })
    };
    let attachment = |netns| {
        Ok(CniAttachment {
            interface: interface()?,
            netns,
            args: variable("CNI_ARGS").unwrap_or_default(),
            path: variable("CNI_PATH").unwrap_or_default(),
        })
    };
    match variable("CNI_COMMAND").unwrap_or_default().as_str() {
        "VERSION" => Ok(CniOperation::Version),
        "ADD" => attachment(needed("CNI_NETNS")?).map(CniOperation::Add),
        "CHECK" => attachment(needed("CNI_NETNS")?).map(CniOperation::Check),
        // The namespace may no longer exist.
        "DEL" => attachment(variable("CNI_NETNS").unwrap_or_default()).map(CniOperation::Del),
        "GC" => needed("CNI_PATH").map(|_path| CniOperation::Gc),
        "STATUS" => Ok(CniOperation::Status),
        _ => {
            let problem = "must be ADD, CHECK, DEL, GC, STATUS or VERSION";
            let name = "CNI_COMMAND";
            Err(CniError::Environment { name, problem })
        }
    }
}

fn error_reply(version: &str, refusal: &CniError) -> CniReply {
    let failure = CniErrorBody {
        cni_version: version,
        code: refusal.code(),
        msg: refusal.to_string(),
    };
    CniReply {
        json: serde_json::to_string(&failure).expect("strings and numbers can be serialized"),
        is_error: true,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn run(answer: impl Future<Output = CniReply>) -> CniReply {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build();
        runtime.unwrap().block_on(answer)
    }

    const ENVIRONMENT: &[(&str, &str)] = &[
        ("CNI_CONTAINERID", "c1"),
        ("CNI_NETNS", "/run/netns/c1"),
        ("CNI_IFNAME", "eth0"),
        ("CNI_PATH", "/opt/cni/bin"),
    ];

    fn call(command: &str, environment: &[(&str, &str)], input: &str) -> (bool, Value) {
        let variable = |name: &str| match name {
            "CNI_COMMAND" => Some(command.to_owned()),
            _ => environment
                .iter()
                .find(|(known, _)| *known == name)
                .map(|(_, value)| (*value).to_owned()),
        };
        let reply = run(answer(variable, input.as_bytes(), "/nowhere/sock".into()));
        (reply.is_error, serde_json::from_str(&reply.json).unwrap())
    }

    fn code(command: &str, environment: &[(&str, &str)], input: &str) -> Value {
        let (is_error, mut reply) = call(command, environment, input);
        assert!(is_error, "{reply}");
        assert!(
            reply["msg"].is_string() && reply["cniVersion"].is_string(),
            "{reply}"
        );
        reply["code"].take()
    }

    #[test]
    fn version_command_accepts_any_version() {
        for asked in ["1.1.0", "0.3.1", "9.0.0"] {
            let (is_error, reply) = call("VERSION", &[], &json!({"cniVersion": asked}).to_string());

            assert!(!is_error);
            assert_eq!(
                reply,
                json!({"cniVersion": asked, "supportedVersions": VERSIONS})
            );
        }
    }

    #[test]
    fn missing_daemon_is_reported_as_temporary() {
        let app = r#"{"cniVersion":"1.1.0","name":"app","type":"weft"}"#;
        for command in ["ADD", "DEL", "CHECK"] {
            assert_eq!(code(command, ENVIRONMENT, app), 11, "{command}");
        }
        let valid = r#"{"cniVersion":"1.1.0","name":"app","cni.dev/valid-attachments":[]}"#;
        assert_eq!(code("GC", ENVIRONMENT, valid), 11);
        assert_eq!(code("STATUS", &[], app), 50);
    }

    #[test]
    fn each_invalid_call_has_its_error_code() {
        let good = r#"{"cniVersion":"1.1.0"}"#;

        assert_eq!(code("ADD", ENVIRONMENT, good), 7);
        assert_eq!(code("ADD", ENVIRONMENT, r#"{"cniVersion":"2.0.0"}"#), 1);
        assert_eq!(code("ADD", ENVIRONMENT, "{}"), 1);
        assert_eq!(code("ADD", &ENVIRONMENT[..2], good), 4);
        assert_eq!(
            code(
                "DEL",
                &[("CNI_CONTAINERID", ""), ("CNI_IFNAME", "eth0")],
                good
            ),
            4
        );
        assert_eq!(code("add", ENVIRONMENT, good), 4);
        let ipam = r#"{"cniVersion":"1.1.0","name":"app","ipam":{"type":"host-local"}}"#;
        assert_eq!(code("ADD", ENVIRONMENT, ipam), 7);
        assert_eq!(code("GC", ENVIRONMENT, good), 7);
        assert_eq!(code("VERSION", &[], "{"), 6);
        assert_eq!(code("VERSION", &[], &" ".repeat(INPUT_MAX + 1)), 7);
    }

    #[test]
    fn endless_input_is_read_up_to_the_limit() {
        let endless = io::repeat(b' ');
        let reply = run(answer(|_| Some("VERSION".to_owned()), endless, "/".into()));

        let reply: Value = serde_json::from_str(&reply.json).unwrap();
        assert_eq!(reply["code"], 7);
    }

    #[test]
    fn cni_call_is_recognised_by_its_environment_variable() {
        assert!(is_called(
            |name| (name == "CNI_COMMAND").then(|| "ADD".into())
        ));
        assert!(!is_called(|_| None));
    }
}
