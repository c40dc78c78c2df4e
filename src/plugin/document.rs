//! A client for HTTP APIs that are not plugins, such as the engine's API: JSON documents, and streams with one document
//! per line.

use std::io;

use bytes::{Bytes, BytesMut};
use http_body_util::Full;
use hyper::{Method, Request, StatusCode, header};
use serde::{Serialize, de::DeserializeOwned};
use tokio::{net::UnixStream, time::timeout};

use super::{
    client::{ANSWER_MAX, CallError, Client, PluginAddress, error_text},
    response::ResponseStream,
};

impl Client {
    /// Requests a document.
    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, CallError> {
        self.document(Method::GET, path, Bytes::new()).await
    }

    /// Sends a document and returns the response.
    pub async fn post<T: DeserializeOwned>(
        &self,
        path: &str,
        document: &impl Serialize,
    ) -> Result<T, CallError> {
        let body = serde_json::to_vec(document).map_err(|source| self.malformed(path, source))?;
        self.document(Method::POST, path, body.into()).await
    }

    /// Deletes the resource at a path.
    pub async fn delete(&self, path: &str) -> Result<(), CallError> {
        self.document(Method::DELETE, path, Bytes::new()).await
    }

    /// Opens a stream with one document per line, until the server ends it. Only for Unix sockets.
    pub async fn lines(&self, path: &str) -> Result<Lines, CallError> {
        let request = self.request(Method::GET, path, Bytes::new())?;
        let opened = async {
            let stream = match self.address() {
                PluginAddress::Unix(socket) => UnixStream::connect(socket).await,
                PluginAddress::Tcp(_) | PluginAddress::Tls(..) => {
                    Err(io::ErrorKind::Unsupported.into())
                }
            };
            let stream = stream.map_err(|source| CallError::Unreachable {
                address: self.address().clone(),
                source,
            })?;
            let response = ResponseStream::request(stream, request).await;
            let response = response.map_err(|error| self.broken(path, &error))?;
            if response.status() != StatusCode::OK {
                return Err(CallError::Failed {
                    method: path.to_owned(),
                    message: format!("status {}", response.status()),
                });
            }
            Ok(Lines {
                client: self.clone(),
                path: path.to_owned(),
                response,
                unread: BytesMut::new(),
            })
        };
        timeout(self.deadline(), opened)
            .await
            .map_err(|_elapsed| self.timeout_error(path))?
    }

    async fn document<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Bytes,
    ) -> Result<T, CallError> {
        let request = self.request(method, path, body)?;
        let (status, body) = self.exchange(request, path, self.deadline()).await?;
        if !status.is_success() {
            return Err(CallError::Failed {
                method: path.to_owned(),
                message: error_text(&body).unwrap_or_else(|| format!("status {status}")),
            });
        }
        let is_blank = body.iter().all(u8::is_ascii_whitespace);
        let text: &[u8] = if is_blank { b"null" } else { &body };
        serde_json::from_slice(text).map_err(|source| self.malformed(path, source))
    }

    /// Creates a request. The path may contain ids from the server, so it can be invalid.
    fn request(
        &self,
        method: Method,
        path: &str,
        body: Bytes,
    ) -> Result<Request<Full<Bytes>>, CallError> {
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header(header::HOST, "docker")
            .header(header::CONTENT_TYPE, "application/json")
            .body(Full::new(body));
        request.map_err(|error| CallError::Broken {
            address: self.address().clone(),
            method: path.to_owned(),
            reason: error.to_string(),
        })
    }
}

/// A stream of documents.
pub struct Lines {
    client: Client,
    path: String,
    response: ResponseStream,
    unread: BytesMut,
}

impl Lines {
    /// Waits for the next line. Returns `None` when the server has ended the stream. Safe to cancel.
    pub async fn next(&mut self) -> Result<Option<Bytes>, CallError> {
        loop {
            if let Some(end) = self.unread.iter().position(|byte| *byte == b'\n') {
                let line = self.unread.split_to(end + 1);
                return Ok(Some(line.freeze().slice(..end)));
            }
            if self.unread.len() > ANSWER_MAX {
                return Err(CallError::TooLarge {
                    address: self.client.address().clone(),
                    method: self.path.clone(),
                });
            }
            match self.response.next().await {
                None => return Ok(None),
                Some(Err(error)) => return Err(self.client.broken(&self.path, &error)),
                Some(Ok(bytes)) => self.unread.extend_from_slice(&bytes),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::UnixListener,
        task::JoinSet,
    };

    use super::*;

    #[tokio::test]
    async fn lines_are_returned_one_by_one_regardless_of_chunks() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("engine.sock");
        let listener = UnixListener::bind(&path).unwrap();
        let mut server = JoinSet::new();
        server.spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut request = [0; 1024];
            let _ = stream.read(&mut request).await.unwrap();
            let head = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n";
            stream.write_all(head.as_bytes()).await.unwrap();
            for part in ["3\r\none\r\n", "5\r\n\ntwo\n\r\n", "0\r\n\r\n"] {
                stream.write_all(part.as_bytes()).await.unwrap();
            }
        });
        let client = Client::new(PluginAddress::Unix(path), Duration::from_secs(10));

        let mut lines = client.lines("/events").await.unwrap();

        assert_eq!(lines.next().await.unwrap().as_deref(), Some(&b"one"[..]));
        assert_eq!(lines.next().await.unwrap().as_deref(), Some(&b"two"[..]));
        assert_eq!(lines.next().await.unwrap(), None);
    }
}
