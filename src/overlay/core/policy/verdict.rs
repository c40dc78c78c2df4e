//! Decides as the kernel does whether a connection is permitted, for the commands and the diagnosis.

use std::collections::BTreeSet;

use super::{
    ALLOW, AllowList, NetworkPolicy, Permission, PolicyEndpoint, PolicyEndpoints, PolicySource,
};
use crate::model::{EndpointId, Port};

/// The policy of a network at one time.
#[derive(Debug, Default)]
pub struct PolicySnapshot {
    /// Its options.
    pub policy: NetworkPolicy,
    /// Its endpoints.
    pub endpoints: PolicyEndpoints,
}

impl PolicySnapshot {
    /// Returns whether a connection is neither refused nor recorded. Without a port, that must hold for all ports.
    pub fn permits(&self, client: EndpointId, server: EndpointId, port: Option<Port>) -> bool {
        let ends = || self.endpoints.get(client).zip(self.endpoints.get(server));
        !self.policy.is_active()
            || ends().is_some_and(|(client, server)| {
                permits(&self.policy.allow, &client.sources, &server, port)
            })
    }

    /// Returns whether a client has a permission, with the reason. Without a port, any permission counts. `None` without a policy.
    pub fn explain(
        &self,
        client: EndpointId,
        server: EndpointId,
        port: Option<Port>,
    ) -> Option<(bool, String)> {
        let client = self.endpoints.get(client)?;
        let server = self.endpoints.get(server)?;
        let (from, to) = (&client.record.name, &server.record.name);
        if !self.policy.is_active() {
            return None;
        }
        if server.is_host || client == server {
            return Some((true, format!("{to} needs no label for this connection")));
        }
        let own = server.allow.clone().unwrap_or_default();
        for (list, owner) in [(&own, to.as_str()), (&self.policy.allow, "the network")] {
            let found = of_client(list, &client.sources);
            let found = found.filter(|permission| port.is_none() || permission.covers(port));
            let found: AllowList = found.cloned().collect();
            if found != AllowList::default() {
                return Some((true, format!("{ALLOW} of {owner} has {found}")));
            }
        }
        let ports = port.map_or("any port".to_owned(), |port| port.to_string());
        let source = self.endpoints.clients().exclusive_source(client.names());
        let remedy = match (&server.allow, source) {
            _ if server.is_pending => format!("the labels of {to} are not known yet"),
            (Err(error), _) => format!("{ALLOW} of {to} is invalid: {error}"),
            (Ok(_), Some(source)) => {
                format!("add {} to {ALLOW} of {to}", Permission::new(source, port))
            }
            _ if client.is_pending => format!("the names of {from} are not known yet"),
            (Ok(_), None) if !client.sources.is_empty() => {
                format!("give {from} an alias that no other service has")
            }
            (Ok(_), None) => format!("{from} needs another name, or a newer weft on its node"),
        };
        let text = format!("{from} has no permission for {ports} of {to}: {remedy}");
        Some((false, text))
    }
}

/// Returns whether a client with these sources may reach a port of a server.
pub(super) fn permits(
    of_network: &AllowList,
    sources: &BTreeSet<PolicySource>,
    server: &PolicyEndpoint,
    port: Option<Port>,
) -> bool {
    let mut lists = server.allow.iter().chain([of_network]);
    server.is_host || lists.any(|list| has_permission(list, sources, port))
}

pub(super) fn has_permission(
    list: &AllowList,
    sources: &BTreeSet<PolicySource>,
    port: Option<Port>,
) -> bool {
    of_client(list, sources).any(|permission| permission.covers(port))
}

fn of_client<'a>(
    list: &'a AllowList,
    sources: &BTreeSet<PolicySource>,
) -> impl Iterator<Item = &'a Permission> {
    list.iter()
        .filter(|item| item.source == PolicySource::Any || sources.contains(&item.source))
}
