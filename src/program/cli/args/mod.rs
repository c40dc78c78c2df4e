//! Command-line arguments and their `--help` texts.

mod bench;
mod chaos;
mod cluster;
mod cni;
mod compose;
mod debug;
mod diagnosis;
mod docker;
mod driver;
mod experiment;
mod groups;
mod network;
mod policy;
mod service;
mod sim;
mod table;
mod trust;
pub(super) mod usage;
mod wait;

use std::{num::NonZeroU16, path::PathBuf, str::FromStr};

use clap::{
    ArgAction, Parser, Subcommand,
    builder::{
        FalseyValueParser, PossibleValuesParser, TypedValueParser,
        styling::{AnsiColor, Styles},
    },
};

pub(super) use bench::{BenchCommand, BenchReportArgs};
pub(super) use chaos::ChaosArgs;
pub(super) use cluster::{ClusterCommand, RecoveryArgs};
pub(super) use cni::CniCommand;
pub(super) use compose::ComposeCommand;
pub(super) use debug::DebugCommand;
pub(super) use diagnosis::{TraceArgs, WebArgs};
pub(super) use docker::DockerCommand;
pub(super) use driver::{CheckArgs, DriverCommand, PluginCommand};
pub(super) use experiment::{ExperimentCommand, ResultArgs, TargetArg};
pub(super) use network::{
    EndpointCommand, EndpointName, EndpointNames, IpamCommand, NetworkCommand, SandboxArgs,
};
pub(super) use policy::PolicyCommand;
pub(super) use service::{HostCommand, ServiceCommand, ServiceNames};
pub(super) use sim::SimArgs;
pub(super) use table::{ReplicationArgs, TableCommand, TableKey};
pub(super) use trust::{KeysCommand, NodeCommand};

use weft_api::http::pools::DefaultPool;
use weft_core::{
    membership::TunableOverride,
    model::{Label, Name},
    netdb::GossipSetting,
    services::ports::PortRanges,
};
use weft_daemon::config::{
    AdvertiseSetting, AllowedSenders, CertificateLife, ContainerDns, DataplaneMode, DnsListen,
    DnsTtl, DockerMode, HttpListen, KeepStaleFor, KeyRotation, Layer, Listen, LogFormat, Profile,
    RelayMode, Resolver, SecretLayer, SecretSetting, Seed, Settings, WireVersion, WireguardMode,
};

const STYLES: Styles = Styles::styled()
    .header(AnsiColor::Green.on_default().bold())
    .usage(AnsiColor::Green.on_default().bold())
    .literal(AnsiColor::Cyan.on_default().bold())
    .placeholder(AnsiColor::Cyan.on_default());

/// Heading of the options that every command has.
const EVERYWHERE: &str = "Global options";

const ROOT_EXAMPLES: &str = "\
Examples:
  weft demo                                   run three nodes on this machine and time each step
  weft secret > secret                        create the secret of a cluster of equal nodes
  weft up --secret-file secret --join HOST    run one of these nodes
  weft table put _cluster workers a idle      write an entry, which all nodes receive
  weft up --init                              initialise a cluster with networks, and run its first node
  weft token                                  print the join token for new nodes
  weft up --join n1.example:9338 --token …    run another node
  weft network create app                     create a network
  weft service create app web -p 8080:80      publish the containers `web` on every node
  weft trace web db --port 5432               find out why a connection fails

`weft help COMMAND` shows the options of a command, with examples.

Exit codes:
  0  success
  1  other error
  2  invalid command or configuration
  3  no daemon answers at the socket
  4  not found
  5  conflict: already exists, or in use
  6  temporarily unavailable: no leader, overloaded, or timed out
  7  chaos, experiment and driver check: the tool itself has failed, so its result is incomplete

With --json the result is one JSON value on standard output (`watch`: one per line), and an error is \
{\"error\":{\"code\":…,\"message\":…}} on standard error.";

/// Gossip cluster with replicated tables, and a network for containers
///
/// Every host runs one `weft up`. The hosts find each other by gossip and replicate tables, to which network drivers and
/// other programs subscribe. An elected leader allocates networks and addresses.
#[derive(Debug, Parser)]
#[command(name = "weft", version, styles = STYLES, after_help = ROOT_EXAMPLES)]
#[command(
    propagate_version = true,
    subcommand_required = true,
    arg_required_else_help = true
)]
pub(super) struct Args {
    #[command(flatten)]
    pub(super) global: GlobalArgs,
    #[command(subcommand)]
    pub(super) command: Command,
}

