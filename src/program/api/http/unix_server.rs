//! Unix socket server: creates a socket with restricted permissions, and serves HTTP on it.

use std::{
    future::Future,
    io,
    os::{
        fd::AsFd,
        unix::fs::{PermissionsExt, chown},
    },
    path::{Path, PathBuf},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use axum::{Router, middleware, serve::Listener};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::{UnixListener, UnixStream},
    sync::{OwnedSemaphorePermit, Semaphore},
    time::{Sleep, sleep},
};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use weft_core::front_end::FrontEnd;
use weft_lifecycle::{DaemonError, resource_error};

use super::{body, event_source, extract, lingering::LingeringStream};

/// Maximum number of open connections; further ones wait until another one ends.
pub(super) const CONNECTIONS_MAX: usize = 1_024;
/// Maximum time for which a client may leave a response unread; then its connection is closed.
pub(super) const UNREAD_MAX: Duration = Duration::from_secs(30);
/// Time for open requests to finish when the daemon stops.
pub(super) const DRAIN: Duration = Duration::from_secs(2);
/// Maximum length of a socket path (`sun_path` of unix(7), without the final zero).
const PATH_MAX: usize = 107;

/// Permissions of a socket, and the option that sets its path.
#[derive(Debug, Clone, Copy)]
pub struct SocketPolicy {
    mode: u32,
    group: Option<&'static str>,
    option: &'static str,
}

impl SocketPolicy {
    /// The control API: for root and the group `weft`, if it exists.
    pub const CONTROL: Self = Self {
        mode: 0o660,
        group: Some("weft"),
        option: "--socket",
    };
    /// The Docker plugin: only for the user of the daemon, which is also that of the engine.
    pub const DOCKER: Self = Self {
        mode: 0o600,
        group: None,
        option: "--docker-plugin",
    };

    /// Returns [`Self::CONTROL`] with the setting of a front end in its errors.
    #[doc(hidden)]
    pub fn control_for(front: &FrontEnd) -> Self {
        Self {
            option: front.socket,
            ..Self::CONTROL
        }
    }
}

/// Error of opening a socket. No file was left.
#[derive(Debug, thiserror::Error)]
pub enum UnixServerError {
    /// Another daemon serves this socket.
    #[error("a daemon already serves {path}: stop it, or choose another with {option}")]
    InUse {
        /// The socket.
        path: PathBuf,
        /// The option that sets the path.
        option: &'static str,
    },
    /// The path is too long for a socket address.
    #[error(
        "the socket's path {path} is longer than {PATH_MAX} bytes: choose a shorter one with {option}"
    )]
    TooLong {
        /// The socket.
        path: PathBuf,
        /// The option that sets the path.
        option: &'static str,
    },
    /// Another kind of file exists at this path.
    #[error("{path} exists and is not a socket: remove it, or choose another path with {option}")]
    NoSocket {
        /// The file.
        path: PathBuf,
        /// The option that sets the path of the socket.
        option: &'static str,
    },
    /// The operating system returned an error.
    #[error("cannot open the socket {path}: {source}")]
    Io {
        /// The socket.
        path: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
}

/// A listening socket. Its file is removed when this value is dropped.
#[derive(Debug)]
pub struct UnixServer {
    listener: UnixListener,
    path: PathBuf,
    owns_file: bool,
}

impl UnixServer {
    /// Opens the socket of the control API.
    pub async fn open(path: &Path) -> Result<Self, UnixServerError> {
        Self::open_for(SocketPolicy::CONTROL, path).await
    }

    /// Opens a socket with the permissions of its purpose, and replaces a stale one.
    ///
    /// The socket is created under a temporary name and then renamed, so it never exists with wider permissions at its path.
    pub async fn open_for(purpose: SocketPolicy, path: &Path) -> Result<Self, UnixServerError> {
        let fresh = fresh_name(path);
        if fresh.as_os_str().len() > PATH_MAX {
            return Err(UnixServerError::TooLong {
                path: path.to_owned(),
                option: purpose.option,
            });
        }
        fail_if_in_use(path, purpose.option).await?;
        let in_place = || -> io::Result<UnixListener> {
            if let Some(directory) = path.parent() {
                std::fs::create_dir_all(directory)?;
            }
            remove_if_exists(&fresh)?;
            let listener = UnixListener::bind(&fresh)?;
            restrict(&fresh, purpose)?;
            std::fs::rename(&fresh, path)?;
            Ok(listener)
        };
        match in_place() {
            Ok(listener) => Ok(Self {
                listener,
                path: path.to_owned(),
                owns_file: true,
            }),
            Err(source) => {
                // The first error is reported, not that of the cleanup.
                let _ = remove_if_exists(&fresh);
                let path = path.to_owned();
                Err(UnixServerError::Io { path, source })
            }
        }
    }

