//! Process of the daemon: `weft leave` returns once it has ended, so that another daemon can start immediately. Also finds the
//! program that supervises the daemon.

use std::{fs, time::Duration};

use tokio::time::{Instant, sleep};
use weft_api::client::Client;

/// Maximum time for a daemon to end after it has left: slightly more than the time limit of its own shutdown.
const ENDED_WITHIN: Duration = Duration::from_secs(20);
/// Interval between checks of the process.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);
/// The first processes of containers that end the container with their child.
const CONTAINER_INITS: [&str; 4] = ["docker-init", "tini", "dumb-init", "catatonit"];

/// A running daemon. The start time distinguishes it from a later process with the same id.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct DaemonProcess {
    pid: i32,
    started: u64,
}

impl DaemonProcess {
    /// Finds the process that serves the control socket.
    ///
    /// `None` if this command cannot wait for its end: the daemon runs in another PID namespace, or this command runs in a
    /// container that ends together with the daemon.
    pub(super) async fn find(client: &Client) -> Option<Self> {
        let pid = client.daemon_pid().await.filter(|pid| *pid != 1)?;
        let found = ProcStat::read(pid)?;
        let ends_container = found.parent == 1 && has_container_init();
        let started = found.started;
        (!ends_container).then_some(Self { pid, started })
    }

    /// Returns the id of that process if a signal has stopped it.
    pub(super) async fn stopped(client: &Client) -> Option<i32> {
        let pid = client.daemon_pid().await?;
        ProcStat::read(pid)?.is_stopped.then_some(pid)
    }

    /// Waits until the process has ended and its sockets are closed.
    pub(super) async fn until_ended(self) -> anyhow::Result<()> {
        let deadline = Instant::now() + ENDED_WITHIN;
        while self.is_running() {
            anyhow::ensure!(
                Instant::now() < deadline,
                "this node has left the cluster, but its daemon (process {}) is still running: stop it before you start another",
                self.pid
            );
            sleep(CHECK_INTERVAL).await;
        }
        Ok(())
    }

    fn is_running(self) -> bool {
        ProcStat::read(self.pid).is_some_and(|stat| stat.started == self.started && !stat.has_ended)
    }
}

/// The program that started this process, and may start it again without an operator.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Supervisor {
    /// systemd runs it as a service.
    Systemd,
    /// It is the main process of a container.
    Container,
}

impl Supervisor {
    /// Finds the supervisor of this process. `None` if another program has started it, such as a shell.
    pub(super) fn find() -> Option<Self> {
        let variable = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
        let own = std::process::id();
        // Processes that a service starts inherit the variable with the id of the service's process.
        let is_service = variable("SYSTEMD_EXEC_PID").is_some_and(|pid| pid == own.to_string());
        if is_service || variable("NOTIFY_SOCKET").is_some() {
            return Some(Self::Systemd);
        }
        let is_main =
            own == 1 || (std::os::unix::process::parent_id() == 1 && has_container_init());
        is_main.then_some(Self::Container)
    }
}

/// Returns whether the first process of this PID namespace ends with its child, as in a container.
fn has_container_init() -> bool {
    let init = fs::read_to_string("/proc/1/comm").unwrap_or_default();
    CONTAINER_INITS.contains(&init.trim())
}

/// Fields of `/proc/PID/stat` (proc_pid_stat(5)).
struct ProcStat {
    /// The process has ended; its parent has not read the exit code yet.
    has_ended: bool,
    is_stopped: bool,
    parent: i32,
    started: u64,
}

impl ProcStat {
    fn read(pid: i32) -> Option<Self> {
        Self::parse(&fs::read_to_string(format!("/proc/{pid}/stat")).ok()?)
    }

    fn parse(text: &str) -> Option<Self> {
        // The second field is the name in parentheses, which may contain any characters.
        let (_, rest) = text.rsplit_once(')')?;
        let fields: Vec<&str> = rest.split_whitespace().collect();
        let (state, threads) = (*fields.first()?, *fields.get(17)?);
        Some(Self {
            // The first thread of a process may end before the others.
            has_ended: matches!(state, "Z" | "X") && matches!(threads, "0" | "1"),
            is_stopped: state == "T",
            parent: fields.get(1)?.parse().ok()?,
            started: fields.get(19)?.parse().ok()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use super::*;

    #[tokio::test]
    async fn end_of_a_process_is_detected_before_its_parent_has_reaped_it() {
        let mut child = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        let pid = i32::try_from(child.id()).unwrap();
        let started = ProcStat::read(pid).unwrap().started;
        let process = DaemonProcess { pid, started };

        let before = process.is_running();
        drop(child.stdin.take());
        let ended = process.until_ended().await;

        assert!(before);
        assert!(ended.is_ok(), "{ended:?}");
        child.wait().unwrap();
    }

    #[test]
    fn name_with_parentheses_and_spaces_does_not_shift_the_fields() {
        let line = "7 (a) R 9 (b) S 3 7 7 0 -1 4194560 1 0 0 0 0 0 0 0 20 0 5 0 1234 0 0";

        let stat = ProcStat::parse(line).unwrap();

        assert_eq!((stat.parent, stat.started), (3, 1234));
        assert!(!stat.has_ended);
    }
}
