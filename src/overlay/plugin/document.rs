//! A client for HTTP APIs that are not plugins, such as the engine's API: JSON documents, and streams with one document
//! per line.

use std::io::{self, BufReader, Read};

use bytes::{Buf, Bytes, BytesMut};
use http_body_util::Full;
use hyper::{Method, Request, StatusCode, header};
use serde::{Serialize, de::DeserializeOwned};
use tokio::{net::UnixStream, sync::mpsc, task::spawn_blocking, time::timeout};

use super::{
    client::{CallError, Client, DOCUMENT_MAX, PluginAddress, error_text},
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

    /// Requests a list of any length. It is decoded while it arrives, so fields that `T` lacks take no memory. Only for Unix sockets.
    pub async fn list<T: DeserializeOwned + Send + 'static>(
        &self,
        path: &str,
    ) -> Result<Vec<T>, CallError> {
        let mut response = self.open(path).await?;
        let (sender, parts) = mpsc::channel(1);
        let body = BodyReader {
            parts,
            unread: Bytes::new(),
        };
        let decoded = spawn_blocking(|| serde_json::from_reader(BufReader::new(body)));
        let received = async move {
            while let Some(part) = response.next().await {
                // The decoder has found an error.
                if sender.send(part?).await.is_err() {
                    break;
                }
            }
            hyper::Result::Ok(())
        };
        timeout(self.deadline(), received)
            .await
            .map_err(|_elapsed| self.timeout_error(path))?
            .map_err(|error| self.broken(path, &error))?;
        let decoded = decoded.await.map_err(|error| self.broken(path, &error))?;
        decoded.map_err(|source| self.malformed(path, source))
    }

    /// Opens a stream with one document per line, until the server ends it. Only for Unix sockets.
    pub async fn lines(&self, path: &str) -> Result<Lines, CallError> {
        Ok(Lines {
            client: self.clone(),
            path: path.to_owned(),
            response: self.open(path).await?,
            unread: BytesMut::new(),
            searched: 0,
            is_skipping: false,
        })
    }

    async fn open(&self, path: &str) -> Result<ResponseStream, CallError> {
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
            Ok(response)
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

/// The body of a response, for a thread that may block.
struct BodyReader {
    parts: mpsc::Receiver<Bytes>,
    unread: Bytes,
}

impl Read for BodyReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.unread.is_empty() {
            match self.parts.blocking_recv() {
                Some(part) => self.unread = part,
                None => return Ok(0),
            }
        }
        (&mut self.unread).reader().read(buffer)
    }
}

/// A stream of documents.
pub struct Lines {
    client: Client,
    path: String,
    response: ResponseStream,
    unread: BytesMut,
    /// The number of unread bytes that are known to have no line feed.
    searched: usize,
    /// Whether the unread bytes begin within a line that was too long.
    is_skipping: bool,
}

impl Lines {
    /// Waits for the next line. Returns `None` when the server has ended the stream. Safe to cancel.
    ///
    /// After [`CallError::TooLarge`], the stream continues with the next line.
    pub async fn next(&mut self) -> Result<Option<Bytes>, CallError> {
        loop {
            let mut new = self.unread[self.searched..].iter();
            if let Some(end) = new.position(|byte| *byte == b'\n') {
                let end = std::mem::take(&mut self.searched) + end;
                let line = self.unread.split_to(end + 1);
                if self.unread.is_empty() {
                    // Frees the buffer of a long line.
                    self.unread = BytesMut::new();
                }
                if std::mem::take(&mut self.is_skipping) {
                    continue;
                }
                return Ok(Some(line.freeze().slice(..end)));
            }
            if self.is_skipping {
                self.unread.clear();
            }
            self.searched = self.unread.len();
            if self.searched > DOCUMENT_MAX {
                (self.unread, self.searched, self.is_skipping) = (BytesMut::new(), 0, true);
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

    use serde::de::IgnoredAny;
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::UnixListener,
        task::JoinSet,
    };

    use super::*;

    #[tokio::test]
    async fn lines_are_returned_one_by_one_regardless_of_chunks() {
        let (client, _server) = serve(&["one", "\ntwo\n"]);

        let mut lines = client.lines("/events").await.unwrap();

        assert_eq!(lines.next().await.unwrap().as_deref(), Some(&b"one"[..]));
        assert_eq!(lines.next().await.unwrap().as_deref(), Some(&b"two"[..]));
        assert_eq!(lines.next().await.unwrap(), None);
    }

    #[tokio::test]
    async fn stream_continues_after_a_line_that_is_too_long() {
        let (client, _server) = serve(&[&"x".repeat(DOCUMENT_MAX + 1), "rest\nnext\n"]);

        let mut lines = client.lines("/events").await.unwrap();

        assert!(matches!(
            lines.next().await,
            Err(CallError::TooLarge { .. })
        ));
        assert_eq!(lines.next().await.unwrap().as_deref(), Some(&b"next"[..]));
    }

    #[tokio::test]
    async fn list_may_be_longer_than_a_document() {
        let (client, _server) = serve(&["[\"", &"x".repeat(DOCUMENT_MAX), "\", 1]"]);

        let list = client.list::<IgnoredAny>("/containers/json").await;

        assert_eq!(list.unwrap().len(), 2);
    }

    /// Answers one request with these chunks.
    fn serve(chunks: &[&str]) -> (Client, JoinSet<()>) {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("engine.sock");
        let listener = UnixListener::bind(&path).unwrap();
        let head = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n".to_owned();
        let chunks = chunks.iter().chain(&[""]);
        let chunks = chunks.map(|chunk| format!("{:x}\r\n{chunk}\r\n", chunk.len()));
        let parts: Vec<String> = [head].into_iter().chain(chunks).collect();
        let mut server = JoinSet::new();
        server.spawn(async move {
            let _directory = directory;
            let (mut stream, _) = listener.accept().await.unwrap();
            let _ = stream.read(&mut [0; 1024]).await.unwrap();
            for part in parts {
                stream.write_all(part.as_bytes()).await.unwrap();
            }
        });
        let client = Client::new(PluginAddress::Unix(path), Duration::from_secs(120));
        (client, server)
    }
}
