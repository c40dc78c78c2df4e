//! The files by which a process learns whether it is still wanted. It needs no access to the control socket.

use std::{
    ffi::OsString,
    fs::{self, File, Permissions},
    io,
    os::unix::fs::PermissionsExt,
    path::Path,
};

use nix::{errno::Errno, fcntl::AtFlags, sys::stat::fstatat, unistd::geteuid};
use tokio::{
    net::{UnixListener, UnixStream},
    time::{Duration, Instant, sleep},
};

use super::ERROR_PAUSE;
use crate::protocol::ProcessStart;

/// Time in which a daemon connects after it has created its control socket. One of release 0.3.0 does not, and needs the ports itself.
const ANNOUNCED_WITHIN: Duration = Duration::from_secs(2);

/// The inode number and the time of creation of a socket file.
type FileIdentity = (u64, i64, i64);

pub(super) struct ProcessFiles {
    directory: File,
    listener: UnixListener,
    /// The user of the daemon.
    owner: u32,
    name: OsString,
    identity: FileIdentity,
    control_name: OsString,
    /// The control socket of the last daemon that has connected.
    known_daemon: Option<FileIdentity>,
    /// Since when there has been another one.
    foreign_since: Option<Instant>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ProcessRole {
    Current,
    /// Another process serves the ports.
    Replaced,
    /// The ports were removed, or a daemon of an earlier release runs.
    Unwanted,
}

impl ProcessFiles {
    /// Creates the socket of the process. It replaces that of a former one atomically.
    pub(super) fn create(start: &ProcessStart) -> io::Result<Self> {
        let new = start.socket.with_extension("sock~");
        // It exists only after a crash.
        let _ = fs::remove_file(&new);
        let listener = UnixListener::bind(&new)?;
        fs::set_permissions(&new, Permissions::from_mode(0o600))?;
        fs::rename(&new, &start.socket)?;
        let name_of = |path: &Path| path.file_name().unwrap_or_default().to_owned();
        let directory = File::open(start.socket.with_file_name("."))?;
        let name = name_of(&start.socket);
        Ok(Self {
            identity: identity(&directory, &name)?,
            directory,
            listener,
            owner: geteuid().as_raw(),
            name,
            control_name: name_of(&start.control_socket),
            known_daemon: None,
            foreign_since: None,
        })
    }

    /// Waits for the connection of a daemon. Cancel-safe.
    pub(super) async fn accept(&self) -> UnixStream {
        loop {
            match self.listener.accept().await {
                // A client may have connected before the permissions were set.
                Ok((stream, _))
                    if stream
                        .peer_cred()
                        .is_ok_and(|peer| peer.uid() == self.owner) =>
                {
                    return stream;
                }
                Ok(_) | Err(_) => sleep(ERROR_PAUSE).await,
            }
        }
    }

    /// Notes that the daemon with the current control socket has connected.
    pub(super) fn handle_daemon(&mut self) {
        self.known_daemon = identity(&self.directory, &self.control_name).ok();
    }

    pub(super) fn role(&mut self) -> ProcessRole {
        match identity(&self.directory, &self.name) {
            Err(Errno::ENOENT) => return ProcessRole::Unwanted,
            Ok(found) if found != self.identity => return ProcessRole::Replaced,
            Ok(_) | Err(_) => {}
        }
        let daemon = identity(&self.directory, &self.control_name).ok();
        if daemon.is_none() || daemon == self.known_daemon {
            self.foreign_since = None;
        } else if self
            .foreign_since
            .get_or_insert_with(Instant::now)
            .elapsed()
            >= ANNOUNCED_WITHIN
        {
            return ProcessRole::Unwanted;
        }
        ProcessRole::Current
    }
}

fn identity(directory: &File, name: &OsString) -> nix::Result<FileIdentity> {
    let file = fstatat(directory, name.as_os_str(), AtFlags::empty())?;
    Ok((file.st_ino, file.st_mtime, file.st_mtime_nsec))
}
