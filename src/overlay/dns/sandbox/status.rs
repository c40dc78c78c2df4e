//! How the containers of this node resolve names, for `weft status`.

use std::{collections::BTreeSet, net::SocketAddr};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{SandboxDns, ServerState, lock};

/// How the containers of a node resolve the names of other hosts, in `GET /v1/status`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct NamesStatus {
    /// The method of the containers that are not counted in `inside`, or of all if there is no other.
    pub method: NameMethod,
    /// Number of containers in which the node answers.
    pub inside: u64,
    /// Why the method is not `inside`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

/// The way in which DNS queries of containers reach a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum NameMethod {
    /// The node answers inside their network namespaces.
    Inside,
    /// They must be configured to use the node's DNS server.
    Server,
    /// The setting `container-dns` is `off`, and the node has no DNS server.
    Disabled,
    /// The node cannot answer inside them, and has no DNS server.
    Unavailable,
}

impl NamesStatus {
    /// Describes the fault that an operator must correct, if there is one.
    #[doc(hidden)]
    pub fn problem(&self) -> Option<String> {
        let reason = self.reason.as_ref()?;
        (self.method == NameMethod::Unavailable).then(|| {
            format!(
                "containers resolve no names of other hosts: {reason}; correct that, or set dns and add that address to dns in the engine's daemon.json, or set container-dns to off"
            )
        })
    }
}

impl SandboxDns {
    /// Returns the method in use; `None` without a data plane. `server` is the address of the DNS server on the host.
    pub fn status(&self, server: Option<SocketAddr>) -> Option<NamesStatus> {
        let is_enabled = self.0.settings.get()?.is_enabled;
        let mut served = BTreeSet::new();
        let mut reason = (!is_enabled).then(|| "container-dns is off".to_owned());
        for endpoint in lock(&self.0.endpoints).all.values() {
            match &*endpoint.state.borrow() {
                ServerState::Serving(sandbox) => served.extend([*sandbox]),
                ServerState::Failed(failure) => reason = reason.or_else(|| Some(failure.clone())),
                ServerState::Starting | ServerState::Idle => {}
            }
        }
        let method = match (&reason, server) {
            (None, _) => NameMethod::Inside,
            (Some(_), Some(_)) => NameMethod::Server,
            (Some(_), None) if is_enabled => NameMethod::Unavailable,
            (Some(_), None) => NameMethod::Disabled,
        };
        Some(NamesStatus {
            method,
            inside: served.len() as u64,
            reason,
        })
    }
}
