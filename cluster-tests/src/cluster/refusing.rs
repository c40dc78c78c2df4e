//! A plugin that rejects all requests. For its engine this is equivalent to a missing plugin, but without the wait for a
//! timeout.

use std::{fs, path::PathBuf};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::UnixListener,
    task::JoinSet,
};

/// The response to each request.
const REFUSED: &str = "HTTP/1.1 500 Internal Server Error\r\nContent-Length: 14\r\nConnection: close\r\n\r\n{\"Err\":\"away\"}";

/// The plugin. It responds until this is dropped.
#[derive(Debug)]
pub struct RejectingPlugin {
    _tasks: JoinSet<()>,
    socket: PathBuf,
}

impl RejectingPlugin {
    /// Starts to reject requests on this socket.
    pub(super) fn at(socket: PathBuf) -> anyhow::Result<Self> {
        let listener = UnixListener::bind(&socket)?;
        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            while let Ok((mut connection, _)) = listener.accept().await {
                // One request per connection: the engine opens a new one for the next.
                let _ = connection.read(&mut [0; 4096]).await;
                let _ = connection.write_all(REFUSED.as_bytes()).await;
            }
        });
        let _tasks = tasks;
        Ok(Self { _tasks, socket })
    }
}

impl Drop for RejectingPlugin {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.socket);
    }
}
