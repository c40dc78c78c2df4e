//! The settings of a node.

use std::{
    fmt::{self, Display},
    path::PathBuf,
    str::FromStr,
    sync::Arc,
    time::Duration,
};

use tokio::sync::watch;
use weft_core::model::{Label, Name};
use weft_daemon::{
    config::{Config, DataplaneMode, DockerMode, HostDefaults, Layer, SecretLayer, SecretSetting},
    embedded::Embedding,
};
use weft_driver::{Driver, IpamDriver, NetworkAllocator, Origin};
use weft_transport::clock;

use crate::{Error, Node, runtime};

const JOIN_TIMEOUT: Duration = Duration::from_secs(30);

/// The settings of a [`Node`]. [`Self::start`] reports the first invalid one. No file and no environment variable changes them.
#[must_use]
pub struct NodeBuilder {
    layer: Layer,
    secret: SecretLayer,
    embedding: Embedding,
    error: Option<Error>,
}

impl NodeBuilder {
    pub(crate) fn new() -> Self {
        Self {
            layer: Layer {
                dataplane: Some(DataplaneMode::None),
                docker: Some(DockerMode::Off),
                ..Layer::default()
            },
            secret: SecretLayer::default(),
            embedding: Embedding {
                has_data_dir: false,
                has_socket: false,
                join_timeout: JOIN_TIMEOUT,
                drivers: Vec::new(),
                secrets: None,
                seeds: watch::Sender::default(),
            },
            error: None,
        }
    }

    /// Sets the name, which is unique in the cluster. The default is the host name with a random suffix. A node with a data directory
    /// keeps its first name.
    pub fn name(mut self, name: impl Display) -> Self {
        self.layer.name = self.parse("name", name);
        self
    }

    /// Sets the address for UDP and TCP. The default is port 9338 of all addresses; port 0 selects a free one.
    pub fn listen(mut self, address: impl Display) -> Self {
        self.layer.listen = self.parse("listen", address);
        self
    }

    /// Sets the address or the name at which other nodes reach this one, if it differs, as with a published port of a container.
    pub fn advertise(mut self, address: impl Display) -> Self {
        self.layer.advertise_setting = self.parse("advertise", address);
        self
    }

    /// Sets the secret of the cluster. All nodes with this secret whose [seeds](Self::seed) connect them form one cluster, in any
    /// order and without a leader.
    ///
    /// A secret is 32 random bytes in hexadecimal digits or base64, as from `weft secret` or `openssl rand -hex 32`. To replace
    /// it, restart each node with `OLD,NEW`, then with `NEW,OLD`, then with `NEW`.
    pub fn secret(mut self, secret: impl Display) -> Self {
        self.secret.secret = Some(SecretSetting(secret.to_string()));
        self
    }

    /// Adds `HOST:PORT`, at which the node looks for members for as long as it runs. A name stands for all its addresses, which may
    /// be stale or include this node. The default port is 9338.
    pub fn seed(mut self, seed: impl Display) -> Self {
        let seed = self.parse("seed", seed);
        self.layer.join.get_or_insert_default().extend(seed);
        self
    }

    /// Names a cluster with a [secret](Self::secret). Nodes with different names do not meet. The default is `default`.
    pub fn cluster(mut self, name: impl Display) -> Self {
        self.secret.cluster = self.parse("cluster", name);
        self
    }

    /// Joins through the member at `HOST:PORT`, with the [token](Node::token) of its cluster. Each call adds a seed. Without a seed or
    /// a secret, the node founds a cluster.
    pub fn join(mut self, seed: impl Display, token: impl Display) -> Self {
        let seed = self.parse("join", seed);
        self.layer.join.get_or_insert_default().extend(seed);
        self.layer.token = Some(SecretSetting(token.to_string()));
        self
    }

    /// Sets how long the node retries its seeds, or waits for an address of the host. The default is 30 s.
    pub fn join_timeout(mut self, limit: Duration) -> Self {
        self.embedding.join_timeout = limit;
        self
    }

    /// Adds a label, which the other members see.
    pub fn label(mut self, key: &str, value: &str) -> Self {
        let label = self.check("label", Label::new(key, value));
        self.layer.label.get_or_insert_default().extend(label);
        self
    }

