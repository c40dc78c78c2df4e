//! Requests about members, and about the labels of this node.

use std::{net::SocketAddr, time::Duration};

use hyper::Method;
use weft_controller::AddedMember;
use weft_core::model::{LabelChange, Labels};

use super::{
    Client, ClientError, WatchStream,
    uri::{member_uri, member_watch_uri},
};
use crate::http::{
    members::{ChangeLabels, MemberDetail, MembershipSettings},
    paths::{AddMember, ListedMember, NatStatus},
    transitions::{ExtendedMemberEvent, MemberEvent},
    types::Member,
};

/// Time limit for the connections to a waiting host, its join, and its first answer.
const ADDED_WITHIN: Duration = Duration::from_secs(90);

impl Client {
    /// Requests the list of members.
    pub async fn members(&self) -> Result<Vec<Member>, ClientError> {
        self.get("/v1/members").await
    }

    /// The same with the path to each one.
    pub async fn members_with_paths(&self) -> Result<Vec<ListedMember>, ClientError> {
        self.get("/v1/members").await
    }

    /// Requests the public address of the node; `None` unless it is behind NAT.
    pub async fn nat(&self) -> Result<Option<NatStatus>, ClientError> {
        self.get("/v1/nat").await
    }

    /// Admits the host on which `weft up --token` waits at one of these addresses, and waits until it is a working member.
    pub async fn member_add(&self, addresses: Vec<SocketAddr>) -> Result<AddedMember, ClientError> {
        self.with_longer_deadline(ADDED_WITHIN)
            .send(Method::POST, "/v1/members", Some(&AddMember { addresses }))
            .await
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
        self.follow(&member_watch_uri(from, false)).await
    }

    /// As [`Self::watch_members`]. With `labels`, it also sends changed labels; releases before 0.5.0 refuse that.
    pub async fn watch_members_with(
        &self,
        from: Option<u64>,
        labels: bool,
    ) -> Result<WatchStream<ExtendedMemberEvent>, ClientError> {
        self.follow(&member_watch_uri(from, labels)).await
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