/// Options of every command.
#[derive(Debug, Clone, clap::Args)]
pub(super) struct GlobalArgs {
    /// Socket of the HTTP API [default: `socket` in /etc/weft.toml, or /run/weft/weft.sock; for the daemon of another user than root, $XDG_RUNTIME_DIR/weft/weft.sock]
    #[arg(
        long,
        global = true,
        help_heading = EVERYWHERE,
        env = "WEFT_SOCKET",
        hide_env_values = true,
        value_name = "PATH"
    )]
    pub(super) socket: Option<PathBuf>,
    /// Print JSON
    #[arg(long, global = true, help_heading = EVERYWHERE)]
    pub(super) json: bool,
}

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Initialise a cluster: create its keys and this node's identity in the data directory
    #[command(after_help = "\
This command starts no daemon and sends no data. The first `weft up` on this data directory leads the new cluster.

Examples:
  weft init
  weft init --name n1 --data-dir /srv/weft
  weft init --default-address-pool base=10.10.0.0/16,size=24     default pool for subnets")]
    Init(InitArgs),
    /// Run this node until it is stopped
    #[command(after_help = "\
With a secret, all nodes have the same settings and start in any order. Otherwise a node that is already a member needs no more \
than `weft up`, and a new node either initialises a cluster (--init) or joins one \
(--join, --token). SIGTERM and SIGINT stop it cleanly; it stays a member and returns with the next `weft up`. To remove it \
permanently: `weft leave`.

Each option that has an environment variable can also be set in the TOML file of --config, with its long name as the key:
  listen = \"10.0.0.1:9338\"
  join = [\"n1.example:9338\", \"n2.example:9338\"]
  token-file = \"/etc/weft/token\"
  [membership]
  suspect-for = \"2s\"
The command line overrides the environment, which overrides the file.

Examples:
  weft up --secret-file secret --join app-headless --ephemeral
  weft up --init
  weft up --join n1.example:9338 --token weft-1-…
  weft up --join n1.example:9338 --token weft-1-… --replace     this host was installed again
  weft up --listen 10.0.0.7:9338 --data-dir /srv/weft --log weft=debug")]
    Up(Box<UpArgs>),
    /// Leave the cluster permanently; the daemon deletes its state and stops
    #[command(after_help = "\
The node's endpoints are removed from their networks, and the other nodes remove the node. The data directory then only \
records that it has left: a restart does not join again, but `weft up --join` does. The command returns when the daemon has \
ended. If the daemon is the first process of a container, the command ends with that container.

Examples:
  weft leave
  weft leave --force     this is the last node")]
    Leave {
        /// Leave even if this node is the last member, the cluster needs its vote, or there is no leader. Without a leader, the
        /// name of the node stays in use
        #[arg(long)]
        force: bool,
    },
    /// Print a new secret, from which equal nodes form a cluster
    #[command(after_help = "\
The command needs no daemon and stores no data. Each holder of the secret is a member with all rights, so let no other user read the file.

Examples:
  weft secret > secret
  weft up --secret-file secret --join app.example     the same on each host")]
    Secret,
    /// Show the join token for new nodes
    #[command(after_help = "\
Examples:
  weft token
  weft token --rotate     the token may be known to others")]
    Token {
        /// Replace the token; the old one is rejected from then on
        #[arg(long)]
        rotate: bool,
    },
    /// Show the health of this node
    #[command(after_help = "\
Shows the leader, voters, members, networks, data plane, certificate, clock, disk and Docker engine, and each problem with \
its remedy. While the node starts, the command exits 6 and names the current step.

--check also asks the leader, sends a probe through each tunnel, and checks new plugins. If a probe is not answered, this \
takes up to five seconds.

Exit codes with --check:
  0  the node is ready, reaches the leader if the cluster has an allocator, has disk space, shows no problem, and its data plane works or is disabled
  5  Docker containers cannot use Weft's networks or names
  6  any other fault

Examples:
  weft status
  weft status --all
  weft status --check     for health checks")]
    Status {
        /// Also probe the leader and the tunnels, and report the health of the node in the exit code
        #[arg(long)]
        check: bool,
        /// Ask all members, and list the problems of the cluster by cause; with --check, exit 6 if there is a problem or a
        /// member does not answer
        #[arg(long)]
        all: bool,
    },
    /// Check this host, also before it has a daemon or a cluster; exit 1 if it has a problem
    #[command(after_help = "\
Checks the kernel, ports, firewalls, limits, MTU, routes, clock, Docker engine, disk and certificate. With a daemon, it also \
probes the tunnels to other nodes and the connections to containers, services and published ports. It changes no setting, \
but prints the commands that correct a fault. Without a daemon, run it as root.

Examples:
  weft doctor
  weft doctor --config weft.toml     before the first start")]
    Doctor {
        /// Settings of the node, if no daemon runs [default: /etc/weft.toml]
        #[arg(long, env = "WEFT_CONFIG", hide_env_values = true, value_name = "FILE")]
        config: Option<PathBuf>,
        /// Data directory of the node, if no daemon runs
        #[arg(
            long,
            env = "WEFT_DATA_DIR",
            hide_env_values = true,
            value_name = "DIR"
        )]
        data_dir: Option<PathBuf>,
        /// Whether the node serves the Docker engine, if no daemon runs [default: auto]
        #[arg(long, env = "WEFT_DOCKER", hide_env_values = true, value_parser = docker(), ignore_case = true)]
        docker: Option<DockerMode>,
    },
    /// Follow a connection from a container or a published port; if a step fails, mark it and exit 1
    #[command(after_help = diagnosis::TRACE_EXAMPLES)]
    Trace(TraceArgs),
    /// Serve a read-only web page of the cluster on this host, until ctrl-C
    #[command(after_help = "\
