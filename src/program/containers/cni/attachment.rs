//! CNI commands that need the daemon. The attachment of a container is an endpoint of this node.

use std::path::{Path, PathBuf};

use serde_json::Value;
use weft_api::{
    client::{Client, ClientError},
    http::{
        Exit,
        types::{Endpoint, EndpointState},
    },
};
use weft_controller::PodmanReport;

use super::{
    super::{
        attachments::{Attachments, ContainerInterface},
        podman_health::{self, FollowedContainer},
    },
    CniError,
    configuration::CniConfig,
    result::{SandboxInterface, add_resolver, append, result, uplink_part},
    uplink::{self, Uplink},
};

/// Number of characters of the container id in endpoint names of version 0.1.0.
const FORMER_ID_MAX: usize = 32;

/// Parameters of an attachment, from environment variables.
pub(super) struct CniAttachment {
    pub(super) interface: ContainerInterface,
    /// Path of the namespace; may be empty when the container is detached.
    pub(super) netns: String,
    /// The value of `CNI_ARGS`.
    pub(super) args: String,
    /// The value of `CNI_PATH`.
    pub(super) path: String,
}

/// The daemon and the configured network.
pub(super) struct NetworkClient {
    client: Client,
    network: String,
    configuration: CniConfig,
}

impl NetworkClient {
    /// Creates the client. `socket` applies unless the configuration contains another one.
    pub(super) fn new(configuration: CniConfig, socket: PathBuf) -> Result<Self, CniError> {
        let network = configuration.network()?.to_owned();
        let socket = configuration.socket.clone().unwrap_or(socket);
        Ok(Self {
            client: Client::new(socket),
            network,
            configuration,
        })
    }

    async fn attachments(&self) -> Result<Attachments, ClientError> {
        let network = self.network.clone();
        Attachments::open(self.client.clone(), network, &self.configuration.name).await
    }

    /// Attaches a container. If that fails, what this call has created is removed.
    pub(super) async fn add(&self, to: &CniAttachment) -> Result<Value, CniError> {
        self.configuration.check_ipam()?;
        let wanted = self
            .configuration
            .wanted(&to.interface.container, &to.args)?;
        let attachments = self.attachments().await?;
        let mut uplink = self.uplink(to);
        if uplink.is_some() && attachments.is_internal().await? {
            uplink = None;
        }
        let joined = attachments.attach(&to.interface, &to.netns, &wanted);
        let endpoint = joined.await?;
        let place = SandboxInterface {
            netns: &to.netns,
            interface: &to.interface.name,
        };
        let mut result = result(&self.configuration, &place, &endpoint);
        if let Some(uplink) = uplink {
            match uplink.add().await {
                Ok(added) => {
                    append(&mut result, &added);
                    // The container reaches the host's DNS server through the uplink.
                    add_resolver(&mut result, attachments.resolver);
                }
                Err(error) => {
                    // The error of the uplink is reported, not that of the cleanup.
                    let _ = attachments.remove(&endpoint.id.to_string()).await;
                    return Err(error.into());
                }
            }
        }
        if PodmanReport::is_expected_for(Path::new(&to.netns)) {
            self.follow_renames(&to.interface, &endpoint);
        }
        Ok(result)
    }

    /// Lets the daemon follow `podman rename`.
    fn follow_renames(&self, interface: &ContainerInterface, endpoint: &Endpoint) {
        let followed = FollowedContainer {
            socket: self.client.socket().to_owned(),
            network: self.network.clone(),
            endpoint: endpoint.id,
            container: interface.container.clone(),
            aliases: self.configuration.aliases(),
            unapplied_options: Vec::new(),
            is_of_cni: true,
        };
        // The container can run without the report, and the status warns if a policy needs it.
        let _ = podman_health::start(&followed);
    }

    /// Returns the uplink of an attachment, if it has one.
    fn uplink<'a>(&'a self, of: &'a CniAttachment) -> Option<Uplink<'a>> {
        let configuration = &self.configuration;
        let has_uplink = of.interface.name == uplink::FIRST && !configuration.uplink.is_empty();
        has_uplink.then(|| Uplink {
            plugins: &configuration.uplink,
            version: configuration.version.as_deref().unwrap_or_default(),
            container: &of.interface.container,
            netns: &of.netns,
            runtime: &configuration.runtime.others,
            path: &of.path,
        })
    }

    fn added_by_uplink(&self) -> Value {
        self.configuration
            .previous
            .as_ref()
            .map(uplink_part)
            .unwrap_or_default()
    }

