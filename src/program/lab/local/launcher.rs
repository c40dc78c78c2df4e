//! Starts and stops one daemon: its files, its command line and its process. The commands of this package, `benches` and
//! `cluster-tests` all start their local nodes with it.

use std::{
    fs::{self, File},
    io,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::{Child, ChildStdin, ChildStdout, Command, ExitStatus, Stdio},
    time::Duration,
};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use tokio::time::sleep;

/// Interval between checks whether a process has exited.
const EXIT_CHECK_INTERVAL: Duration = Duration::from_millis(1);

/// The directory with all files of a node.
#[derive(Debug, Clone)]
pub struct NodeFiles(PathBuf);

impl NodeFiles {
    /// Names the files in a directory, without creating any.
    pub fn new(directory: PathBuf) -> Self {
        Self(directory)
    }

    /// Returns the directory itself.
    pub fn directory(&self) -> &Path {
        &self.0
    }

    /// Returns the control socket.
    pub fn socket(&self) -> PathBuf {
        self.0.join("sock")
    }

    /// Returns the data directory.
    pub fn data(&self) -> PathBuf {
        self.0.join("data")
    }

    /// Returns a directory for driver plugins, instead of those of the machine.
    pub fn plugins(&self) -> PathBuf {
        self.0.join("plugins")
    }

    /// Returns the log.
    pub fn log(&self) -> PathBuf {
        self.0.join("log")
    }

    /// Deletes all data of a stopped node. The data directory remains, because it may be a mount point.
    pub fn erase_data(&self) -> io::Result<()> {
        for entry in fs::read_dir(self.data())? {
            let path = entry?.path();
            if path.is_dir() {
                fs::remove_dir_all(path)?;
            } else {
                fs::remove_file(path)?;
            }
        }
        Ok(())
    }
}

/// The arguments of `weft up` that every local node has.
#[derive(Debug)]
pub struct UpArguments<'a> {
    /// The name of the node.
    pub name: &'a str,
    /// Its files.
    pub files: &'a NodeFiles,
    /// The value of `--profile`.
    pub profile: &'a str,
    /// The value of `--dataplane`.
    pub dataplane: &'a str,
    /// The value of `--listen`; `None` for the default.
    pub listen: Option<SocketAddr>,
}

impl UpArguments<'_> {
    /// Adds `up` and the arguments to a command that ends with the program.
    pub fn add_to(&self, command: &mut Command) {
        command.args(["up", "--name", self.name, "--profile", self.profile]);
        command.args(["--dataplane", self.dataplane]);
        if let Some(listen) = self.listen {
            command.args(["--listen", &listen.to_string()]);
        }
        command.arg("--data-dir").arg(self.files.data());
    }
}

/// How a node starts.
pub enum StartMode {
    /// It initialises the cluster.
    Init,
    /// It joins through this member, with a token.
    Join(SocketAddr, String),
    /// It restarts with its data.
    Restart,
}

impl StartMode {
    /// Adds the arguments of this mode to `weft up`.
    pub fn add_to(&self, command: &mut Command) {
        match self {
            Self::Init => {
                command.arg("--init");
            }
            Self::Join(seed, token) => {
                command.args(["--join", &seed.to_string()]);
                // The list of processes would show a token on the command line.
                command.env("WEFT_TOKEN", token);
            }
            Self::Restart => {}
        }
    }
}

/// Removes the `WEFT_` variables of this process from a command, except those in `passed`. Call it before setting any.
pub fn remove_inherited_settings(command: &mut Command, passed: &[&str]) {
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("WEFT_") && !passed.contains(&&*text) {
            command.env_remove(&name);
        }
    }
}

/// Appends all output of a command to a file, and gives it no input.
pub fn log_to(command: &mut Command, log: &Path) -> io::Result<()> {
    let log = File::options().create(true).append(true).open(log)?;
    command.stdin(Stdio::null());
    command.stdout(log.try_clone()?).stderr(log);
    Ok(())
}

/// The process of a node. Dropping it kills the process, unless it is detached.
#[derive(Debug)]
pub struct NodeProcess {
    child: Child,
    is_detached: bool,
}

impl NodeProcess {
    /// Starts a process.
    pub fn spawn(command: &mut Command) -> io::Result<Self> {
        Ok(Self {
            child: command.spawn()?,
            is_detached: false,
        })
    }

    /// Lets the process outlive this value.
    pub(super) fn detach(&mut self) {
        self.is_detached = true;
    }

    /// Returns the process id.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Takes the standard input, if it is a pipe.
    pub fn take_stdin(&mut self) -> Option<ChildStdin> {
        self.child.stdin.take()
    }

    /// Takes the standard output, if it is a pipe.
    pub fn take_stdout(&mut self) -> Option<ChildStdout> {
        self.child.stdout.take()
    }

    /// Sends a signal. Do not call it after the exit status was returned: another process may then have the id.
    pub fn signal(&self, signal: Signal) -> io::Result<()> {
        Ok(kill(Pid::from_raw(self.pid().cast_signed()), signal)?)
    }

    /// Returns the exit status; `None` while the process runs.
    pub fn exit_status(&mut self) -> io::Result<Option<ExitStatus>> {
        self.child.try_wait()
    }

    /// Waits until the process has exited.
    pub async fn until_exited(&mut self) -> io::Result<ExitStatus> {
        loop {
            if let Some(status) = self.exit_status()? {
                return Ok(status);
            }
            sleep(EXIT_CHECK_INTERVAL).await;
        }
    }

    /// Kills the process with SIGKILL, and waits until it has exited.
    pub async fn kill(&mut self) -> io::Result<()> {
        self.child.kill()?;
        self.until_exited().await.map(drop)
    }
}

impl Drop for NodeProcess {
    fn drop(&mut self) {
        if !self.is_detached {
            // Both fail only if the process has exited already.
            let _ = self.child.kill();
            let _ = self.child.wait();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;

    use super::*;

    #[test]
    fn dropped_process_has_ended() {
        let process = NodeProcess::spawn(Command::new("sleep").arg("3600")).unwrap();
        let entry = PathBuf::from(format!("/proc/{}", process.pid()));
        assert!(entry.exists());

        drop(process);

        assert!(!entry.exists());
    }

    #[tokio::test]
    async fn exit_status_names_the_signal() {
        let mut process = NodeProcess::spawn(Command::new("sleep").arg("3600")).unwrap();

        process.signal(Signal::SIGTERM).unwrap();
        let status = process.until_exited().await.unwrap();

        assert_eq!(status.signal(), Some(Signal::SIGTERM as i32));
    }
}