Examples:
  weft web
  weft web --listen 127.0.0.1:8080")]
    Web(WebArgs),
    /// List the members of the cluster, as this node sees them
    #[command(after_help = "\
RTT is the smoothed round-trip time of probes. HEALTH is the percentage of the last 16 probes that were acknowledged directly. For suspected or down members, the reporting node is shown; `weft debug member` shows the history.

With --watch, the list is followed by each change of a member, until ctrl-C. If the reader is too slow, the output reports the \
missed changes and lists the members again.

Examples:
  weft members
  weft members --json
  weft members --watch
  weft members --watch --from 1850154996531203     resume after the last revision of an earlier watch")]
    Members {
        /// Print changes of members as they happen
        #[arg(long)]
        watch: bool,
        /// Resume after this revision
        #[arg(long, requires = "watch", value_name = "REVISION")]
        from: Option<u64>,
    },
    /// Create, list, inspect, update, encrypt and remove networks
    #[command(subcommand, arg_required_else_help = true)]
    #[command(after_help = "\
Examples:
  weft network create app
  weft network ls")]
    Network(NetworkCommand),
    /// Manage endpoints, which connect containers and virtual machines to networks
    #[command(subcommand, arg_required_else_help = true)]
    #[command(after_help = "\
Examples:
  weft endpoint ls
  weft endpoint create app web --join --netns /run/netns/web")]
    Endpoint(EndpointCommand),
    /// Create, list, inspect and remove services: load-balanced addresses and published ports
    #[command(subcommand, arg_required_else_help = true)]
    #[command(after_help = "\
Examples:
  weft service create app web --publish 8080:80
  weft service ls")]
    Service(ServiceCommand),
    /// Show the permissions in networks with a policy, and the flows that lack one
    #[command(subcommand, arg_required_else_help = true)]
    #[command(after_help = "\
The label weft.allow of a container names its clients, as in \"web:5432, backup\". The option weft.policy of its network is open, \
audit or enforce.

Examples:
  weft network update app --option weft.policy=audit
  weft policy denied app
  weft policy ls app")]
    Policy(PolicyCommand),
    /// Join this host to a network, or remove it
    #[command(subcommand, arg_required_else_help = true)]
    #[command(after_help = "\
Examples:
  weft host join app")]
    Host(HostCommand),
    /// List and inspect the drivers of this node, and check a driver plugin
    #[command(subcommand, arg_required_else_help = true)]
    #[command(after_help = "\
Examples:
  weft driver ls")]
    Driver(DriverCommand),
    /// List and inspect the plugins of this host, which can provide drivers
    #[command(subcommand, arg_required_else_help = true)]
    #[command(after_help = "\
Examples:
  weft plugin ls")]
    Plugin(PluginCommand),
    /// Configure container runtimes with CNI, such as containerd
    #[command(subcommand, arg_required_else_help = true)]
    #[command(after_help = "\
Examples:
  weft cni install app")]
    Cni(CniCommand),
    /// Show how many addresses are leased and in use, and the default pools
    #[command(subcommand, arg_required_else_help = true)]
    #[command(after_help = "\
Examples:
  weft ipam status")]
    Ipam(IpamCommand),
    /// Read, write and watch the tables of a network
    #[command(subcommand, arg_required_else_help = true)]
    #[command(after_help = "\
Examples:
  weft table put app greetings hello world
  weft table watch app greetings")]
    Table(TableCommand),
    /// Show and rotate the keys that encrypt datagrams
    #[command(subcommand, arg_required_else_help = true)]
    #[command(after_help = "\
