//! The socket of a driver plugin that is part of this process.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use axum::{
    Json, Router,
    extract::DefaultBodyLimit,
    http::{StatusCode, Uri},
};
use bytes::Bytes;
use serde_json::{Value, json};
use tokio::{net::UnixListener, task::JoinSet};

/// The response to a call.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum PluginReply {
    Done(Value),
    Refused(String),
    NotImplemented,
}

/// Serves calls until it is dropped. Then the socket is removed.
pub(crate) struct PluginSocket {
    path: PathBuf,
    _server: JoinSet<()>,
}

impl PluginSocket {
    /// Creates or replaces a socket. `handle` gets the method, such as `NetworkDriver.Join`, and the request.
    pub(crate) fn bind<F: Future<Output = PluginReply> + Send>(
        path: &Path,
        handle: impl Fn(String, Value) -> F + Clone + Send + Sync + 'static,
    ) -> io::Result<Self> {
        path.parent().map_or(Ok(()), fs::create_dir_all)?;
        let _missing = fs::remove_file(path);
        let listener = UnixListener::bind(path)?;
        let answer = move |uri: Uri, body: Bytes| async move {
            let request = serde_json::from_slice(&body).unwrap_or_default();
            match handle(uri.path().trim_start_matches('/').to_owned(), request).await {
                PluginReply::Done(response) => (StatusCode::OK, Json(response)),
                PluginReply::Refused(reason) => (StatusCode::OK, Json(json!({ "Err": reason }))),
                PluginReply::NotImplemented => (StatusCode::NOT_FOUND, Json(json!({}))),
            }
        };
        let routes = Router::new()
            .fallback(answer)
            .layer(DefaultBodyLimit::disable());
        let mut server = JoinSet::new();
        server.spawn(async move {
            // It never returns an error: it retries when it cannot accept a connection.
            let _ = axum::serve(listener, routes).await;
        });
        Ok(Self {
            path: path.to_owned(),
            _server: server,
        })
    }
}

impl Drop for PluginSocket {
    fn drop(&mut self) {
        // Its directory may be gone, with the node.
        let _ = fs::remove_file(&self.path);
    }
}
