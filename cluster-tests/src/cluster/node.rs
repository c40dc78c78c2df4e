//! One node: a real `weft up` process with its own data directory, socket and log.

use std::{
    ffi::OsStr,
    fs::{self, File},
    io::{ErrorKind, Write},
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    process::{Command, ExitStatus},
    time::Duration,
};

use anyhow::{Context, bail, ensure};
use nix::{
    mount::{MntFlags, MsFlags, mount, umount2},
    sys::signal::{Signal, kill},
};
use weft::{
    api::{client::Client, http::types::Status},
    core::model::NodeId,
};
use weft_lab::local::launcher::{self, NodeFiles, NodeProcess, UpArguments};

use super::{
    command::{CommandOutput, run},
    memory::ProcessMemory,
    outage::{dns_process, process_at},
    until::{Observation, until},
};

/// Time limit of API calls: longer than a cluster without a leader needs to return an error.
const CALL_MAX: Duration = Duration::from_secs(30);
/// The files next to the control socket that outlive the daemon, but not a reboot.
const VOLATILE: [&str; 6] = [
    "dns-networks",
    "dns.sock",
    "entries",
    "wireguard.keys",
    "wireguard.paths",
    "wireguard.sock",
];
/// The port of a node without the setting `listen`.
const DEFAULT_PORT: u16 = 9338;
/// Number of log lines that are shown when a test fails.
const TAIL: usize = 40;

/// What a node stores on its separate test disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnDisk {
    /// The data directory.
    Data,
    /// All files of the node, including its log.
    Everything,
}

/// A running or stopped node.
#[derive(Debug)]
pub struct Node {
    name: String,
    program: PathBuf,
    files: NodeFiles,
    listen: SocketAddr,
    /// Whether `weft up` gets no `--listen`.
    listens_by_default: bool,
    profile: &'static str,
    client: Client,
    /// The network namespace of the node, if it is not that of this process.
    host: Option<PathBuf>,
    /// The value of `--dataplane`.
    dataplane: &'static str,
    child: Option<NodeProcess>,
    /// Additional environment variables.
    settings: Vec<(&'static str, String)>,
    /// Mount point of the separate disk.
    disk: Option<PathBuf>,
}

impl Node {
    /// Creates the directories of a node without starting it.
    pub(super) fn new(
        program: &Path,
        place: &Path,
        (name, address): (String, IpAddr),
        profile: &'static str,
    ) -> anyhow::Result<Self> {
        let files = NodeFiles::new(place.join(&name));
        fs::create_dir(files.directory())?;
        fs::create_dir(files.plugins())?;
        Ok(Self {
            name,
            program: program.to_owned(),
            listen: (address, 0).into(),
            listens_by_default: false,
            profile,
            client: Client::new(files.socket()).with_deadline(CALL_MAX),
            files,
            host: None,
            // Several nodes in one namespace would create conflicting tunnels.
            dataplane: "none",
            child: None,
            settings: Vec::new(),
            disk: None,
        })
    }

    /// Mounts an empty disk of the given size for the node.
    pub(super) fn mount_disk(&mut self, holds: OnDisk, bytes: u64) -> anyhow::Result<()> {
        let at = match holds {
            OnDisk::Data => self.data_dir(),
            OnDisk::Everything => self.files.directory().to_owned(),
        };
        fs::create_dir_all(&at)?;
        let size = format!("size={bytes},mode=700");
        let flags = MsFlags::empty();
        mount(
            Some("tmpfs"),
            &at,
            Some("tmpfs"),
            flags,
            Some(size.as_str()),
        )
        .with_context(|| format!("cannot mount a disk at {}", at.display()))?;
        self.disk = Some(at);
        fs::create_dir_all(self.plugin_dir())?;
        Ok(())
    }

    /// Fills the node's disk with unrelated data.
    pub fn fill_disk(&self) -> anyhow::Result<()> {
        let mut file = File::create(self.filler_path()?)?;
        for block in [1 << 16, 1 << 12, 1] {
            let bytes = vec![7; block];
            loop {
                match file.write(&bytes) {
                    Ok(_some) => {}
                    Err(error) if error.kind() == ErrorKind::StorageFull => break,
                    Err(error) => return Err(error.into()),
                }
            }
        }
        Ok(())
    }

