//! `/v1/keys` and `DELETE /v1/members/{member}`: datagram keys, and removal of members.

use axum::{Json, extract::State};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{
    error::Failure,
    extract::{At, Body, QueryString},
    route_table::Routes,
};
use crate::{
    controller::{CertificateView, Controller},
    core::model::{Name, NodeId},
    runtime::clock,
};

/// A node's certificate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Certificate {
    /// Expiry time in seconds since 1970. The node renews the certificate after two thirds of its lifetime.
    pub expires: u64,
    /// Remaining lifetime in seconds by the clock of that node; negative if the certificate has expired.
    pub left_s: i64,
    /// SHA-256 of the certificate of the CA that issued it. Join tokens contain it.
    pub authority: String,
}

impl From<CertificateView> for Certificate {
    fn from(view: CertificateView) -> Self {
        let (until, now) = (view.validity.until.0 / 1000, clock::wall().0 / 1000);
        Self {
            expires: until,
            left_s: until.cast_signed() - now.cast_signed(),
            authority: hex(&view.authority),
        }
    }
}

pub(super) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// `GET /v1/keys`: ids of the datagram keys on this node. The keys themselves are never returned.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Keys {
    /// Version of the keyring; equal on nodes with the same keys.
    pub version: u64,
    /// Id of the active key, which encrypts datagrams.
    pub primary: u8,
    /// Ids of all accepted keys, the active one first.
    pub keys: Vec<u8>,
    /// This node's certificate.
    #[serde(default)]
    pub certificate: Option<Certificate>,
}

/// `POST /v1/keys/rotate`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RotateKeys {
    /// Whether to reject the previous keys once all nodes have the new one.
    #[serde(default)]
    pub retire: bool,
}

/// Result of a key rotation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Rotated {
    /// Id of the new active key.
    pub primary: u8,
    /// Whether the previous keys are rejected now.
    pub retired: bool,
    /// Live members that have not fetched the new key in time; they fetch it later.
    pub behind: Vec<Name>,
}

/// `DELETE /v1/members/{member}`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RemoveMember {
    /// Whether to keep the join token. The removed node may know it, and could join again.
    #[serde(default)]
    pub keep_token: bool,
}

/// A node that was removed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RemovedMember {
    /// Its id, which is rejected from now on.
    pub node: NodeId,
    /// Its name, which is available again.
    pub name: Option<Name>,
    /// Result of the key rotation.
    pub keys: Rotated,
    /// Whether the join token was replaced.
    pub token_rotated: bool,
}

pub(super) fn routes() -> Routes {
    Routes::default()
        .get("/keys", keys, "Get keys")
        .post("/keys/rotate", rotate, "Rotate keys")
        .delete("/members/{member}", remove, "Remove member")
}

async fn keys(State(controller): State<Controller>) -> Result<Json<Keys>, Failure> {
    let ring = controller.trust.keys.ring().await?;
    Ok(Json(Keys {
        version: ring.version,
        primary: ring.primary.0,
        keys: ring.keys.into_iter().map(|id| id.0).collect(),
        certificate: Some(controller.trust.certificates.current().into()),
    }))
}

async fn rotate(
    State(controller): State<Controller>,
    Body(requested): Body<RotateKeys>,
) -> Result<Json<Rotated>, Failure> {
    Ok(Json(
        controller.trust.keys.rotate(requested.retire).await?.into(),
    ))
}

async fn remove(
    State(controller): State<Controller>,
    At(member): At<String>,
    QueryString(requested): QueryString<RemoveMember>,
) -> Result<Json<RemovedMember>, Failure> {
    let gone = controller
        .trust
        .removal
        .remove(&member, requested.keep_token)
        .await?;
    Ok(Json(RemovedMember {
        node: gone.node,
        name: gone.name,
        keys: gone.keys.into(),
        token_rotated: gone.token_rotated,
    }))
}

impl From<crate::controller::Rotated> for Rotated {
    fn from(rotated: crate::controller::Rotated) -> Self {
        Self {
            primary: rotated.key.0,
            retired: rotated.retired,
            behind: rotated.behind.into_iter().collect(),
        }
    }
}
