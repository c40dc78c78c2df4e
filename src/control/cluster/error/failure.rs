//! An error as programs get it: its code, with the HTTP status and the exit code, and a message.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use weft_state::model::{NodeId, printable};

macro_rules! codes {
    ($($(#[$doc:meta])+ $code:ident = $word:literal, $status:ident, $exit:ident;)*) => {
        /// Error code. Clients read an unknown code of a newer version as `failed`.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
        pub enum Code {
            $(
                $(#[$doc])+
                #[doc = concat!("HTTP status: `", stringify!($status), "`.")]
                #[serde(rename = $word)]
                $code,
            )*
            /// Any other error. HTTP status: `INTERNAL_SERVER_ERROR`.
            #[serde(rename = "failed", other)]
            Failed,
        }

        impl Code {
            /// Returns the value in JSON.
            pub fn as_str(self) -> &'static str {
                match self {
                    $(Self::$code => $word,)*
                    Self::Failed => "failed",
                }
            }

            /// Returns the HTTP status.
            #[cfg(feature = "http")]
            pub fn status(self) -> axum::http::StatusCode {
                use axum::http::StatusCode;

                match self {
                    $(Self::$code => StatusCode::$status,)*
                    Self::Failed => StatusCode::INTERNAL_SERVER_ERROR,
                }
            }

            /// Returns the exit code of the command line.
            pub fn exit(self) -> Exit {
                match self {
                    $(Self::$code => Exit::$exit,)*
                    Self::Failed => Exit::Failed,
                }
            }
        }
    };
}

/// Exit codes of the command line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Exit {
    /// Success.
    Ok = 0,
    /// Other error.
    Failed = 1,
    /// Invalid command or configuration.
    Usage = 2,
    /// No daemon answers.
    NoDaemon = 3,
    /// Not found.
    NotFound = 4,
    /// Conflict: already exists, or in use.
    Conflict = 5,
    /// Temporarily unavailable.
    Unavailable = 6,
}

codes! {
    /// The JSON, query or path of the request is malformed.
    BadRequest = "bad_request", BAD_REQUEST, Usage;
    /// A name, key, value, prefix or option is invalid.
    Invalid = "invalid", UNPROCESSABLE_ENTITY, Usage;
    /// The body, key or value is too long.
    TooLarge = "too_large", PAYLOAD_TOO_LARGE, Usage;
    /// The route does not support this method.
    MethodNotAllowed = "method_not_allowed", METHOD_NOT_ALLOWED, Failed;
    /// There is no such route.
    NoSuchRoute = "no_such_route", NOT_FOUND, Failed;
    /// There is no such network.
    NoSuchNetwork = "no_such_network", NOT_FOUND, NotFound;
    /// There is no such endpoint on this node.
    NoSuchEndpoint = "no_such_endpoint", NOT_FOUND, NotFound;
    /// There is no such entry.
    NoSuchEntry = "no_such_entry", NOT_FOUND, NotFound;
    /// There is no such service.
    NoSuchService = "no_such_service", NOT_FOUND, NotFound;
    /// There is no such driver.
    NoSuchDriver = "no_such_driver", NOT_FOUND, NotFound;
    /// There is no such member.
    NoSuchMember = "no_such_member", NOT_FOUND, NotFound;
    /// This node was removed from its cluster.
    Removed = "removed", GONE, Conflict;
    /// This node's certificate has expired: it must join again.
    CertificateExpired = "certificate_expired", GONE, Conflict;
    /// A network of that name exists.
    NetworkExists = "network_exists", CONFLICT, Conflict;
    /// The network has endpoints, or a node prevents its encryption.
    NetworkInUse = "network_in_use", CONFLICT, Conflict;
    /// An endpoint of that name exists.
    EndpointExists = "endpoint_exists", CONFLICT, Conflict;
    /// The host is not in the network, must stay in it, or has another address there.
    EndpointState = "endpoint_state", CONFLICT, Conflict;
    /// A service of that name exists.
    ServiceExists = "service_exists", CONFLICT, Conflict;
    /// A node cannot apply the change, for example because a port is in use there.
    NotInEffect = "not_in_effect", CONFLICT, Conflict;
    /// The key exists.
    EntryExists = "entry_exists", CONFLICT, Conflict;
    /// Another node owns the entry or the endpoint.
    NotOwner = "not_owner", CONFLICT, Conflict;
    /// The subnet, address or VNI is taken.
    InUse = "in_use", CONFLICT, Conflict;
    /// The data directory already belongs to a cluster.
    Founded = "founded", CONFLICT, Conflict;
    /// Another node has that name.
    NameTaken = "name_taken", CONFLICT, Conflict;
    /// This is the last member, so the cluster would no longer exist.
    LastMember = "last_member", CONFLICT, Conflict;
    /// The join token is wrong or was replaced.
    WrongToken = "wrong_token", FORBIDDEN, Failed;
    /// The leader cannot create a new certificate authority.
    NoAuthority = "no_authority", INTERNAL_SERVER_ERROR, Failed;
    /// A plugin returned an error or an invalid response.
    DriverRefused = "driver_refused", BAD_GATEWAY, Failed;
    /// There is no such plugin.
    NoSuchPlugin = "no_such_plugin", NOT_FOUND, NotFound;
    /// The cluster has no leader.
    NoLeader = "no_leader", SERVICE_UNAVAILABLE, Unavailable;
    /// The node is starting, or has not set up or synced the network yet.
    NotReady = "not_ready", SERVICE_UNAVAILABLE, Unavailable;
    /// Too many requests.
    Busy = "busy", SERVICE_UNAVAILABLE, Unavailable;
    /// No address, subnet or VNI is free.
    Exhausted = "exhausted", INSUFFICIENT_STORAGE, Unavailable;
    /// The node's disk is full.
    DiskFull = "disk_full", INSUFFICIENT_STORAGE, Unavailable;
    /// The operation did not finish in time, or the disk has not confirmed it. It may still take effect.
    TimedOut = "timed_out", GATEWAY_TIMEOUT, Unavailable;
    /// The daemon is stopping.
    Stopped = "stopped", SERVICE_UNAVAILABLE, Unavailable;
}

/// Body of an error response: `{"error": {"code": …, "message": …}}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ErrorBody {
    /// The error.
    pub error: Failure,
}

