//! The settings of a node.

use std::{
    error::Error as StdError,
    fmt::{self, Display},
    net::{IpAddr, Ipv6Addr, SocketAddr},
    str::FromStr,
    sync::Arc,
    time::Duration,
};

use rand::RngExt;
use tokio::{runtime::Handle, sync::watch};
use weft_agent::{
    Defects,
    address::{HostPort, OwnAddress, PORT, parse_listen},
    host::Host,
    light::{self, LightSettings},
    threads::ProtocolThreads,
};
use weft_protocol::{
    membership::{MembershipConfig, Profile, TunableOverride, TunableValue},
    model::{Label, Labels, Name},
};
use weft_transport::trust::{DEFAULT_CLUSTER, SharedSecrets};

use crate::{
    Error, Node, Timing,
    error::{of_light, of_unknown},
    runtime::{self, Call, StateSender, no_thread},
    shared_threads::ThreadGroup,
    system_host::host_name,
};

const JOIN_TIMEOUT: Duration = Duration::from_secs(30);
const ANY_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V6(Ipv6Addr::UNSPECIFIED), PORT);

/// The settings of a [`Node`]. [`Self::start`] reports the first invalid one. No file and no environment variable changes them.
///
/// ```no_run
/// # async fn example(secret: &str) -> Result<(), weft_gossip::Error> {
/// let node = weft_gossip::Node::builder()
///     .secret(secret)
///     .seed("workers.internal")
///     .label("zone", "a")
///     .start()
///     .await?;
/// # Ok(()) }
/// ```
#[must_use]
pub struct NodeBuilder {
    settings: NodeSettings,
    error: Option<Error>,
    host: Arc<dyn Host>,
    runtime: Option<Handle>,
    defects: Defects,
}

/// The settings that all kinds of nodes have.
#[doc(hidden)]
#[derive(Default)]
pub struct NodeSettings {
    pub name: Option<Name>,
    pub listen: Option<SocketAddr>,
    pub advertise: Option<OwnAddress>,
    pub secret: Option<String>,
    pub cluster: Option<Name>,
    pub seeds: Vec<HostPort>,
    pub join_timeout: Duration,
    pub labels: Vec<Label>,
    pub profile: Option<Profile>,
    timings: Vec<TunableOverride>,
}

impl NodeSettings {
    /// Returns the settings of the profile, with the times that the program has set.
    ///
    /// # Errors
    ///
    /// If a time is out of its range.
    pub fn membership(&self) -> Result<MembershipConfig, Error> {
        let of_profile = MembershipConfig::of(self.profile.unwrap_or_default());
        let config = of_profile.with(self.timings.iter().copied());
        config.map_err(|error| Error::of_setting("timing", error))
    }
}

impl NodeBuilder {
    /// Returns the default settings of a node with other datagrams, stream calls, clocks, randomness or names than the system's.
    #[doc(hidden)]
    pub fn on(host: Arc<dyn Host>) -> Self {
        Self {
            settings: NodeSettings {
                join_timeout: JOIN_TIMEOUT,
                ..NodeSettings::default()
            },
            error: None,
            host,
            runtime: None,
            defects: Defects::NONE,
        }
    }

    /// Sets the name, which should be unique in the cluster. The default is the host name with a random suffix.
    pub fn name(mut self, name: impl Display) -> Self {
        self.settings.name = self.parse("name", name);
        self
    }

    /// Sets the address for UDP and TCP. The default is port 9338 of all addresses; port 0 selects a free one.
    pub fn listen(mut self, address: impl Display) -> Self {
        self.settings.listen =
            self.check("listen", parse_listen(&address.to_string(), ANY_ADDRESS));
        self
    }

    /// Sets the address or the name at which other nodes reach this one, if it differs, as with a published port of a container.
    pub fn advertise(mut self, address: impl Display) -> Self {
        self.settings.advertise = self.parse("advertise", address);
        self
    }

    /// Sets the secret of the cluster. All nodes with this secret whose [seeds](Self::seed) connect them form one cluster, in any
    /// order and without a leader.
    ///
    /// A secret is 32 random bytes in hexadecimal digits or base64, as from `weft secret` or `openssl rand -hex 32`. To replace
    /// it, restart each node with `OLD,NEW`, then with `NEW,OLD`, then with `NEW`.
    pub fn secret(mut self, secret: impl Display) -> Self {
        self.settings.secret = Some(secret.to_string());
        self
    }

    /// Adds `HOST:PORT`, at which the node looks for members for as long as it runs. A name stands for all its addresses, which may
    /// be stale or include this node. The default port is 9338.
    pub fn seed(self, seed: impl Display) -> Self {
        self.seed_as("seed", seed)
    }

    /// As [`Self::seed`], with the name of the setting for its error.
    #[doc(hidden)]
    pub fn seed_as(mut self, setting: &str, seed: impl Display) -> Self {
        let seed = self.parse(setting, seed);
        self.settings.seeds.extend(seed);
        self
    }

    /// Names the cluster. Nodes with different names do not meet. The default is `default`.
    pub fn cluster(mut self, name: impl Display) -> Self {
        self.settings.cluster = self.parse("cluster", name);
        self
    }

    /// Sets how long the start waits for an address of the host. The default is 30 s.
    pub fn join_timeout(mut self, limit: Duration) -> Self {
        self.settings.join_timeout = limit;
        self
    }