    /// Stores the identity, the entries and the endpoints in a directory, so that the node returns with them. Without one, each start is
    /// a new member, which the cluster removes after its end.
    pub fn data_dir(mut self, directory: impl Into<PathBuf>) -> Self {
        self.layer.data_dir = Some(directory.into());
        self.embedding.has_data_dir = true;
        self
    }

    /// Lets a node with a new, empty [data directory](Self::data_dir) take over its [name](Self::name), as after the loss of a volume. The
    /// cluster removes the member that has the name, unless that one still runs. A node that has its data ignores this setting.
    pub fn replace(mut self, replaces: bool) -> Self {
        self.layer.replace = Some(replaces);
        self
    }

    /// Selects the timing of the failure detection: `lan` (the default), `wan` or `local`.
    pub fn profile(mut self, profile: &str) -> Self {
        self.layer.profile = self.parse("profile", profile);
        self
    }

    /// Serves the HTTP API on a Unix socket, for `weft --socket PATH` and `curl`.
    pub fn control_socket(mut self, path: impl Into<PathBuf>) -> Self {
        self.layer.socket = Some(path.into());
        self.embedding.has_socket = true;
        self
    }

    /// Registers a network driver. Each node that uses its networks needs it. Its methods run on the thread of the node, in a Tokio
    /// runtime, and must not block.
    pub fn driver(mut self, name: &str, driver: Arc<dyn Driver>) -> Self {
        let name = name.to_owned();
        self.embedding.drivers.push(Box::new(move |registry| {
            registry.register(&name, Origin::BuiltIn, driver.clone())
        }));
        self
    }

    /// Registers the allocator for the networks of the driver with this name. Without one, they get only the subnets that they request.
    pub fn allocator(mut self, name: &str, allocator: Arc<dyn NetworkAllocator>) -> Self {
        let name = name.to_owned();
        self.embedding.drivers.push(Box::new(move |registry| {
            registry.register_allocator(&name, Origin::BuiltIn, allocator.clone())
        }));
        self
    }

    /// Registers a driver that assigns subnets and addresses instead of the leader.
    pub fn ipam_driver(mut self, name: &str, driver: Arc<dyn IpamDriver>) -> Self {
        let name = name.to_owned();
        self.embedding.drivers.push(Box::new(move |registry| {
            registry.register_ipam(&name, Origin::BuiltIn, driver.clone())
        }));
        self
    }

    /// Starts the node, and waits until it is a member. With a secret, it also starts if no seed answers.
    pub async fn start(mut self) -> Result<Node, Error> {
        if let Some(error) = self.error {
            return Err(error);
        }
        let host = HostDefaults {
            name: unique_name(&HostDefaults::here().name),
            ..HostDefaults::default()
        };
        let config = Config::resolve(self.layer, &host).map_err(Error::invalid)?;
        self.embedding.secrets = self.secret.resolve(&config, false)?;
        if !config.join.is_empty() && config.token.is_none() && self.embedding.secrets.is_none() {
            return Err(Error::invalid("a seed needs the `secret` of its cluster"));
        }
        let seeds = self.embedding.seeds.clone();
        let (thread, runtime) = runtime::start(self.embedding, config).await?;
        Ok(Node {
            runtime,
            thread,
            seeds,
        })
    }

    fn parse<T: FromStr<Err: Display>>(&mut self, setting: &str, value: impl Display) -> Option<T> {
        self.check(setting, value.to_string().parse())
    }

    fn check<T>(&mut self, setting: &str, parsed: Result<T, impl Display>) -> Option<T> {
        if let Err(error) = &parsed {
            self.error
                .get_or_insert_with(|| Error::invalid(format_args!("{setting}: {error}")));
        }
        parsed.ok()
    }
}

impl fmt::Debug for NodeBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeBuilder")
            .field("name", &self.layer.name)
            .finish_non_exhaustive()
    }
}

fn unique_name(host: &str) -> String {
    let suffix = format!("-{:08x}", clock::seed() as u32);
    let name = format!("{}{suffix}", host.split('.').next().unwrap_or_default());
    if Name::new(&name).is_ok() {
        name
    } else {
        format!("node{suffix}")
    }
}
