//! Adds this node to the members of the allocator: after a restore that lacks it, and in a cluster with a shared secret.

use std::sync::atomic::Ordering;

use weft_state::allocator::{Action, AllocatorError};
use weft_transport::trust::{NodeKey, key_digest};

use super::Restores;
use crate::{ControllerError, context::propose};

impl Restores {
    /// Lets the registration remove a node that has the name of this one, and is down. Must be called before the controller runs.
    pub fn replace_namesake(&self) {
        self.replaces.store(true, Ordering::Relaxed);
    }

    /// A node without a disk keeps its endpoints when its parts start again.
    pub(super) async fn wants_registration(&self) -> Result<bool, ControllerError> {
        let is_needed = *self.context.needs_registration().borrow();
        Ok(is_needed
            || self
                .store
                .query_endpoints(|own| own.all().next().is_some())
                .await?)
    }

    pub(super) async fn register(&self) -> Result<(), ControllerError> {
        if self.context.has_tokens() {
            return self.repeat_admission().await;
        }
        // A leave must know whether the node is registered.
        let Some(_not_leaving) = self.trust.removal.until_not_leaving().await else {
            return Ok(());
        };
        let name = self.context.registered_name();
        let mut registered = self.context.registered_names().await?.into_iter();
        if let Some((holder, _)) = registered.find(|(_, other)| *other == name) {
            let replaces = self.replaces.load(Ordering::Relaxed);
            if !replaces || self.trust.joins.may_be_alive(holder).await? {
                let front = self.context.agent().front_end();
                let if_gone = if replaces {
                    "this node replaces it".to_owned()
                } else {
                    format!(
                        "run `weft node rm {name}`, or start this one with {}",
                        front.replace
                    )
                };
                return Err(ControllerError::Named {
                    text: format!(
                        "another node is registered as {name}: if that one is down for good, {if_gone}; otherwise run `weft leave` here, and start with another {}",
                        front.name
                    ),
                    error: Box::new(ControllerError::Refused(AllocatorError::NameTaken {
                        name,
                        node: holder,
                    })),
                });
            }
            self.trust.removal.remove(&holder.to_string(), true).await?;
        }
        // Each start has another key, and no certificate depends on it.
        let admission = Action::AdmitNode {
            node: self.context.node(),
            name,
            key: [0; 32],
        };
        propose(&self.raft, admission).await?;
        tracing::info!("registered with the allocator");
        self.until_fresh().await
    }

    /// Admits this node, which joined after the backup. Its certificate proves that.
    async fn repeat_admission(&self) -> Result<(), ControllerError> {
        let (node, name) = (self.context.node(), self.context.own_name().clone());
        let key = NodeKey::from(self.trust.client.own_credentials().await?.key_der.clone());
        let key = key.csr(node).and_then(|request| key_digest(&request));
        let key =
            key.map_err(|_damaged| ControllerError::Broken("cannot read the key of this node"))?;
        match propose(&self.raft, Action::AdmitNode { node, name, key }).await {
            Err(
                error @ ControllerError::Refused(AllocatorError::NameTaken { node: other, .. }),
            ) => Err(ControllerError::Named {
                text: format!(
                    "it is no member in the recovered state, and node {other} has its name: run `weft node rm {other}`, or `weft leave --force` on this host"
                ),
                error: Box::new(error),
            }),
            admitted => admitted.map(drop),
        }
    }
}