Examples:
  weft keys rotate")]
    Keys(KeysCommand),
    /// Show the voters, rotate the CA, back up and restore the cluster, and recover from loss of quorum
    #[command(subcommand, arg_required_else_help = true)]
    #[command(after_help = "\
Examples:
  weft cluster voters
  weft cluster backup /root/weft.backup")]
    Cluster(ClusterCommand),
    /// List, inspect, add and remove nodes, and label this node
    #[command(subcommand, arg_required_else_help = true)]
    #[command(after_help = "\
Examples:
  weft node ls
  weft node label zone=a")]
    Node(NodeCommand),
    /// Deprecated: set the DNS servers of the Docker engine
    #[command(subcommand, arg_required_else_help = true)]
    #[command(after_help = "\
Examples:
  weft docker setup --revert --yes     undo an earlier setup")]
    Docker(DockerCommand),
    /// Diagnose: kernel state, replicas, member history, failure detection; collect a bug report
    #[command(subcommand, arg_required_else_help = true)]
    #[command(after_help = "\
Examples:
  weft debug verify
  weft debug bundle")]
    Debug(DebugCommand),
    /// Print the version of this program and its commit
    #[command(after_help = "\
`weft members` shows the versions of the running daemons.

Examples:
  weft version")]
    Version,
    /// Write the manual pages to a directory
    #[command(after_help = "\
Examples:
  weft man /usr/local/share/man/man1")]
    Man {
        /// The directory
        directory: PathBuf,
    },
    /// Print a completion script for a shell
    #[command(after_help = "\
Examples:
  weft completion bash > /etc/bash_completion.d/weft
  weft completion zsh > ~/.zfunc/_weft
  weft completion fish > ~/.config/fish/completions/weft.fish")]
    Completion {
        /// The shell
        shell: clap_complete::Shell,
    },
    /// Measure how fast changes reach all nodes of this cluster
    #[command(subcommand, arg_required_else_help = true)]
    #[command(after_help = "\
Examples:
  weft bench convergence")]
    Bench(BenchCommand),
    /// Simulate a cluster: latency and cost of propagating changes to all nodes
    #[command(after_help = sim::EXAMPLES)]
    Sim(SimArgs),
    /// Run a cluster on this machine and time each step
    #[command(after_help = "\
Needs no root. Each step changes one node and checks the others. The last steps send pings, DNS queries and HTTP \
requests between containers on two nodes; they need network namespaces, and are skipped with a reason where the system \
forbids them. With --json, each step is one line: {\"step\":…,\"ok\":…,\"ms\":…}.

Without root, the last steps need user namespaces, which Ubuntu 24.04 restricts by default. In Docker, they need `--cap-add \
SYS_ADMIN --security-opt apparmor=unconfined`.

Examples:
  weft demo
  weft demo --nodes 5
  weft demo --keep        try other commands on its nodes afterwards")]
    Demo {
        /// Number of nodes
        #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(3..=15))]
        nodes: u8,
        /// Leave the nodes running, and print how to use and stop them
        #[arg(long)]
        keep: bool,
        /// After the last step, serve the web page of the cluster until ctrl-C. A node that you kill restarts after 10 s
        #[arg(long, conflicts_with = "keep")]
        web: bool,
    },
    /// Build the image, and start a cluster of containers on this machine
    #[command(subcommand, arg_required_else_help = true)]
    #[command(after_help = "\
Examples:
  weft compose up --nodes 20")]
    Compose(ComposeCommand),
    /// Inject faults into a cluster on this machine, and check that it stays correct
    #[command(after_help = chaos::EXAMPLES)]
    Chaos(ChaosArgs),
    /// Measure clusters with different sizes, settings and faults, as one file describes them
    #[command(subcommand, arg_required_else_help = true)]
    #[command(after_help = "\
Examples:
  weft experiment run loss --report loss.html")]
    Experiment(ExperimentCommand),
}

/// Options that `weft init` and `weft up` share.
#[derive(Debug, Clone, clap::Args)]
pub(super) struct PlaceArgs {
    /// Name of the node, unique in the cluster. A member keeps the name with which it joined [default: the host name up to its
    /// first dot]
    #[arg(long, env = "WEFT_NAME", hide_env_values = true, value_parser = trimmed::<Name>)]
    pub(super) name: Option<Name>,
    /// Data directory of the node [default: /var/lib/weft; if you are not root, ~/.local/state/weft]
    #[arg(
        long,
        env = "WEFT_DATA_DIR",
        hide_env_values = true,
        value_name = "DIR"
    )]
    pub(super) data_dir: Option<PathBuf>,
    /// File with the join token. A new node waits until the file exists. `weft init` and `weft up --init` write the file, but
    /// never overwrite other content than a token; `weft up --init` also updates it when the token is replaced
    #[arg(
        long,
        env = "WEFT_TOKEN_FILE",
        hide_env_values = true,
        value_name = "FILE"
    )]
    pub(super) token_file: Option<PathBuf>,
    /// Read settings from a TOML file [default: /etc/weft.toml, for root and unless --data-dir names another directory]
    #[arg(long, env = "WEFT_CONFIG", hide_env_values = true, value_name = "FILE")]
    pub(super) config: Option<PathBuf>,
}

