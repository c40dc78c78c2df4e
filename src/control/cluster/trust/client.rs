//! Requests for keys and certificates to other members, and the credentials of this node.

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc, time::Duration};

use bincode::Decode;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use weft_agent::members::capabilities::remove_light_nodes;
use weft_state::{model::NodeId, wire::codec};
use weft_store::NodeIdentity;
use weft_transport::{
    Handle, Stopped,
    streams::{Service, StreamError, Tls},
    trust::Credentials,
};

use crate::{
    Context, ControllerError, Dependencies,
    calls::{
        AskError,
        forward::Forwarder,
        requests::{MemberRequest, VoterReply},
    },
    context::local_store::LocalStore,
    is_removal_error,
};

/// Time limit for the answer of a member.
const ANSWER_WITHIN: Duration = Duration::from_secs(3);

/// Requests keys and certificates from other members, and owns the credentials of this node.
#[derive(Clone)]
pub(crate) struct TrustClient {
    context: Context,
    handle: Handle,
    tls: Tls,
    forwarder: Forwarder,
    store: LocalStore,
    /// Only one change of the credentials or the keyring at a time.
    adopting: Arc<tokio::sync::Mutex<()>>,
    /// Whether the authority that signed the certificate of this node was replaced.
    superseded: watch::Sender<bool>,
    /// Cancelled when this node learns that it is no longer a member.
    own_removal: CancellationToken,
}

impl TrustClient {
    pub(super) fn new(parts: &Dependencies, context: &Context) -> Self {
        Self {
            context: context.clone(),
            handle: parts.handle.clone(),
            tls: parts.tls.clone(),
            forwarder: Forwarder::new(&parts.handle, &parts.dialer),
            store: LocalStore::new(&parts.store),
            adopting: Arc::default(),
            superseded: watch::Sender::default(),
            own_removal: CancellationToken::new(),
        }
    }

    /// Returns a token that is also cancelled when a member rejects a request because this node was removed.
    pub(super) fn own_removal(&self) -> CancellationToken {
        self.own_removal.clone()
    }

    /// Runs a change of the credentials or the keyring alone and to its end. An interrupted change would be stored but not used, and
    /// the next one would skip it as known.
    pub(super) async fn run_change<T: Send + 'static>(
        &self,
        change: impl Future<Output = T> + Send + 'static,
    ) -> Result<T, ControllerError> {
        let lock = self.adopting.clone().lock_owned().await;
        let locked = async move {
            let _lock = lock;
            change.await
        };
        self.context.run_in_task(Box::pin(locked)).await
    }

    /// Returns whether the authority that signed the certificate of this node was replaced.
    pub(super) fn is_superseded(&self) -> bool {
        *self.superseded.borrow()
    }

    /// Follows [`Self::is_superseded`], beginning with the credentials on disk.
    pub(super) async fn follow_superseded(&self) -> watch::Receiver<bool> {
        match self.own_credentials().await {
            Ok(own) => drop(self.superseded.send_replace(own.is_superseded())),
            Err(error) => tracing::warn!(%error, "cannot read this node's credentials"),
        }
        self.superseded.subscribe()
    }

    /// Stores credentials, then uses them. Only for a change in [`Self::run_change`].
    pub(super) async fn replace_credentials(
        &self,
        credentials: Credentials,
    ) -> Result<(), ControllerError> {
        let bytes = credentials.to_bytes();
        self.store
            .access(move |store| {
                let Some(mut identity) = store.identity()? else {
                    return Ok(());
                };
                identity.credentials = bytes;
                store.set_identity(&identity)
            })
            .await?;
        let replaced = self.tls.replace(&credentials);
        replaced.map_err(|_checked_before| {
            ControllerError::Broken("the certificate does not match its key")
        })?;
        self.handle.renew_trust().await?;
        self.superseded.send_replace(credentials.is_superseded());
        Ok(())
    }

    pub(crate) async fn own_credentials(&self) -> Result<Credentials, ControllerError> {
        let identity = self.own_identity().await?;
        let read = Credentials::from_bytes(&identity.credentials);
        read.map_err(|_damaged| ControllerError::Broken("cannot read the credentials on disk"))
    }

    pub(super) async fn live_others(&self) -> Result<BTreeMap<NodeId, SocketAddr>, Stopped> {
        let mut members = self.handle.members().await?;
        remove_light_nodes(&self.handle, &mut members, |member| member.node).await?;
        let members = members.into_iter();
        let others = members.filter(|member| !member.ours && member.state.is_alive());
        Ok(others.map(|member| (member.node, member.addr)).collect())
    }

    /// Sends a request, and decodes the answer. A failed call is logged.
    pub(super) async fn ask<T: Decode<()>>(
        &self,
        peer: (NodeId, SocketAddr),
        request: &MemberRequest,
    ) -> Result<T, AskError> {
        // Nodes before release 0.3.0 reject a comparison.
        let is_optional = matches!(request, MemberRequest::Compare(..));
        let request = codec::encode(request).into();
        let call = self
            .forwarder
            .call(peer, Service::Keys, request, ANSWER_WITHIN);
        let error = match call.await {
            Ok(answer) => return Ok(codec::decode(&answer)?),
            Err(error) => error,
        };
        if is_removal_error(&error) {
            // The entry about the removal may not have reached this node, and members no longer send to it.
            self.own_removal.cancel();
        } else if matches!(error, StreamError::Refused(_)) && !is_optional {
            tracing::warn!(node = %peer.0, %error, "the node rejected a request for keys or certificates");
        } else {
            tracing::debug!(node = %peer.0, %error, "no answer to a request for keys or certificates");
        }
        Err(error.into())
    }

    /// Sends a request for a voter to the node at an address, or to the leader that it names.
    pub(crate) async fn ask_voter<T: Decode<()>>(
        &self,
        peer: (NodeId, SocketAddr),
        request: &MemberRequest,
    ) -> Option<T> {
        self.try_ask_voter(peer, request).await.ok().flatten()
    }

    /// As [`Self::ask_voter`]. Returns an error if the first node has not answered.
    pub(crate) async fn try_ask_voter<T: Decode<()>>(
        &self,
        peer: (NodeId, SocketAddr),
        request: &MemberRequest,
    ) -> Result<Option<T>, AskError> {
        let mut reply = self.ask(peer, request).await?;
        if let VoterReply::Ask(node, address) = reply {
            let of_leader = self.ask((node, address), request).await;
            reply = of_leader.unwrap_or(VoterReply::Unknown);
        }
        Ok(match reply {
            VoterReply::Has(known) => Some(known),
            VoterReply::Ask(..) | VoterReply::Unknown => None,
        })
    }

    pub(super) async fn own_identity(&self) -> Result<NodeIdentity, ControllerError> {
        let identity = self.store.access(|store| store.identity()).await?;
        identity.ok_or(ControllerError::Broken(
            "the data directory has no cluster identity",
        ))
    }
}
