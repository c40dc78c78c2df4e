//! Requests about datagram keys, and removal of members.

use std::time::Duration;

use hyper::Method;

use super::{Client, ClientError, NO_BODY, uri::member_removal_uri};
use crate::http::trust::{KeyRotationReport, Keys, RemovedMember, RotateKeys};

/// Maximum duration of a rotation: each step waits for unresponsive members.
const KEY_ROTATION_TIMEOUT: Duration = Duration::from_secs(45);

impl Client {
    /// Requests the ids of the datagram keys on this node.
    pub async fn keys(&self) -> Result<Keys, ClientError> {
        self.get("/v1/keys").await
    }

    /// Rotates the datagram keys. `retire` rejects the previous keys afterwards.
    pub async fn keys_rotate(&self, retire: bool) -> Result<KeyRotationReport, ClientError> {
        let requested = RotateKeys { retire };
        self.with_longer_deadline(KEY_ROTATION_TIMEOUT)
            .send(Method::POST, "/v1/keys/rotate", Some(&requested))
            .await
    }

    /// Removes another node from the cluster permanently.
    pub async fn member_remove(
        &self,
        member: &str,
        keep_token: bool,
    ) -> Result<RemovedMember, ClientError> {
        self.member_remove_as(member, keep_token, false).await
    }

    /// As [`Self::member_remove`]. If the node's host `is_powered_off`, its addresses are free at once.
    #[doc(hidden)]
    pub async fn member_remove_as(
        &self,
        member: &str,
        keep_token: bool,
        is_powered_off: bool,
    ) -> Result<RemovedMember, ClientError> {
        self.with_longer_deadline(KEY_ROTATION_TIMEOUT)
            .send(
                Method::DELETE,
                &member_removal_uri(member, keep_token, is_powered_off),
                NO_BODY,
            )
            .await
    }
}