    /// Detaches a container. Succeeds if it is already detached.
    pub(super) async fn del(&self, from: &CniAttachment) -> Result<(), CniError> {
        let deleted = match self.uplink(from) {
            Some(uplink) => uplink.delete(&self.added_by_uplink()).await,
            None => Ok(()),
        };
        // The endpoint is removed even if a plugin of the uplink fails.
        self.remove(&from.interface).await?;
        Ok(deleted?)
    }

    async fn remove(&self, interface: &ContainerInterface) -> Result<(), CniError> {
        let attachments = self.attachments().await?;
        let id = attachments.id(interface).to_string();
        if attachments.remove(&id).await? {
            return Ok(());
        }
        if let Some(former) = self.find_legacy_endpoint(&attachments, interface).await? {
            attachments.remove(&former.id.to_string()).await?;
        }
        Ok(())
    }

    /// Checks that a container is attached with the addresses that the runtime received.
    pub(super) async fn check(&self, of: &CniAttachment) -> Result<(), CniError> {
        let interface = &of.interface;
        let attachments = self.attachments().await?;
        let id = attachments.id(interface);
        let found = match attachments.find(|endpoint| endpoint.id == id).await? {
            None => self.find_legacy_endpoint(&attachments, interface).await?,
            found => found,
        };
        let is_attached = |endpoint: &Endpoint| {
            endpoint.state == EndpointState::Joined && self.has_reported_addresses(endpoint)
        };
        if !found.as_ref().is_some_and(is_attached) {
            return Err(CniError::NotAttached(self.network.clone()));
        }
        let added = self.added_by_uplink();
        match self.uplink(of).filter(|_| !added.is_null()) {
            Some(uplink) => Ok(uplink.check("CHECK", &added).await?),
            None => Ok(()),
        }
    }

    /// Finds the endpoint of a container that version 0.1.0 has attached.
    ///
    /// The name has only a part of the container's id. So the addresses must be those that the runtime received.
    async fn find_legacy_endpoint(
        &self,
        attachments: &Attachments,
        ContainerInterface { container, name }: &ContainerInterface,
    ) -> Result<Option<Endpoint>, ClientError> {
        let id: String = container.chars().take(FORMER_ID_MAX).collect();
        let former = format!("cni-{id}-{name}");
        let found = attachments.find(|endpoint| endpoint.name.as_str() == former);
        Ok(found
            .await?
            .filter(|endpoint| self.has_reported_addresses(endpoint)))
    }

    /// Returns whether an endpoint has the addresses that the runtime received.
    fn has_reported_addresses(&self, endpoint: &Endpoint) -> bool {
        let previous = self.configuration.previous.as_ref();
        let listed = previous.and_then(|previous| previous["ips"].as_array());
        let mut addresses = endpoint.address.into_iter().chain(endpoint.second_address);
        listed.is_none_or(|listed| {
            addresses.all(|address| {
                let address = address.to_string();
                let mut listed = listed.iter();
                listed.any(|ip| ip["address"].as_str() == Some(&address))
            })
        })
    }

    /// Detaches all containers of this configuration that the runtime no longer uses.
    pub(super) async fn gc(&self) -> Result<(), CniError> {
        let valid = self.configuration.valid()?;
        let attachments = self.attachments().await?;
        Ok(attachments.keep_only(&valid).await?)
    }

    /// Returns an error if containers cannot be attached now.
    pub(super) async fn status(&self, path: String) -> Result<(), CniError> {
        self.configuration.check_ipam()?;
        let any = CniAttachment {
            interface: ContainerInterface {
                container: String::new(),
                name: uplink::FIRST.to_owned(),
            },
            netns: String::new(),
            args: String::new(),
            path,
        };
        // Plugins of earlier versions lack the command.
        if let Some(uplink) = self.uplink(&any).filter(|uplink| uplink.version == "1.1.0") {
            let checked = uplink.check("STATUS", &Value::Null).await;
            checked.map_err(|error| CniError::Unavailable(error.to_string()))?;
        }
        let unavailable = |error: ClientError| CniError::Unavailable(error.to_string());
        if !self.client.status().await.map_err(unavailable)?.ready {
            return Err(CniError::Unavailable("weft is starting".to_owned()));
        }
        // Without the list of networks, no container can be added.
        self.client.networks().await.map(drop).map_err(unavailable)
    }
}

/// Returns whether a later attempt may succeed (CNI error code 11).
pub(super) fn is_transient(error: &ClientError) -> bool {
    match error {
        ClientError::NoDaemon { .. } | ClientError::TimedOut { .. } => true,
        ClientError::Refused(failure) => failure.code.exit() == Exit::Unavailable,
        ClientError::Denied { .. } | ClientError::Broken { .. } | ClientError::Foreign { .. } => {
            false
        }
    }
}