    /// Removes the data written by [`Self::fill_disk`].
    pub fn free_disk(&self) -> anyhow::Result<()> {
        Ok(fs::remove_file(self.filler_path()?)?)
    }

    /// Deletes all data of the node.
    pub fn lose_data(&self) -> anyhow::Result<()> {
        Ok(self.files.erase_data()?)
    }

    fn filler_path(&self) -> anyhow::Result<PathBuf> {
        let disk = self.disk.as_ref();
        let disk = disk.with_context(|| format!("{} has no separate disk", self.name))?;
        Ok(disk.join("filling"))
    }

    /// Makes the node run in a network namespace, with or without a data plane.
    pub(super) fn run_on(&mut self, host: PathBuf, carries: bool) {
        self.host = Some(host);
        self.dataplane = if carries { "kernel" } else { "none" };
    }

    /// Sets the `weft` program for the next start and for commands.
    pub fn run_program(&mut self, program: &Path) {
        program.clone_into(&mut self.program);
    }

    /// Restarts the node with another program, as in an upgrade or a rollback, and waits until it is ready.
    pub async fn restart_with(&mut self, program: &Path) -> anyhow::Result<()> {
        self.stop().await?;
        self.run_program(program);
        self.start()?;
        self.until_ready().await.map(drop)
    }

    /// Disables the data plane from the next start.
    pub fn disable_dataplane(&mut self) {
        self.dataplane = "none";
    }

    /// Sets an environment variable for the next starts.
    pub fn set(&mut self, variable: &'static str, value: &str) {
        self.settings.push((variable, value.to_owned()));
    }

    /// Removes such a variable.
    pub fn unset(&mut self, variable: &str) {
        self.settings.retain(|(name, _)| *name != variable);
    }

    /// Returns the directory of the network namespaces of the node's networks.
    pub fn namespaces(&self) -> PathBuf {
        self.files.directory().join("netns")
    }

    /// Returns its name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns a client of the node's API.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Returns the data directory.
    pub fn data_dir(&self) -> PathBuf {
        self.files.data()
    }

    /// Returns the node's own directory for driver plugins, so that it does not use those of the machine.
    pub fn plugin_dir(&self) -> PathBuf {
        self.files.plugins()
    }

    /// Returns the listen address. The port is 0 before the first start and does not change after it.
    pub fn address(&self) -> SocketAddr {
        self.listen
    }

    /// Sets the listen address for the next start.
    pub fn listen_at(&mut self, address: SocketAddr) {
        self.listen = address;
    }

    /// Omits the listen address from the next start. The node needs a host of its own.
    pub fn listen_by_default(&mut self) {
        self.listens_by_default = true;
        self.listen.set_port(DEFAULT_PORT);
    }

    /// Returns the process id, if it runs.
    pub fn pid(&self) -> Option<u32> {
        self.child.as_ref().map(NodeProcess::pid)
    }

    /// Returns a `weft` command that uses this node's socket and no other `WEFT_` variables.
    pub fn weft(&self) -> Command {
        self.clean(Command::new(&self.program))
    }

    fn clean(&self, mut command: Command) -> Command {
        launcher::remove_inherited_settings(&mut command, &[]);
        command.env("WEFT_SOCKET", self.client.socket());
        command.env("NO_COLOR", "1");
        // The nodes share this machine's Docker engine, and only one daemon can serve it.
        command.env("WEFT_DOCKER", "off");
        command
    }

    /// Returns the command that starts the node.
    pub fn up(&self) -> Command {
        self.up_as(&self.name)
    }

    /// As [`Self::up`], as the last arguments of another program, which must execute them.
    pub fn up_under(&self, program: &str, arguments: &[&str]) -> Command {
        let up = self.up();
        let mut command = self.clean(Command::new(program));
        command.envs(self.settings.iter().map(|(name, value)| (name, value)));
        command
            .args(arguments)
            .arg(up.get_program())
            .args(up.get_args());
        command
    }