    /// Returns another server on the same socket, which leaves the file in place when it is dropped.
    #[doc(hidden)]
    pub fn share(&self) -> io::Result<Self> {
        let descriptor = self.listener.as_fd().try_clone_to_owned()?;
        Ok(Self {
            listener: UnixListener::from_std(descriptor.into())?,
            path: self.path.clone(),
            owns_file: false,
        })
    }

    /// Returns the path of the socket.
    pub fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for UnixServer {
    fn drop(&mut self) {
        if self.owns_file {
            // The next start replaces a file that could not be removed.
            let _ = remove_if_exists(&self.path);
        }
    }
}

fn fresh_name(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push("~");
    name.into()
}

async fn fail_if_in_use(at: &Path, option: &'static str) -> Result<(), UnixServerError> {
    let path = at.to_owned();
    match UnixStream::connect(at).await {
        Ok(_someone_answers) => Err(UnixServerError::InUse { path, option }),
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
            use std::os::unix::fs::FileTypeExt;
            match std::fs::symlink_metadata(at) {
                Ok(there) if !there.file_type().is_socket() => {
                    Err(UnixServerError::NoSocket { path, option })
                }
                Ok(_) | Err(_) => Ok(()),
            }
        }
        // Other errors are reported when the socket is created.
        Err(_unanswered) => Ok(()),
    }
}

fn remove_if_exists(path: &Path) -> io::Result<()> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        Ok(()) | Err(_) => Ok(()),
    }
}

fn restrict(path: &Path, purpose: SocketPolicy) -> io::Result<()> {
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(purpose.mode))?;
    if let Some(name) = purpose.group
        && let Ok(groups) = std::fs::read_to_string("/etc/group")
        && let Some(group) = group_id(&groups, name)
        && let Err(error) = chown(path, None, Some(group))
    {
        tracing::debug!(%error, group = name, "cannot set the group of the socket; it keeps the daemon's group");
    }
    Ok(())
}

/// Finds the id of a group in the text of group(5): name, password, id, members.
///
/// getgrnam(3) is not used: in a static binary it loads the NSS modules of the host, and one for another libc aborts the process.
fn group_id(groups: &str, name: &str) -> Option<u32> {
    let named = |line: &str| {
        let mut fields = line.split(':');
        (fields.next() == Some(name)).then(|| fields.nth(1)?.parse().ok())
    };
    groups.lines().find_map(named)?
}

impl From<UnixServerError> for DaemonError {
    fn from(error: UnixServerError) -> Self {
        let in_use = matches!(error, UnixServerError::InUse { .. });
        resource_error(in_use, anyhow::Error::from(error))
    }
}

/// Serves the control API until `stop`. Open requests then have a short time to finish, and the socket is removed.
pub async fn serve(listening: UnixServer, routes: Router, stop: CancellationToken) {
    serve_without_fallbacks(listening, extract::with_fallbacks(routes), stop).await;
}

/// Serves routes without the fallbacks of the control API.
#[doc(hidden)]
pub async fn serve_without_fallbacks(
    listening: UnixServer,
    routes: Router,
    stop: CancellationToken,
) {
    let routes = with_layers(routes);
    let socket = listening.path.display().to_string();
    // axum does not close open connections at the end; this token does.
    let cut = CancellationToken::new();
    let _cut_at_the_end = cut.clone().drop_guard();
    let bounded = BoundedListener {
        slots: Arc::new(Semaphore::new(CONNECTIONS_MAX)),
        listening,
        stop: stop.clone(),
        cut,
    };
    let stopped = stop.clone();
    // `axum` copies all routes for each connection if it is given the router itself.
    let served = axum::serve(bounded, routes.into_make_service())
        .with_graceful_shutdown(async move { stopped.cancelled().await })
        .into_future();
    let drained = async {
        stop.cancelled().await;
        sleep(DRAIN).await;
    };
    tokio::select! {
        ended = served => {
            if let Err(error) = ended {
                tracing::warn!(%error, socket, "the socket server has failed");
            }
        }
        () = drained => tracing::debug!(socket, "closed connections with open requests"),
    }
}

/// Adds the layers that the Unix socket and the TCP port have in common.
pub(super) fn with_layers(routes: Router) -> Router {
    routes
        .layer(middleware::from_fn(event_source::replace_errors))
        .layer(middleware::from_fn(body::read_first))
}

/// A listener with a limited number of connections.
struct BoundedListener {
    slots: Arc<Semaphore>,
    listening: UnixServer,
    stop: CancellationToken,
    cut: CancellationToken,
}

impl Listener for BoundedListener {
    type Io = LingeringStream<WriteTimeoutStream>;
    type Addr = ();