    /// Adds a label, which the other members see.
    pub fn label(mut self, key: &str, value: &str) -> Self {
        let label = self.check("label", Label::new(key, value));
        self.settings.labels.extend(label);
        self
    }

    /// Selects the timing of the failure detection: `lan` (the default), `wan` or `local`.
    pub fn profile(mut self, profile: &str) -> Self {
        self.settings.profile = self.parse("profile", profile);
        self
    }

    /// Replaces one time of the [profile](Self::profile).
    ///
    /// ```
    /// use std::time::Duration;
    /// use weft_gossip::{Node, Timing};
    ///
    /// // A pause of up to five seconds moves no shard.
    /// let builder = Node::builder().timing(Timing::SuspectFor, Duration::from_secs(5));
    /// ```
    pub fn timing(mut self, timing: Timing, time: Duration) -> Self {
        self.settings.timings.push(TunableOverride {
            name: timing.name(),
            value: TunableValue::Time(time),
        });
        self
    }

    /// Runs the node as tasks of a runtime, instead of on threads of this library. Dropping it then does not wait for its end.
    #[doc(hidden)]
    pub fn runtime(mut self, runtime: Handle) -> Self {
        self.runtime = Some(runtime);
        self
    }

    /// Selects deliberate defects, for the tests of the checks of chaos tests.
    #[doc(hidden)]
    pub fn defects(mut self, defects: Defects) -> Self {
        self.defects = defects;
        self
    }

    /// Starts the node. It waits up to 5 s for a first address of its seeds, and a second for a first member, and also starts if no seed answers.
    ///
    /// # Errors
    ///
    /// - [`Invalid`](crate::ErrorKind::Invalid) for an invalid setting, and without a [secret](Self::secret).
    /// - [`Conflict`](crate::ErrorKind::Conflict) if the port is in use.
    /// - [`TimedOut`](crate::ErrorKind::TimedOut) if the host has no address for other nodes.
    /// - [`Other`](crate::ErrorKind::Other) if the operating system refuses a socket or a thread.
    pub async fn start(self) -> Result<Node, Error> {
        self.start_light()?.await
    }

    /// Returns the settings, or the first error.
    #[doc(hidden)]
    pub fn into_settings(self) -> Result<NodeSettings, Error> {
        self.error.map_or(Ok(self.settings), Err)
    }

    #[doc(hidden)]
    pub fn host(&self) -> Arc<dyn Host> {
        self.host.clone()
    }

    fn start_light(mut self) -> Result<Call<Node>, Error> {
        let of_program = self.runtime.take();
        let settings = self.into_light_settings()?;
        let seeds = settings.seeds.clone();
        let (main, threads, group) = match of_program {
            Some(main) => (main.clone(), ProtocolThreads::within(&main, &main), None),
            None => {
                let group = ThreadGroup::for_new_node().map_err(no_thread)?;
                (group.main().clone(), group.protocols(), Some(group))
            }
        };
        let run = move |state: StateSender, stop| -> Call<()> {
            Box::pin(async move {
                let result = light::run(settings, &threads, &state, &stop).await;
                result.map_err(of_light)
            })
        };
        Ok(Box::pin(async move {
            let (thread, runtime) = runtime::start_task(main, group, run, of_unknown).await?;
            Ok(Node {
                runtime,
                thread,
                seeds,
            })
        }))
    }

    fn into_light_settings(self) -> Result<LightSettings, Error> {
        let host = self.host.clone();
        let defects = self.defects;
        let settings = self.into_settings()?;
        let Some(secret) = &settings.secret else {
            return Err(Error::invalid(
                "a node needs the `secret` of its cluster: create one with `openssl rand -hex 32`",
            ));
        };
        let cluster = settings
            .cluster
            .as_ref()
            .map_or(DEFAULT_CLUSTER, Name::as_str);
        Ok(LightSettings {
            membership: settings.membership()?,
            secrets: SharedSecrets::parse(secret, cluster).map_err(Error::invalid)?,
            name: settings.name.map_or_else(|| unique_name(&*host), Ok)?,
            labels: Labels::new(settings.labels).map_err(Error::invalid)?,
            listen: settings.listen.unwrap_or(ANY_ADDRESS),
            advertise: settings.advertise,
            seeds: watch::Sender::new(settings.seeds),
            address_timeout: settings.join_timeout,
            host,
            defects,
        })
    }

    fn parse<T>(&mut self, setting: &str, value: impl Display) -> Option<T>
    where
        T: FromStr<Err: StdError + Send + Sync + 'static>,
    {
        self.check(setting, value.to_string().parse())
    }

    fn check<T>(
        &mut self,
        setting: &str,
        parsed: Result<T, impl StdError + Send + Sync + 'static>,
    ) -> Option<T> {
        match parsed {
            Ok(value) => Some(value),
            Err(error) => {
                self.error
                    .get_or_insert_with(|| Error::of_setting(setting, error));
                None
            }
        }
    }
}

impl fmt::Debug for NodeBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeBuilder")
            .field("name", &self.settings.name)
            .finish_non_exhaustive()
    }
}

/// Returns the host name with a random suffix.
#[doc(hidden)]
pub fn unique_name(host: &dyn Host) -> Result<Name, Error> {
    let suffix: u32 = host.entropy().random();
    let host_name = host_name();
    let label = host_name.split('.').next().unwrap_or_default();
    let name = Name::new(&format!("{label}-{suffix:08x}"));
    Ok(name.or_else(|_invalid| Name::new(&format!("node-{suffix:08x}")))?)
}