    /// Returns the command that starts the node with another name.
    pub fn up_as(&self, name: &str) -> Command {
        let mut command = self.clean(self.on_host(&self.program));
        command.envs(self.settings.iter().map(|(name, value)| (name, value)));
        let arguments = UpArguments {
            name,
            files: &self.files,
            profile: self.profile,
            dataplane: self.dataplane,
            listen: (!self.listens_by_default).then_some(self.listen),
        };
        arguments.add_to(&mut command);
        command.arg("--plugin-dir").arg(self.plugin_dir());
        command
    }

    /// Returns a command that runs a program in the node's network namespace.
    pub fn on_host(&self, program: impl AsRef<OsStr>) -> Command {
        match &self.host {
            Some(host) => {
                // Unlike `ip netns exec`, this keeps the mount namespace: the daemon must find its mounts again after a
                // restart.
                let mut inside = Command::new("nsenter");
                inside.arg(format!("--net={}", host.display()));
                inside.arg(program.as_ref());
                inside
            }
            None => Command::new(program.as_ref()),
        }
    }

    /// Runs a `weft` command with this node.
    pub async fn run(&self, args: &[&str]) -> anyhow::Result<CommandOutput> {
        self.run_with(args, b"").await
    }

    /// Runs a `weft` command with arguments that are separated by spaces.
    pub async fn run_line(&self, line: &str) -> anyhow::Result<CommandOutput> {
        self.run(&line.split(' ').collect::<Vec<_>>()).await
    }

    /// Runs a `weft` command with this node and the given standard input.
    pub async fn run_with(&self, args: &[&str], input: &[u8]) -> anyhow::Result<CommandOutput> {
        let mut command = self.weft();
        command.args(args);
        run(command.into(), input).await
    }

    /// Starts the node with the same options as before.
    pub fn start(&mut self) -> anyhow::Result<()> {
        self.start_as(self.up())
    }

    /// Starts the node with a command derived from [`Self::up`].
    pub fn start_as(&mut self, mut command: Command) -> anyhow::Result<()> {
        ensure!(self.child.is_none(), "{} is already running", self.name);
        launcher::log_to(&mut command, &self.log())?;
        let started = NodeProcess::spawn(&mut command);
        self.child = Some(started.with_context(|| format!("cannot start {}", self.name))?);
        Ok(())
    }

    /// Waits until the node is ready, and returns its status.
    pub async fn until_ready(&mut self) -> anyhow::Result<Status> {
        let what = format!("{} is ready", self.name);
        let status = until(&what, async || {
            if let Some(status) = self.ended()? {
                // The process has exited, so waiting longer cannot succeed.
                return Ok(Observation::Satisfied(Err(status)));
            }
            let status = self.client.status().await?;
            Ok(match status.ready {
                true => Observation::Satisfied(Ok(status)),
                false => Observation::NotYet("the node is not ready".to_owned()),
            })
        });
        match status.await? {
            Ok(status) => {
                self.listen.set_port(status.address.port());
                Ok(status)
            }
            Err(status) => bail!("{} terminated unexpectedly: {status}", self.name),
        }
    }

    /// Returns the node's id.
    pub async fn id(&self) -> anyhow::Result<NodeId> {
        Ok(self.client.status().await?.node)
    }

    /// Sends a signal to the process.
    pub fn signal(&self, signal: Signal) -> anyhow::Result<()> {
        let child = self.child.as_ref();
        let child = child.with_context(|| format!("{} is not running", self.name))?;
        Ok(child.signal(signal)?)
    }

    /// Kills the process (SIGKILL), as in a crash, and waits until it has exited. Its endpoints keep their traffic and names.
    pub async fn kill(&mut self) -> anyhow::Result<()> {
        self.signal(Signal::SIGKILL)?;
        self.until_ended().await?;
        Ok(())
    }

    /// Stops the process (SIGTERM), as an operator does, and checks its exit code.
    pub async fn stop(&mut self) -> anyhow::Result<()> {
        self.signal(Signal::SIGTERM)?;
        let status = self.until_ended().await?;
        ensure!(status.success(), "{} stopped with {status}", self.name);
        Ok(())
    }

