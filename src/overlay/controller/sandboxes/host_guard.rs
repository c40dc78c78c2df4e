//! The rules for interfaces of endpoints in the host's own namespace. Without them, the host would connect other networks to Weft's.
//!
//! **Invariant:** an interface has its rules before it is up.

use std::{collections::BTreeSet, io, sync::Arc};

use tokio::sync::{Mutex, MutexGuard, Notify, watch};
use weft_cluster::ServiceError;
use weft_dataplane::{HostLink, HostRules, OpenSandbox};
use weft_driver::{Joined, SandboxPlace};

/// The rules of this host. All clones share them.
#[derive(Clone, Default)]
pub(crate) struct HostGuard {
    pub(crate) rules: Arc<Mutex<HostRules>>,
    /// The names of the interfaces.
    pub(crate) interfaces: watch::Sender<BTreeSet<String>>,
    /// Notified when the rules must be installed again.
    pub(crate) outdated: Arc<Notify>,
}

impl HostGuard {
    /// Adds the rules of an interface, if the sandbox is the host. They are not replaced until the result is dropped.
    ///
    /// Only a member needs nftables, and has closed ports: `endpoint join --netns` works as in earlier releases.
    pub(crate) async fn protect(
        &self,
        sandbox: &SandboxPlace,
        joined: &Joined,
        is_member: bool,
    ) -> Result<Option<MutexGuard<'_, HostRules>>, ServiceError> {
        let is_host =
            OpenSandbox::at(&sandbox.path).is_ok_and(|it| it.is_some_and(|it| it.is_host()));
        let own_name = joined.interface.as_ref().map(|interface| &interface.source);
        let Some(name) = sandbox.name.as_ref().or(own_name).filter(|_| is_host) else {
            return Ok(None);
        };
        let mut rules = self.rules.lock().await;
        let link = HostLink {
            allowed: is_member.then(BTreeSet::new),
            ..HostLink::default()
        };
        let added = rules.add(name, link, &self.outdated).await;
        self.interfaces
            .send_modify(|all| all.extend([name.clone()]));
        if is_member {
            added.map_err(kernel_error)?;
        } else {
            // This starts the repairs, which also report a failure.
            self.outdated.notify_one();
        }
        Ok(Some(rules))
    }
}

pub(crate) fn kernel_error(error: io::Error) -> ServiceError {
    ServiceError::Kernel {
        what: "install the rules that isolate this host from its networks".to_owned(),
        reason: error.to_string(),
        features: "nftables and nft_ct",
    }
}