#[derive(Debug, Clone, clap::Args)]
pub(super) struct InitArgs {
    #[command(flatten)]
    pub(super) place: PlaceArgs,
    /// Default address pool of the cluster and the prefix length of its subnets (repeatable). See `weft ipam pools`
    #[arg(long, value_name = "base=PREFIX,size=LENGTH[,space=local]")]
    pub(super) default_address_pool: Vec<DefaultPool>,
    /// Encrypt all overlay networks, except those that are created with -o encrypted=false
    #[arg(long)]
    pub(super) encrypted: bool,
}

#[derive(Debug, Clone, clap::Args)]
pub(super) struct UpArgs {
    /// Initialise a cluster first, if this data directory does not belong to one
    #[arg(long, conflicts_with = "join")]
    pub(super) init: bool,
    /// Look for members at all addresses of this host (repeatable). With a token, a new node joins through them, and a member
    /// uses them if all known addresses have changed [default port: 9338]
    #[arg(long, env = "WEFT_JOIN", hide_env_values = true, value_name = "HOST:PORT", value_delimiter = ',', action = ArgAction::Append, value_parser = trimmed::<Seed>)]
    pub(super) join: Vec<Seed>,
    /// File with the secret of the cluster, as `weft secret` prints it. While the secret is replaced, it has two
    #[arg(long, env = "WEFT_SECRET_FILE", hide_env_values = true, value_name = "FILE", value_parser = trimmed::<PathBuf>)]
    pub(super) secret_file: Option<PathBuf>,
    /// The secret itself, or two with a comma between them. Prefer the variable: other users can read a command line
    #[arg(long, env = "WEFT_SECRET", hide_env_values = true, allow_hyphen_values = true, value_parser = secret, conflicts_with = "secret_file")]
    pub(super) secret: Option<SecretSetting>,
    /// Name of a cluster with a secret; nodes with different names do not meet [default: default]
    #[arg(long, env = "WEFT_CLUSTER", hide_env_values = true, value_name = "NAME", value_parser = trimmed::<Name>)]
    pub(super) cluster: Option<Name>,
    /// Use no data directory: each start is a new member, which leaves when it stops. Needs a secret, and changes the defaults of
    /// --dataplane and --docker to none and off
    #[arg(long, env = "WEFT_EPHEMERAL", hide_env_values = true, value_parser = FalseyValueParser::new())]
    pub(super) ephemeral: bool,
    /// Join under the name of a node that is down, and remove that node: for a host that was installed again
    #[arg(long, env = "WEFT_REPLACE", hide_env_values = true, value_parser = FalseyValueParser::new())]
    pub(super) replace: bool,
    /// Leave the cluster on SIGTERM, and join as a new node at the next start: for nodes that are scaled up and down. On
    /// SIGINT, or if leaving fails for 40 s, the node stops and stays a member
    #[arg(long, conflicts_with = "init")]
    pub(super) leave_on_terminate: bool,
    /// Join token, as `weft token` shows it on a member. Without --join, the node waits for `weft node add` on a member
    #[arg(long, env = "WEFT_TOKEN", hide_env_values = true, value_parser = secret, conflicts_with = "token_file")]
    pub(super) token: Option<SecretSetting>,
    #[command(flatten)]
    pub(super) place: PlaceArgs,
    /// Address to listen on for other nodes, UDP and TCP. The IP address or the port may be omitted; port 0 selects a free port
    /// [default: all addresses, port 9338]
    #[arg(
        long,
        env = "WEFT_LISTEN",
        hide_env_values = true,
        value_name = "IP:PORT",
        value_parser = trimmed::<Listen>
    )]
    pub(super) listen: Option<Listen>,
    /// Add a label to this node (repeatable). See `weft node label`
    #[arg(long, env = "WEFT_LABEL", hide_env_values = true, value_name = "KEY=VALUE", value_delimiter = ',', action = ArgAction::Append, value_parser = trimmed::<Label>)]
    pub(super) label: Vec<Label>,
    /// Address or DNS name at which other nodes reach this node. Behind NAT, set it only if the router forwards the port
    /// [default: the node selects an address of the host, and follows changes]
    #[arg(
        long,
        env = "WEFT_ADVERTISE",
        hide_env_values = true,
        value_name = "HOST[:PORT]",
        value_parser = trimmed::<AdvertiseSetting>
    )]
    pub(super) advertise: Option<AdvertiseSetting>,
    /// Address of a DNS server for the host, and for containers that the daemon cannot enter; UDP and TCP, port 53
    /// if none is given [default: off]
    #[arg(long, env = "WEFT_DNS", hide_env_values = true, value_name = "IP:PORT", value_parser = trimmed::<DnsListen>)]
    pub(super) dns: Option<DnsListen>,
    /// Resolver to which the server of --dns forwards all other names (repeatable) [default: the nameservers of
    /// /etc/resolv.conf]
    #[arg(
        long,
        env = "WEFT_DNS_UPSTREAM",
        hide_env_values = true,
        value_name = "IP[:PORT]",
        value_delimiter = ',',
        action = ArgAction::Append,
        value_parser = trimmed::<Resolver>
    )]
    pub(super) dns_upstream: Vec<Resolver>,
    /// TTL of DNS answers for containers' names, 0s to 1h [default: 5s]
    #[arg(
        long,
        env = "WEFT_DNS_TTL",
        hide_env_values = true,
        value_name = "TIME",
        value_parser = trimmed::<DnsTtl>
    )]
    pub(super) dns_ttl: Option<DnsTtl>,
    /// Senders that the server of --dns answers besides this host, members and private addresses (repeatable)
    #[arg(
        long,
        env = "WEFT_DNS_ALLOW",
        hide_env_values = true,
        value_name = "PREFIX",
        value_delimiter = ',',
        action = ArgAction::Append,
        value_parser = trimmed::<AllowedSenders>
    )]
    pub(super) dns_allow: Vec<AllowedSenders>,
    /// Answer DNS queries for the names of other hosts inside each container [default: auto]
    #[arg(long, env = "WEFT_CONTAINER_DNS", hide_env_values = true, value_name = "MODE", value_parser = container_dns(), ignore_case = true)]
    pub(super) container_dns: Option<ContainerDns>,
    /// How long containers keep their routes and names while a daemon is stopped or hangs, 0s (not at all) to 365d
    /// [default: 1h]
    #[arg(long, env = "WEFT_KEEP_STALE_FOR", hide_env_values = true, value_name = "TIME", value_parser = trimmed::<KeepStaleFor>)]
    pub(super) keep_stale_for: Option<KeepStaleFor>,
    /// Provide Weft's networks to the Docker engine of this host. auto: if the daemon runs as root, also for an engine that is
    /// installed later; on: fail if that is impossible [default: auto]
    #[arg(long, env = "WEFT_DOCKER", hide_env_values = true, value_parser = docker(), ignore_case = true)]
    pub(super) docker: Option<DockerMode>,
    /// Socket of the Docker network plugin; its file name is the driver's name in Docker [default: /run/docker/plugins/weft.sock]
    #[arg(
        long,
        env = "WEFT_DOCKER_PLUGIN",
        hide_env_values = true,
        value_name = "PATH"
    )]
    pub(super) docker_plugin: Option<PathBuf>,
    /// Socket of the Docker engine [default: /var/run/docker.sock]
    #[arg(
        long,
        env = "WEFT_DOCKER_ENGINE",
        hide_env_values = true,
        value_name = "PATH"
    )]
    pub(super) docker_engine: Option<PathBuf>,
    /// Data plane of overlay networks. kernel: fail if the kernel cannot carry container traffic, which needs root; none: carry
    /// no container traffic [default: kernel if possible, else none, and the log gives the reason]
    #[arg(long, env = "WEFT_DATAPLANE", hide_env_values = true, value_parser = carrier(), ignore_case = true)]
    pub(super) dataplane: Option<DataplaneMode>,
    /// Implementation of WireGuard for encrypted networks: auto, kernel or userspace [default: auto, which prefers the kernel]
    #[arg(long, env = "WEFT_WIREGUARD", hide_env_values = true, value_name = "KIND", value_parser = trimmed::<WireguardMode>)]
    pub(super) wireguard: Option<WireguardMode>,
    /// UDP port of WireGuard [default: 9339]
    #[arg(long, env = "WEFT_WIREGUARD_PORT", hide_env_values = true, value_name = "PORT", value_parser = trimmed::<NonZeroU16>)]
    pub(super) wireguard_port: Option<NonZeroU16>,
    /// Ports that this node may publish for services: all, none, or a list such as 80,443,8000-8999/tcp. A port without /tcp or
    /// /udp means both protocols [default: all]
    #[arg(long, env = "WEFT_PUBLISH_PORTS", hide_env_values = true, value_name = "PORTS", value_parser = trimmed::<PortRanges>)]
    pub(super) publish_ports: Option<PortRanges>,
    /// Whether this node forwards the encrypted packets of members that cannot connect to each other: auto or never [default: auto]
    #[arg(long, env = "WEFT_RELAY", hide_env_values = true, value_name = "WHEN", value_parser = trimmed::<RelayMode>)]
    pub(super) relay: Option<RelayMode>,
    /// Lifetime of node certificates issued while this node is leader, 5s to 3650d; nodes renew them after two thirds of it
    /// [default: 21d]
    #[arg(
        long,
        env = "WEFT_CERTIFICATE_LIFE",
        hide_env_values = true,
        value_name = "TIME",
        value_parser = trimmed::<CertificateLife>
    )]
    pub(super) certificate_life: Option<CertificateLife>,
    /// Interval at which this node rotates the datagram keys while it is leader, 5s to 365d [default: 12h]
    #[arg(
        long,
        env = "WEFT_KEY_ROTATION",
        hide_env_values = true,
        value_name = "TIME",
        value_parser = trimmed::<KeyRotation>
    )]
    pub(super) key_rotation: Option<KeyRotation>,
    /// Newest wire protocol version that this node uses, 1 to 3; two nodes use the highest that both support. Only needed for a
    /// rollback [default: 3]
    #[arg(
        long,
        env = "WEFT_WIRE_VERSION",
        hide_env_values = true,
        value_name = "N",
        value_parser = trimmed::<WireVersion>
    )]
    pub(super) wire_version: Option<WireVersion>,
    /// Directory of driver plugins (NAME.sock, NAME.spec or NAME.json); replaces Docker's directories and the plugins that its
    /// engine manages [default: where Docker looks]
    #[arg(
        long,
        env = "WEFT_PLUGIN_DIR",
        hide_env_values = true,
        value_name = "DIR"
    )]
    pub(super) plugin_dir: Option<PathBuf>,
    /// Failure-detection preset: lan, wan or local [default: lan]
    #[arg(long, env = "WEFT_PROFILE", hide_env_values = true, value_parser = profile(), ignore_case = true)]
    pub(super) profile: Option<Profile>,
    /// Settings of failure detection that replace those of the profile, for example probe-period=500ms,suspect-for=600ms
    /// (repeatable). `weft debug membership` shows all, with their limits
    #[arg(long, env = "WEFT_MEMBERSHIP", hide_env_values = true, value_name = "NAME=VALUE", value_delimiter = ',', action = ArgAction::Append, value_parser = trimmed::<TunableOverride>)]
    pub(super) membership: Vec<TunableOverride>,
    /// Settings of the gossip of entries, for experiments: direct-up-to, fan-out, ring-neighbours and anti-entropy-every, for
    /// example direct-up-to=0,fan-out=3 (repeatable)
    #[arg(long, env = "WEFT_GOSSIP", hide_env_values = true, value_name = "NAME=VALUE", value_delimiter = ',', action = ArgAction::Append, value_parser = trimmed::<GossipSetting>)]
    pub(super) gossip: Vec<GossipSetting>,
    /// Address at which Prometheus can scrape /metrics, without authentication [default: off]
    #[arg(long, env = "WEFT_METRICS", hide_env_values = true, value_name = "IP:PORT", value_parser = trimmed::<HttpListen>)]
    pub(super) metrics: Option<HttpListen>,
    /// Address of the HTTP API on TCP, with mutual TLS; needs --api-cert, --api-key and --api-client-ca [default: off]
    #[arg(long, env = "WEFT_API", hide_env_values = true, value_name = "IP:PORT", value_parser = trimmed::<HttpListen>)]
    pub(super) api: Option<HttpListen>,
    /// PEM file with the server certificate of the HTTP API, followed by any intermediate certificates
    #[arg(long, env = "WEFT_API_CERT", hide_env_values = true, value_name = "FILE", value_parser = trimmed::<PathBuf>)]
    pub(super) api_cert: Option<PathBuf>,
    /// PEM file with the private key of --api-cert, without a password
    #[arg(long, env = "WEFT_API_KEY", hide_env_values = true, value_name = "FILE", value_parser = trimmed::<PathBuf>)]
    pub(super) api_key: Option<PathBuf>,
    /// PEM file with the CAs whose clients get full access to the HTTP API
    #[arg(long, env = "WEFT_API_CLIENT_CA", hide_env_values = true, value_name = "FILE", value_parser = trimmed::<PathBuf>)]
    pub(super) api_client_ca: Option<PathBuf>,
    /// Log filter: a level (off, error, warn, info, debug, trace), or `target=level` pairs separated by commas [default: info]
    #[arg(long, env = "WEFT_LOG", hide_env_values = true, value_name = "FILTER")]
    pub(super) log: Option<String>,
    /// Format of the log on standard error. Text identifies nodes by name, JSON by id [default: text]
    #[arg(long, env = "WEFT_LOG_FORMAT", hide_env_values = true, value_parser = log_format(), ignore_case = true)]
    pub(super) log_format: Option<LogFormat>,
}