    /// Waits until the process has exited.
    pub async fn until_ended(&mut self) -> anyhow::Result<ExitStatus> {
        let what = format!("{} has ended", self.name);
        until(&what, async || {
            Ok(match self.ended()? {
                Some(status) => Observation::Satisfied(status),
                None => Observation::NotYet("it is still running".to_owned()),
            })
        })
        .await
    }

    fn ended(&mut self) -> anyhow::Result<Option<ExitStatus>> {
        let Some(child) = &mut self.child else {
            bail!("{} was not started", self.name);
        };
        let status = child.exit_status()?;
        if status.is_some() {
            self.child = None;
        }
        Ok(status)
    }

    /// Starts the node again if it has exited with an error, as its systemd unit does.
    pub fn restart_after_error(&mut self) -> anyhow::Result<()> {
        match self.ended()? {
            Some(status) if !status.success() => self.start(),
            Some(_) | None => Ok(()),
        }
    }

    /// Returns the complete log.
    pub fn logged(&self) -> String {
        fs::read_to_string(self.log()).unwrap_or_default()
    }

    /// Returns the last lines of the log, with the node's name.
    pub fn log_tail(&self) -> String {
        let logged = self.logged();
        let lines: Vec<&str> = logged.lines().collect();
        let tail = lines[lines.len().saturating_sub(TAIL)..].join("\n");
        format!("--- {} ---\n{tail}\n", self.name)
    }

    /// Returns the resident memory in bytes.
    pub fn resident(&self) -> anyhow::Result<u64> {
        Ok(self.memory()?.resident)
    }

    /// Returns the resident memory without the program file, which is much larger in a debug build.
    pub fn allocated(&self) -> anyhow::Result<u64> {
        Ok(self.memory()?.allocated)
    }

    fn memory(&self) -> anyhow::Result<ProcessMemory> {
        let pid = self.pid();
        ProcessMemory::of(pid.with_context(|| format!("{} is not running", self.name))?)
    }

    /// Kills the processes for DNS and for published ports.
    pub(super) fn kill_helpers(&self) {
        let directory = self.files.directory();
        let ports = port_sockets(directory).filter_map(|socket| process_at(&socket));
        for process in ports.chain(dns_process(directory)) {
            // It may have ended.
            let _ = kill(process, Signal::SIGKILL);
        }
    }

    /// Removes the network namespaces and the other files that a real host has in `/run`.
    pub(super) fn remove_volatile_files(&self) {
        // Each of them may be missing.
        let namespaces = fs::read_dir(self.namespaces()).into_iter().flatten();
        for namespace in namespaces.flatten() {
            let _ = umount2(&namespace.path(), MntFlags::MNT_DETACH);
            let _ = fs::remove_file(namespace.path());
        }
        for path in volatile_files(self.files.directory()) {
            let _ = fs::remove_file(path);
        }
    }

    pub(super) fn log(&self) -> PathBuf {
        self.files.log()
    }
}

/// Returns the files in the directory of a control socket that a reboot removes. Some may be missing.
pub(super) fn volatile_files(directory: &Path) -> impl Iterator<Item = PathBuf> {
    VOLATILE
        .map(|name| directory.join(name))
        .into_iter()
        .chain(port_sockets(directory))
}

fn port_sockets(directory: &Path) -> impl Iterator<Item = PathBuf> {
    let files = fs::read_dir(directory).into_iter().flatten().flatten();
    files
        .filter(|file| file.file_name().to_string_lossy().starts_with("ports-"))
        .map(|file| file.path())
}

impl Drop for Node {
    fn drop(&mut self) {
        // Kills the daemon, and waits until it has exited.
        drop(self.child.take());
        // The helper processes and the network namespaces of its networks are designed to outlive the daemon.
        self.kill_helpers();
        self.remove_volatile_files();
        if let Some(disk) = &self.disk {
            let _ = umount2(disk, MntFlags::MNT_DETACH);
        }
    }
}
