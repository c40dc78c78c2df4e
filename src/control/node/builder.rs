//! The settings of a node.

use std::{
    fmt::{self, Display},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use tokio::sync::watch;
use weft_daemon::{
    DaemonHost,
    config::{
        Config, DataplaneMode, DockerMode, HostDefaults, Layer, Listen, SecretLayer, SecretSetting,
        Seed,
    },
    embedded::{Embedding, RegisterDriver},
};
use weft_driver::{Driver, IpamDriver, NetworkAllocator, Origin};
use weft_gossip::extension::{Call, RunNode, unique_name};

use crate::{
    Error, Node,
    calls::{convert, of_daemon},
};

/// The settings of a [`Node`]. [`Self::start`] reports the first invalid one. No file and no environment variable changes them.
///
/// ```no_run
/// # async fn example(token: &str) -> Result<(), weft_node::Error> {
/// let node = weft_node::Node::builder()
///     .join("10.0.0.1:9338", token)
///     .data_dir("/var/lib/worker")
///     .start()
///     .await?;
/// # Ok(()) }
/// ```
#[must_use]
pub struct NodeBuilder {
    common: weft_gossip::NodeBuilder,
    /// The settings that a light node lacks.
    layer: Layer,
    drivers: Vec<RegisterDriver>,
}

impl NodeBuilder {
    pub(crate) fn new() -> Self {
        Self {
            common: weft_gossip::NodeBuilder::on(Arc::new(DaemonHost)),
            layer: Layer {
                dataplane: Some(DataplaneMode::None),
                docker: Some(DockerMode::Off),
                ..Layer::default()
            },
            drivers: Vec::new(),
        }
    }

    /// See [`weft_gossip::NodeBuilder::name`]. A node with a data directory keeps its first name.
    pub fn name(self, name: impl Display) -> Self {
        self.with(|common| common.name(name))
    }

    /// See [`weft_gossip::NodeBuilder::listen`].
    pub fn listen(self, address: impl Display) -> Self {
        self.with(|common| common.listen(address))
    }

    /// See [`weft_gossip::NodeBuilder::advertise`].
    pub fn advertise(self, address: impl Display) -> Self {
        self.with(|common| common.advertise(address))
    }

    /// See [`weft_gossip::NodeBuilder::secret`].
    pub fn secret(self, secret: impl Display) -> Self {
        self.with(|common| common.secret(secret))
    }

    /// See [`weft_gossip::NodeBuilder::seed`].
    pub fn seed(self, seed: impl Display) -> Self {
        self.with(|common| common.seed(seed))
    }

    /// See [`weft_gossip::NodeBuilder::cluster`]. It needs a secret.
    pub fn cluster(self, name: impl Display) -> Self {
        self.with(|common| common.cluster(name))
    }

    /// See [`weft_gossip::NodeBuilder::label`].
    pub fn label(self, key: &str, value: &str) -> Self {
        self.with(|common| common.label(key, value))
    }

    /// See [`weft_gossip::NodeBuilder::profile`].
    pub fn profile(self, profile: &str) -> Self {
        self.with(|common| common.profile(profile))
    }

    /// Sets how long the node retries its seeds with a token, or waits for an address of the host. The default is 30 s.
    pub fn join_timeout(self, limit: Duration) -> Self {
        self.with(|common| common.join_timeout(limit))
    }

    /// Joins through the member at `HOST:PORT`, with the [token](Node::token) of its cluster. Each call adds a seed. Without a seed or
    /// a secret, the node founds a cluster.
    pub fn join(mut self, seed: impl Display, token: impl Display) -> Self {
        self.layer.token = Some(SecretSetting(token.to_string()));
        self.with(|common| common.seed_as("join", seed))
    }

    /// Stores the identity, the entries and the endpoints in a directory, so that the node returns with them. Without one, each start is
    /// a new member, which the cluster removes after its end.
    pub fn data_dir(mut self, directory: impl Into<PathBuf>) -> Self {
        self.layer.data_dir = Some(directory.into());
        self
    }

    /// Lets a node with a new, empty [data directory](Self::data_dir) take over its [name](Self::name), as after the loss of a volume. The
    /// cluster removes the member that has the name, unless that one still runs. A node that has its data ignores this setting.
    pub fn replace(mut self, replaces: bool) -> Self {
        self.layer.replace = Some(replaces);
        self
    }

    /// Serves the HTTP API on a Unix socket, for `weft --socket PATH` and `curl`.
    pub fn control_socket(mut self, path: impl Into<PathBuf>) -> Self {
        self.layer.socket = Some(path.into());
        self
    }

    /// Registers a network driver. Each node that uses its networks needs it. Its methods run on the thread of the node, in a Tokio
    /// runtime, and must not block.
    pub fn driver(mut self, name: &str, driver: Arc<dyn Driver>) -> Self {
        let name = name.to_owned();
        self.drivers.push(Box::new(move |registry| {
            registry.register(&name, Origin::BuiltIn, driver.clone())
        }));
        self
    }

    /// Registers the allocator for the networks of the driver with this name. Without one, they get only the subnets that they request.
    pub fn allocator(mut self, name: &str, allocator: Arc<dyn NetworkAllocator>) -> Self {
        let name = name.to_owned();
        self.drivers.push(Box::new(move |registry| {
            registry.register_allocator(&name, Origin::BuiltIn, allocator.clone())
        }));
        self
    }

    /// Registers a driver that assigns subnets and addresses instead of the leader.
    pub fn ipam_driver(mut self, name: &str, driver: Arc<dyn IpamDriver>) -> Self {
        let name = name.to_owned();
        self.drivers.push(Box::new(move |registry| {
            registry.register_ipam(&name, Origin::BuiltIn, driver.clone())
        }));
        self
    }

    /// Starts the node, and waits until it is a member. With a secret, it also starts if no seed answers.
    ///
    /// # Errors
    ///
    /// As [`weft_gossip::NodeBuilder::start`], but it needs no secret. Also:
    ///
    /// - [`Conflict`](crate::ErrorKind::Conflict) if the data directory is in use.
    /// - [`WrongToken`](crate::ErrorKind::WrongToken) if the token or the data directory belongs to another cluster.
    /// - [`AlreadyExists`](crate::ErrorKind::AlreadyExists) if a member has the name.
    /// - [`Removed`](crate::ErrorKind::Removed) if the cluster has removed the node.
    /// - [`TimedOut`](crate::ErrorKind::TimedOut) if no member admits it in time.
    pub async fn start(self) -> Result<Node, Error> {
        Ok(Node(self.start_daemon()?.await?))
    }

    fn start_daemon(self) -> Result<Call<weft_gossip::Node>, Error> {
        let common = self.common.into_settings()?;
        let has_data_dir = self.layer.data_dir.is_some();
        let has_socket = self.layer.socket.is_some();
        let layer = Layer {
            name: common.name,
            listen: common.listen.map(Listen),
            advertise_setting: common.advertise.map(Into::into),
            join: Some(common.seeds.into_iter().map(Seed::of).collect()),
            label: Some(common.labels),
            profile: common.profile,
            ..self.layer
        };
        let host = HostDefaults {
            name: unique_name(&DaemonHost)?.to_string(),
            ..HostDefaults::default()
        };
        let config = Config::resolve(layer, &host).map_err(Error::invalid)?;
        let secret = SecretLayer {
            secret: common.secret.map(SecretSetting),
            cluster: common.cluster,
            ..SecretLayer::default()
        };
        let embedding = Embedding {
            has_data_dir,
            has_socket,
            join_timeout: common.join_timeout,
            drivers: self.drivers,
            secrets: secret.resolve(&config, false).map_err(of_daemon)?,
            seeds: watch::Sender::default(),
        };
        if !config.join.is_empty() && config.token.is_none() && embedding.secrets.is_none() {
            return Err(Error::invalid("a seed needs the `secret` of its cluster"));
        }
        let seeds = embedding.seeds.clone();
        let run: RunNode = Box::new(|state, stop| {
            Box::pin(async move {
                let ended = embedding.run(config, &state, &stop).await;
                ended.map_err(|error| of_daemon(error).without_flags())
            })
        });
        Ok(weft_gossip::Node::start_with(run, seeds, convert))
    }

    fn with(self, set: impl FnOnce(weft_gossip::NodeBuilder) -> weft_gossip::NodeBuilder) -> Self {
        Self {
            common: set(self.common),
            ..self
        }
    }
}

impl fmt::Debug for NodeBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.common.fmt(f)
    }
}
