//! The settings of a node.

use std::{
    fmt::{self, Display},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use tokio::sync::watch;
use weft_contract::{Driver, IpamDriver, NetworkAllocator, Origin};
use weft_gossip::extension::{Call, RunNode, unique_name};
use weft_lifecycle::{
    MemberSettings,
    embedded::{Embedding, RegisterDriver, StartExtended},
};
use weft_state::model::{Labels, Name};
use weft_transport::trust::{DEFAULT_CLUSTER, SharedSecrets};

use crate::{
    Error, Node, Timing,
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
    token: Option<String>,
    data_dir: Option<PathBuf>,
    replace: bool,
    drivers: Vec<RegisterDriver>,
    /// `None` for a node without the container network.
    start_extended: Option<StartExtended>,
}

impl NodeBuilder {
    pub(crate) fn new() -> Self {
        let builder = Self {
            common: weft_gossip::Node::builder(),
            token: None,
            data_dir: None,
            replace: false,
            drivers: Vec::new(),
            start_extended: None,
        };
        #[cfg(feature = "control-socket")]
        let builder = Self {
            common: weft_gossip::NodeBuilder::on(Arc::new(weft_daemon::DaemonHost(
                weft_gossip::extension::LIBRARY,
            ))),
            start_extended: Some(weft_daemon::embedded::with_container_network(None)),
            ..builder
        };
        builder
    }

    /// Starts the node as a build without the feature `control-socket` does. Tests share their features with the daemon.
    #[doc(hidden)]
    pub fn without_container_network(mut self) -> Self {
        self.start_extended = None;
        self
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

    /// See [`weft_gossip::NodeBuilder::timing`].
    pub fn timing(self, timing: Timing, time: Duration) -> Self {
        self.with(|common| common.timing(timing, time))
    }

    /// Sets how long the node retries its seeds with a token, or waits for an address of the host. The default is 30 s.
    pub fn join_timeout(self, limit: Duration) -> Self {
        self.with(|common| common.join_timeout(limit))
    }

    /// Joins through the member at `HOST:PORT`, with the [token](Node::token) of its cluster. Each call adds a seed. Without a seed or
    /// a secret, the node founds a cluster.
    pub fn join(mut self, seed: impl Display, token: impl Display) -> Self {
        self.token = Some(token.to_string());
        self.with(|common| common.seed_as("join", seed))
    }

    /// Stores the identity, the entries and the endpoints in a directory, so that the node returns with them. Without one, each start is
    /// a new member, which the cluster removes after its end.
    pub fn data_dir(mut self, directory: impl Into<PathBuf>) -> Self {
        self.data_dir = Some(directory.into());
        self
    }

    /// Lets a node with a new, empty [data directory](Self::data_dir) take over its [name](Self::name), as after the loss of a volume. The
    /// cluster removes the member that has the name, unless that one still runs. A node that has its data ignores this setting.
    pub fn replace(mut self, replaces: bool) -> Self {
        self.replace = replaces;
        self
    }

    /// Serves the HTTP API on a Unix socket, for `weft --socket PATH` and `curl`. It needs the default feature `control-socket`.
    #[cfg(feature = "control-socket")]
    pub fn control_socket(mut self, path: impl Into<PathBuf>) -> Self {
        self.start_extended = Some(weft_daemon::embedded::with_container_network(Some(
            path.into(),
        )));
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
        Ok(Node(self.start_member()?.await?))
    }

    fn start_member(self) -> Result<Call<weft_gossip::Node>, Error> {
        let host = self.common.host();
        let common = self.common.into_settings()?;
        let cluster = common.cluster.as_ref().map(Name::as_str);
        let secrets = match (&common.secret, &self.token) {
            (Some(_), Some(_)) => {
                return Err(Error::invalid(
                    "a node has either a secret or a join token: remove one of these settings",
                ));
            }
            (Some(secret), None) => Some(
                SharedSecrets::parse(secret, cluster.unwrap_or(DEFAULT_CLUSTER))
                    .map_err(Error::invalid)?,
            ),
            (None, _) if cluster.is_some() => {
                return Err(Error::invalid(
                    "only a cluster with a secret has a name: set a secret, or remove the setting `cluster`",
                ));
            }
            (None, None) if !common.seeds.is_empty() => {
                return Err(Error::invalid("a seed needs the `secret` of its cluster"));
            }
            (None, _) => None,
        };
        let embedding = Embedding {
            has_data_dir: self.data_dir.is_some(),
            join_timeout: common.join_timeout,
            drivers: self.drivers,
            secrets,
            seeds: watch::Sender::default(),
            start_extended: self.start_extended,
        };
        let membership = common.membership()?;
        let is_name_chosen = common.name.is_some();
        let name = common.name.map_or_else(|| unique_name(&*host), Ok)?;
        let mut settings = MemberSettings {
            is_name_chosen,
            membership,
            labels: Labels::new(common.labels).map_err(Error::invalid)?,
            data_dir: self.data_dir.unwrap_or_default(),
            replace: self.replace,
            token: self.token,
            ..MemberSettings::new(name, common.profile.unwrap_or_default(), host)
        };
        settings.listen = common.listen.unwrap_or(settings.listen);
        settings.address.advertise = common.advertise;
        settings.address.seeds = common.seeds;
        let seeds = embedding.seeds.clone();
        let run: RunNode = Box::new(|state, stop| {
            Box::pin(async move {
                let ended = embedding.run(settings, &state, &stop).await;
                ended.map_err(of_daemon)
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