    async fn accept(&mut self) -> (Self::Io, ()) {
        let slot = Arc::clone(&self.slots)
            .acquire_owned()
            .await
            .expect("the semaphore is never closed");
        // axum's `accept` retries after errors such as too many open files.
        let (stream, _unnamed) = Listener::accept(&mut self.listening.listener).await;
        let stream = WriteTimeoutStream::new(stream, self.cut.clone(), slot);
        (LingeringStream::new(stream, self.stop.clone()), ())
    }

    fn local_addr(&self) -> io::Result<()> {
        Ok(())
    }
}

/// A connection that is closed at the end of the server, or if the client reads no data for [`UNREAD_MAX`].
pub(super) struct WriteTimeoutStream<S = UnixStream> {
    stream: S,
    waiting: Option<Pin<Box<Sleep>>>,
    cut: Pin<Box<WaitForCancellationFutureOwned>>,
    _slot: OwnedSemaphorePermit,
}

impl<S> WriteTimeoutStream<S> {
    pub(super) fn new(stream: S, cut: CancellationToken, slot: OwnedSemaphorePermit) -> Self {
        Self {
            stream,
            waiting: None,
            cut: Box::pin(cut.cancelled_owned()),
            _slot: slot,
        }
    }

    fn limit<T>(
        &mut self,
        context: &mut Context<'_>,
        wrote: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if wrote.is_ready() {
            self.waiting = None;
            return wrote;
        }
        let waiting = self
            .waiting
            .get_or_insert_with(|| Box::pin(sleep(UNREAD_MAX)));
        ready!(waiting.as_mut().poll(context));
        Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for WriteTimeoutStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        // hyper always has a pending read, to detect that a client has disconnected.
        if self.cut.as_mut().poll(context).is_ready() {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for WriteTimeoutStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let wrote = Pin::new(&mut self.stream).poll_write(context, bytes);
        self.limit(context, wrote)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.stream).poll_flush(context);
        self.limit(context, flushed)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn control_socket_is_for_its_owner_and_group_only() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("run/weft.sock");

        let listening = UnixServer::open(&path).await.unwrap();

        let mode = std::fs::metadata(listening.path())
            .unwrap()
            .permissions()
            .mode();
        assert_eq!(mode & 0o777, 0o660);
        drop(listening);
        assert!(!path.exists());
    }

    #[test]
    fn group_is_found_by_its_exact_name() {
        let groups = "root:x:0:\nwefts:x:7:\nweft:x:998:anna,ben\nbroken:x\n";

        assert_eq!(group_id(groups, "weft"), Some(998));
        assert_eq!(group_id(groups, "wef"), None);
        assert_eq!(group_id(groups, "broken"), None);
    }

    #[tokio::test]
    async fn docker_socket_is_for_its_owner_only_and_error_names_its_option() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("weft.sock");

        let listening = UnixServer::open_for(SocketPolicy::DOCKER, &path)
            .await
            .unwrap();
        let second = UnixServer::open_for(SocketPolicy::DOCKER, &path).await;

        let mode = std::fs::metadata(listening.path())
            .unwrap()
            .permissions()
            .mode();
        assert_eq!(mode & 0o777, 0o600);
        let refused = second.unwrap_err().to_string();
        assert!(refused.contains("--docker-plugin"), "{refused}");
    }

    #[tokio::test]
    async fn stale_socket_is_replaced_but_not_a_served_one() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("weft.sock");
        let served = UnixServer::open(&path).await.unwrap();

        let second = UnixServer::open(&path).await;

        assert!(matches!(second, Err(UnixServerError::InUse { .. })));
        drop(served);
        drop(std::os::unix::net::UnixListener::bind(&path).unwrap());
        assert!(path.exists());
        assert!(UnixServer::open(&path).await.is_ok());
    }

    #[tokio::test]
    async fn other_kind_of_file_is_not_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("notes.txt");
        std::fs::write(&path, "mine").unwrap();

        let refused = UnixServer::open(&path).await;

        assert!(matches!(refused, Err(UnixServerError::NoSocket { .. })));
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "mine");
    }

    #[tokio::test]
    async fn too_long_socket_path_is_rejected_with_the_limit() {
        let path = PathBuf::from(format!("/tmp/{}/weft.sock", "x".repeat(120)));

        let refused = UnixServer::open(&path).await.unwrap_err().to_string();

        assert!(refused.contains("107 bytes"), "{refused}");
    }

    #[tokio::test(start_paused = true)]
    async fn connection_is_closed_if_the_client_stops_reading() {
        use tokio::io::AsyncWriteExt;
        let (stream, _unread) = UnixStream::pair().unwrap();
        let slot = Arc::new(Semaphore::new(1)).acquire_owned().await.unwrap();
        let mut impatient = WriteTimeoutStream::new(stream, CancellationToken::new(), slot);

        let cut = impatient.write_all(&vec![0; 16 * 1024 * 1024]).await;

        assert_eq!(cut.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }
}
