//! Decides which published ports this node opens. The sockets and rules of the ports are elsewhere.
//!
//! **Invariant:** a port that was in use by another program stays closed until a user's command names it, also after a restart. That
//! program may only be restarting, or start later during a boot.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::IpAddr,
};

use tokio::task::spawn_blocking;
use weft_cluster::{ControllerError, context::local_store::LocalStore};
use weft_core::{
    model::{NetworkRecord, Port},
    phrases::IN_USE_BY,
    services::ports::PortPolicy,
};
use weft_ports::PROCESS_NAME;

use super::port_users;

/// Why a port stays closed on this node.
#[derive(Debug, thiserror::Error)]
pub(in crate::services) enum PortRefusal {
    #[error("port {0} is{IN_USE_BY}Weft itself ({1}); choose another port")]
    Own(Port, &'static str),
    #[error("port {0} is{IN_USE_BY}{1}; choose another port, or stop that program")]
    InUse(Port, String),
    #[error("port {0} was{IN_USE_BY}{1}; choose another port, or stop that program")]
    WasInUse(Port, String),
    #[error("cannot open port {0}: {1}")]
    Socket(Port, io::Error),
    #[error("this host gets no endpoint for its published ports: {0}")]
    NoEndpoint(String),
}

/// The ports that other programs have used. There is at most one entry for each port.
pub(in crate::services) struct PortGuard {
    store: LocalStore,
    used: BTreeMap<Port, String>,
    /// The same on disk; `None` until it was read.
    stored: Option<BTreeMap<Port, String>>,
}

impl PortRefusal {
    /// Returns whether a text quotes a refusal because of a port in use. Nodes send only the text, also those of release 0.3.0.
    pub(in crate::services) fn says_in_use(text: &str) -> bool {
        text.contains(IN_USE_BY)
    }

    /// Returns whether the node waits for a command.
    pub(in crate::services) fn needs_command(&self) -> bool {
        matches!(self, Self::InUse(..) | Self::WasInUse(..))
    }
}

impl PortGuard {
    pub(in crate::services) fn new(store: &LocalStore) -> Self {
        Self {
            store: store.clone(),
            used: BTreeMap::new(),
            stored: None,
        }
    }

    /// Reads the ports from disk, once. Must precede the other calls.
    pub(in crate::services) async fn load(&mut self) -> Result<(), ControllerError> {
        if self.stored.is_none() {
            self.used = self.store.access(|store| store.used_ports()).await?;
            self.stored = Some(self.used.clone());
        }
        Ok(())
    }

    /// Writes the ports to disk if they have changed. After an error, the next call tries again.
    pub(in crate::services) async fn save(&mut self) -> Result<(), ControllerError> {
        if self.stored.as_ref().is_some_and(|old| *old != self.used) {
            let used = self.used.clone();
            let written = self.store.access(move |store| store.set_used_ports(&used));
            written.await?;
            self.stored = Some(self.used.clone());
        }
        Ok(())
    }

    /// Checks whether the node may try to open a port.
    pub(in crate::services) fn check(
        &self,
        policy: &PortPolicy,
        port: Port,
        on: &BTreeSet<IpAddr>,
        networks: &[NetworkRecord],
    ) -> Result<(), PortRefusal> {
        if let Some(setting) = policy.own_use(port, on, networks) {
            return Err(PortRefusal::Own(port, setting));
        }
        match self.used.get(&port) {
            Some(user) => Err(PortRefusal::WasInUse(port, user.clone())),
            None => Ok(()),
        }
    }

    /// Lets the node try a port again.
    pub(in crate::services) fn release(&mut self, port: Port) {
        self.used.remove(&port);
    }

    /// Handles the error of an attempt to bind a port.
    pub(in crate::services) async fn handle_failure(
        &mut self,
        port: Port,
        error: io::Error,
    ) -> PortRefusal {
        if error.kind() != io::ErrorKind::AddrInUse {
            return PortRefusal::Socket(port, error);
        }
        let user = spawn_blocking(move || port_users::find(port)).await;
        let user = user.ok().flatten();
        // It is left from a daemon with another runtime directory, and ends by itself.
        if user
            .as_ref()
            .is_some_and(|user| user.split(' ').next() == PROCESS_NAME.to_str().ok())
        {
            return PortRefusal::Socket(port, error);
        }
        let user = user.unwrap_or_else(|| "an unknown program".to_owned());
        self.used.insert(port, user.clone());
        PortRefusal::InUse(port, user)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_in_use_is_recognised_in_the_text_of_a_refusal() {
        let port: Port = "80".parse().unwrap();
        let refusals = [
            PortRefusal::Own(port, "listen"),
            PortRefusal::InUse(port, "nginx".to_owned()),
            PortRefusal::WasInUse(port, "nginx".to_owned()),
            PortRefusal::Socket(port, io::ErrorKind::PermissionDenied.into()),
        ];

        let found = refusals.map(|refusal| PortRefusal::says_in_use(&refusal.to_string()));

        assert_eq!(found, [true, true, true, false]);
    }
}
