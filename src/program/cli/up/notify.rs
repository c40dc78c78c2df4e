//! Notifications to systemd (sd_notify(3)): datagrams to the socket in `NOTIFY_SOCKET`.

use std::{
    convert::Infallible,
    ffi::OsString,
    io,
    os::{
        linux::net::SocketAddrExt,
        unix::{
            ffi::OsStrExt,
            net::{SocketAddr, UnixDatagram},
        },
    },
    time::Duration,
};

use tokio::time::sleep;
use weft_core::model::printable;
use weft_daemon::StartProgress;

/// Interval at which the step of the start is read.
const CHECK_EVERY: Duration = Duration::from_millis(250);

/// Sends notifications to systemd. Without `NOTIFY_SOCKET`, it sends none.
pub(super) struct SystemdNotifier {
    socket: Option<OsString>,
}

impl SystemdNotifier {
    /// Reads the path of the socket.
    pub(super) fn from_environment() -> Self {
        Self::new(std::env::var_os("NOTIFY_SOCKET"))
    }

    fn new(socket: Option<OsString>) -> Self {
        Self {
            socket: socket.filter(|name| !name.is_empty()),
        }
    }

    /// Reports that the units that follow may start. Returns whether systemd has been notified.
    pub(super) fn ready(&self, status: &str) -> bool {
        self.send_or_log(&format!("READY=1\nSTATUS={status}\n")) && self.socket.is_some()
    }

    /// Shows the step of the start, and ends a long wait of systemd, which would hold up the container engines.
    pub(super) async fn follow_start(&self, progress: &StartProgress) -> Infallible {
        let status = || format!("starting: {}", printable(&progress.step()));
        let end_wait = async {
            progress.until_long_wait().await;
            self.ready(&status());
        };
        let show_steps = async {
            let mut shown = String::new();
            loop {
                sleep(CHECK_EVERY).await;
                let current = status();
                if current != shown {
                    self.status(&current);
                    shown = current;
                }
            }
        };
        if self.socket.is_some() {
            tokio::join!(end_wait, show_steps);
        }
        std::future::pending().await
    }

    /// Reports that the daemon is stopping.
    pub(super) fn stopping(&self) {
        self.send_or_log("STOPPING=1\n");
    }

    /// Sets the status text that `systemctl status` shows.
    pub(super) fn status(&self, status: &str) {
        self.send_or_log(&format!("STATUS={status}\n"));
    }

    /// Resets the timer of the watchdog.
    pub(super) fn feed_watchdog(&self) {
        self.send_or_log("WATCHDOG=1\n");
    }

    /// Returns `false` after an error.
    fn send_or_log(&self, message: &str) -> bool {
        let sent = self.send(message);
        sent.inspect_err(|error| tracing::warn!(%error, "cannot notify systemd"))
            .is_ok()
    }

    fn send(&self, message: &str) -> io::Result<()> {
        let Some(socket) = &self.socket else {
            return Ok(());
        };
        let address = match socket.as_bytes() {
            [b'@', name @ ..] => SocketAddr::from_abstract_name(name)?,
            path => SocketAddr::from_pathname(std::ffi::OsStr::from_bytes(path))?,
        };
        UnixDatagram::unbound()?.send_to_addr(message.as_bytes(), &address)?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn systemd_is_notified_when_the_daemon_is_up() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("notify");
        let systemd = UnixDatagram::bind(&path).unwrap();
        let notify = SystemdNotifier {
            socket: Some(path.into()),
        };

        notify.ready("n1 is up");

        let mut received = [0; 64];
        let length = systemd.recv(&mut received).unwrap();
        assert_eq!(&received[..length], b"READY=1\nSTATUS=n1 is up\n");
    }

    #[test]
    fn notification_fails_only_if_a_socket_is_named_and_missing() {
        let directory = tempfile::tempdir().unwrap();
        let missing = directory.path().join("notify");
        let send = |socket| {
            SystemdNotifier::new(socket)
                .send("READY=1\n")
                .map_err(|error| error.kind())
        };

        assert_eq!(send(None), Ok(()));
        assert_eq!(send(Some(OsString::new())), Ok(()));
        assert_eq!(send(Some(missing.into())), Err(io::ErrorKind::NotFound));
    }
}
