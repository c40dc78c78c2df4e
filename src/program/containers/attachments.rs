//! Attachments: endpoints that a container runtime creates by calling this program as a plugin.
//!
//! The id of an attachment's endpoint follows from the node, the runtime's network, the container and the interface. So each call of
//! the plugin finds the endpoint again without state of its own, and the endpoint can have the container's name.

use std::net::IpAddr;

use aws_lc_rs::digest::{SHA256, digest};
use weft_api::{
    client::{Client, ClientError},
    http::{
        services::UpdateEndpoint,
        types::{Code, CreateEndpoint, Endpoint, EndpointState, JoinQuery, Network, Status},
    },
};
use weft_core::model::{ContainerLabels, DnsName, EndpointId, Mac, Name, NodeId, is_internal};

/// The attachments of one of the runtime's networks on this node.
pub(super) struct Attachments {
    pub(super) client: Client,
    /// The network in Weft.
    pub(super) network: String,
    node: NodeId,
    /// The second half of all ids.
    group: u64,
    /// The address of the node's DNS server, if containers can use it.
    pub(super) resolver: Option<IpAddr>,
}

/// A container's interface, as its runtime identifies it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct ContainerInterface {
    pub(super) container: String,
    pub(super) name: String,
}

/// The requested properties of an attachment.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct AttachmentSpec {
    /// The names in DNS, the most important one first.
    pub(super) names: Vec<DnsName>,
    /// At most one address of each family.
    pub(super) addresses: Vec<IpAddr>,
    pub(super) mac: Option<Mac>,
    /// Whether the container has its default route through another network.
    pub(super) no_default_route: bool,
    /// The labels that a new endpoint has before its first packet.
    pub(super) labels: ContainerLabels,
}

impl Attachments {
    /// `scope` is unique to the runtime's network.
    pub(super) async fn open(
        client: Client,
        network: String,
        scope: &str,
    ) -> Result<Self, ClientError> {
        let status = client.status_after_start().await?;
        let node = status.node;
        Ok(Self {
            client,
            network,
            node,
            group: hash(&[&node.to_string(), scope]),
            resolver: resolver(&status),
        })
    }

    /// Returns whether the network is internal, so that its containers must not get an uplink.
    pub(super) async fn is_internal(&self) -> Result<bool, ClientError> {
        let own = self.record().await?;
        Ok(own.is_some_and(|network| is_internal(&network.options)))
    }

    /// Returns the network; `None` if the daemon does not know it yet.
    pub(super) async fn record(&self) -> Result<Option<Network>, ClientError> {
        let mut listed = self.client.networks().await?.into_iter();
        Ok(listed.find(|network| {
            network.name.as_str() == self.network || network.id.to_string() == self.network
        }))
    }

    /// Returns the id of an attachment's endpoint.
    pub(super) fn id(&self, interface: &ContainerInterface) -> EndpointId {
        let own = hash(&[&interface.container, &interface.name]);
        EndpointId(u128::from(own) << 64 | u128::from(self.group))
    }

    /// Attaches a container. If that fails, an endpoint that this call has created is removed.
    pub(super) async fn attach(
        &self,
        interface: &ContainerInterface,
        netns: &str,
        wanted: &AttachmentSpec,
    ) -> Result<Endpoint, ClientError> {
        let id = self.id(interface);
        let is_new = match self.create(id, wanted).await {
            Err(error) if has_code(&error, Code::EndpointExists) => {
                self.replace_unless_usable(id, wanted).await?
            }
            created => created.map(|_endpoint| true)?,
        };
        let place = JoinQuery {
            netns: Some(netns.to_owned()),
            interface: Some(interface.name.clone()),
            no_default_route: wanted.no_default_route,
            tap: None,
        };
        let id = id.to_string();
        let joined = async {
            if is_new && !wanted.labels.is_empty() {
                let update = UpdateEndpoint {
                    labels: Some(wanted.labels.clone()),
                    ..UpdateEndpoint::default()
                };
                self.client
                    .endpoint_update(&self.network, &id, &update)
                    .await?;
            }
            self.client.endpoint_enter(&self.network, &id, &place).await
        };
        let joined = joined.await;
        if joined.is_err() && is_new {
            // The error of the join is reported, not that of the cleanup.
            let _ = self.client.endpoint_remove(&self.network, &id).await;
        }
        joined
    }

    async fn create(
        &self,
        id: EndpointId,
        wanted: &AttachmentSpec,
    ) -> Result<Endpoint, ClientError> {
        let mut addresses = wanted.addresses.iter().copied();
        let mut names = wanted.names.iter();
        // Nodes of version 0.1.0 resolve only names that fit `Name`.
        let name = names.find_map(|name| Name::new(name.as_str()).ok());
        let requested = CreateEndpoint {
            address: addresses.next(),
            second_address: addresses.next(),
            mac: wanted.mac,
            aliases: wanted.names.clone(),
            id: Some(id),
            ..CreateEndpoint::new(name.unwrap_or_else(|| short_name(id)))
        };
        self.client.endpoint_create(&self.network, &requested).await
    }