/// An error with its code and message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, thiserror::Error)]
#[error("{message}")]
pub struct Failure {
    /// Error code for programs.
    pub code: Code,
    /// Message for users: one line with the cause and the solution.
    pub message: String,
    /// The owner of the object, if only the owner may change it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<NodeId>,
}

impl Failure {
    /// Creates an error without an owner.
    pub fn new(code: Code, message: impl Into<String>) -> Self {
        Self {
            code,
            message: printable(&message.into()),
            owner: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_response_has_a_code_and_a_message() {
        let body = ErrorBody {
            error: Failure::new(Code::NetworkExists, "network app exists"),
        };

        let json = serde_json::to_string(&body).unwrap();

        assert_eq!(
            json,
            r#"{"error":{"code":"network_exists","message":"network app exists"}}"#
        );
    }

    #[test]
    fn unknown_code_of_a_newer_version_is_a_general_error() {
        let code: Code = serde_json::from_str(r#""moon_phase""#).unwrap();

        assert_eq!(code, Code::Failed);
    }

    #[test]
    fn each_error_code_has_its_exit_code() {
        assert_eq!(Code::NoSuchNetwork.exit() as u8, 4);
        assert_eq!(Code::NetworkExists.exit() as u8, 5);
        assert_eq!(Code::NoLeader.exit() as u8, 6);
        assert_eq!(Code::BadRequest.exit() as u8, 2);
        assert_eq!(Code::Failed.exit() as u8, 1);
    }
}
