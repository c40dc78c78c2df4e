//! Requests about members, and about the labels of this node.

use hyper::Method;
use weft_core::model::{LabelChange, Labels};

use super::{
    Client, ClientError, WatchStream,
    uri::{member_uri, member_watch_uri},
};
use crate::http::{
    members::{ChangeLabels, MemberDetail, MembershipSettings},
    transitions::MemberEvent,
    types::Member,
};

impl Client {
    /// Requests the list of members.
    pub async fn members(&self) -> Result<Vec<Member>, ClientError> {
        self.get("/v1/members").await
    }

    /// Requests a member, by name or id, with its history.
    pub async fn member(&self, member: &str) -> Result<MemberDetail, ClientError> {
        self.get(&member_uri(member)).await
    }

    /// Watches the members: first sends the list, then each change. With `from`, sends only changes after that revision.
    pub async fn watch_members(
        &self,
        from: Option<u64>,
    ) -> Result<WatchStream<MemberEvent>, ClientError> {
        self.follow(&member_watch_uri(from)).await
    }

    /// Requests the settings of failure detection.
    pub async fn membership(&self) -> Result<MembershipSettings, ClientError> {
        self.get("/v1/membership").await
    }

    /// Requests the labels of this node.
    pub async fn labels(&self) -> Result<Labels, ClientError> {
        self.get("/v1/labels").await
    }

    /// Changes labels of this node, and returns all its labels.
    pub async fn labels_change(&self, changes: Vec<LabelChange>) -> Result<Labels, ClientError> {
        let requested = ChangeLabels { changes };
        self.send(Method::PATCH, "/v1/labels", Some(&requested))
            .await
    }
}