    /// Handles an endpoint that exists before its container is attached: the runtime repeats a command after
    /// a lost result, or the host was restarted without detaching its containers. Returns whether the endpoint was created again.
    async fn replace_unless_usable(
        &self,
        id: EndpointId,
        wanted: &AttachmentSpec,
    ) -> Result<bool, ClientError> {
        let Some(there) = self.find(|endpoint| endpoint.id == id).await? else {
            return self.create(id, wanted).await.map(|_endpoint| true);
        };
        let has = |wanted: &IpAddr| addresses(&there).any(|address| address == *wanted);
        let is_as_wanted =
            wanted.addresses.iter().all(has) && wanted.mac.is_none_or(|wanted| wanted == there.mac);
        if is_as_wanted || there.state == EndpointState::Joined {
            return Ok(false);
        }
        self.remove(&id.to_string()).await?;
        self.create(id, wanted).await.map(|_endpoint| true)
    }

    /// Returns an endpoint of this node.
    pub(super) async fn find(
        &self,
        is_wanted: impl Fn(&Endpoint) -> bool,
    ) -> Result<Option<Endpoint>, ClientError> {
        Ok(self.own_endpoints().await?.into_iter().find(is_wanted))
    }

    /// Inspects the network, because the list of endpoints fails on a node that cannot sync.
    async fn own_endpoints(&self) -> Result<Vec<Endpoint>, ClientError> {
        let mut endpoints = match self.client.network(&self.network).await {
            Err(error) if is_gone(&error) => Vec::new(),
            network => network?.endpoints,
        };
        endpoints.retain(|endpoint| endpoint.node == self.node);
        Ok(endpoints)
    }

    /// Removes an endpoint of this node, by its name or id. Returns `false` if it does not exist.
    pub(super) async fn remove(&self, endpoint: &str) -> Result<bool, ClientError> {
        match self.client.endpoint_remove(&self.network, endpoint).await {
            Err(error) if is_gone(&error) => Ok(false),
            removed => removed.map(|()| true),
        }
    }

    /// Removes the attachments of the runtime's network that are not in `valid`.
    pub(super) async fn keep_only(&self, valid: &[ContainerInterface]) -> Result<(), ClientError> {
        let valid: Vec<EndpointId> = valid.iter().map(|valid| self.id(valid)).collect();
        for stale in self.own_endpoints().await? {
            if stale.id.0 as u64 == self.group && !valid.contains(&stale.id) {
                self.remove(&stale.id.to_string()).await?;
            }
        }
        Ok(())
    }
}

/// Returns the address at which a container can reach the node's DNS server. Resolvers use port 53 only.
fn resolver(status: &Status) -> Option<IpAddr> {
    let dns = status.dns.filter(|dns| dns.port() == 53)?.ip();
    match dns.is_unspecified() {
        true => Some(status.address.ip()),
        false => (!dns.is_loopback()).then_some(dns),
    }
}

/// Returns the addresses of an endpoint.
pub(super) fn addresses(endpoint: &Endpoint) -> impl Iterator<Item = IpAddr> {
    let all = endpoint.address.into_iter().chain(endpoint.second_address);
    all.map(|address| address.0.addr())
}

/// Returns a name for an endpoint without one: the first digits of its id.
fn short_name(id: EndpointId) -> Name {
    Name::new(&id.to_string()[..12]).expect("hexadecimal digits are a name")
}

/// Returns the first 64 bits of a hash of texts. Their lengths are part of it, so that `a-b` and `c` differ from `a` and `b-c`.
fn hash(texts: &[&str]) -> u64 {
    let mut bytes = Vec::new();
    for text in texts {
        bytes.extend((text.len() as u64).to_be_bytes());
        bytes.extend(text.as_bytes());
    }
    let digest = digest(&SHA256, &bytes);
    let mut first = [0; 8];
    first.copy_from_slice(&digest.as_ref()[..8]);
    u64::from_be_bytes(first)
}

pub(super) fn has_code(error: &ClientError, code: Code) -> bool {
    matches!(error, ClientError::Refused(failure) if failure.code == code)
}

/// Returns whether this node does not have the endpoint or the network.
fn is_gone(error: &ClientError) -> bool {
    let codes = [
        Code::NoSuchEndpoint,
        Code::NoSuchNetwork,
        // An endpoint of another node has the name.
        Code::NotOwner,
    ];
    codes.into_iter().any(|code| has_code(error, code))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_interface_of_each_container_has_its_own_id() {
        let open = |node: &str, scope: &str| Attachments {
            client: Client::new("/nowhere"),
            network: "app".to_owned(),
            node: node.parse().unwrap(),
            group: hash(&[node, scope]),
            resolver: None,
        };
        let here = open("0000000000000001", "app");
        let id = |of: &Attachments, container: &str, name: &str| {
            of.id(&ContainerInterface {
                container: container.to_owned(),
                name: name.to_owned(),
            })
        };
        let long = "default-shop-production-frontend-";

        let ids = [
            id(&here, &format!("{long}1"), "eth0"),
            id(&here, &format!("{long}2"), "eth0"),
            id(&here, "a-b", "c"),
            id(&here, "a", "b-c"),
            id(&open("0000000000000002", "app"), "a", "b-c"),
            id(&open("0000000000000001", "other"), "a", "b-c"),
        ];

        let different: std::collections::BTreeSet<EndpointId> = ids.into();
        assert_eq!(different.len(), ids.len());
        assert_eq!(id(&here, "a", "b-c"), ids[3]);
    }
}