// It cannot fail, but clap wants a result.
#[expect(
    clippy::unnecessary_wraps,
    reason = "clap's value parsers return a result"
)]
fn secret(text: &str) -> Result<SecretSetting, std::convert::Infallible> {
    Ok(SecretSetting(text.to_owned()))
}

/// Parses a value without surrounding white space, such as the line end of an environment file from Windows.
fn trimmed<T: FromStr>(text: &str) -> Result<T, T::Err> {
    text.trim().parse()
}

fn profile() -> impl TypedValueParser<Value = Profile> {
    PossibleValuesParser::new(["lan", "wan", "local"]).try_map(|word| word.parse::<Profile>())
}

fn docker() -> impl TypedValueParser<Value = DockerMode> {
    PossibleValuesParser::new(["auto", "on", "off"]).try_map(|word| word.parse::<DockerMode>())
}

fn container_dns() -> impl TypedValueParser<Value = ContainerDns> {
    PossibleValuesParser::new(["auto", "off"]).try_map(|word| word.parse::<ContainerDns>())
}

fn carrier() -> impl TypedValueParser<Value = DataplaneMode> {
    PossibleValuesParser::new(["kernel", "none"]).try_map(|word| word.parse::<DataplaneMode>())
}

fn log_format() -> impl TypedValueParser<Value = LogFormat> {
    PossibleValuesParser::new(["text", "json"]).try_map(|word| word.parse::<LogFormat>())
}

impl PlaceArgs {
    /// Converts flags and environment variables to settings.
    pub(super) fn layer(self, global: &GlobalArgs) -> Layer {
        Layer {
            name: self.name,
            data_dir: self.data_dir,
            token_file: self.token_file,
            socket: global.socket.clone(),
            ..Layer::default()
        }
    }
}

impl UpArgs {
    /// Converts flags and environment variables to settings.
    pub(super) fn settings(mut self, global: &GlobalArgs) -> Settings {
        Settings {
            publish_ports: self.publish_ports.take(),
            relay: self.relay,
            secret: SecretLayer {
                secret: self.secret.take(),
                secret_file: self.secret_file.take(),
                cluster: self.cluster.take(),
                ephemeral: self.ephemeral.then_some(true),
            },
            gossip: self.gossip.drain(..).collect(),
            layer: self.layer(global),
        }
    }

    fn layer(self, global: &GlobalArgs) -> Layer {
        Layer {
            listen: self.listen,
            label: Some(self.label).filter(|label| !label.is_empty()),
            advertise: None,
            advertise_setting: self.advertise,
            join: Some(self.join).filter(|join| !join.is_empty()),
            replace: Some(self.replace).filter(|replace| *replace),
            token: self.token,
            metrics: self.metrics,
            api: self.api,
            api_cert: self.api_cert,
            api_key: self.api_key,
            api_client_ca: self.api_client_ca,
            log: self.log,
            log_format: self.log_format,
            profile: self.profile,
            membership: Some(self.membership)
                .filter(|set| !set.is_empty())
                .map(|set| set.into_iter().collect()),
            dns: self.dns,
            dns_upstream: Some(self.dns_upstream).filter(|all| !all.is_empty()),
            dns_ttl: self.dns_ttl,
            keep_stale_for: self.keep_stale_for,
            dns_allow: Some(self.dns_allow).filter(|all| !all.is_empty()),
            container_dns: self.container_dns,
            docker: self.docker,
            docker_plugin: self.docker_plugin,
            docker_engine: self.docker_engine,
            dataplane: self.dataplane,
            wireguard: self.wireguard,
            wireguard_port: self.wireguard_port,
            certificate_life: self.certificate_life,
            key_rotation: self.key_rotation,
            wire_version: self.wire_version,
            plugin_dir: self.plugin_dir,
            ..self.place.layer(global)
        }
    }
}

#[cfg(test)]
mod tests;
