//! The response to one HTTP/1.1 request over an open connection, for the clients of plugins, container engines and the control API.

use std::{fmt, pin::Pin};

use bytes::{Bytes, BytesMut};
use http_body_util::{BodyExt, Full};
use hyper::{Request, StatusCode, body::Incoming, client::conn::http1};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};

/// A response whose body is being received.
pub struct ResponseStream {
    status: StatusCode,
    body: Incoming,
    /// Transports the body. `None` after the connection has ended, which may be before the end of the body is read.
    connection: Option<Connection>,
}

type Connection = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Error while the body of a response is read.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The body exceeds the caller's limit.
    #[error("the response is longer than {0} bytes")]
    TooLarge(usize),
    /// The connection broke.
    #[error(transparent)]
    Broken(#[from] hyper::Error),
}

impl ResponseStream {
    /// Sends a request, and waits for the status of the response.
    pub async fn request(
        stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
        request: Request<Full<Bytes>>,
    ) -> hyper::Result<Self> {
        let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
        let mut connection: Connection = Box::pin(async {
            // An error of the connection also appears in the response.
            let _ = connection.await;
        });
        let mut response = std::pin::pin!(sender.send_request(request));
        let (response, connection) = tokio::select! {
            biased;
            response = &mut response => (response?, Some(connection)),
            () = &mut connection => (response.await?, None),
        };
        Ok(Self {
            status: response.status(),
            body: response.into_body(),
            connection,
        })
    }

    /// Returns the status.
    pub fn status(&self) -> StatusCode {
        self.status
    }

    /// Waits for the next part of the body; returns `None` at its end. Cancelling this call loses no data.
    pub async fn next(&mut self) -> Option<hyper::Result<Bytes>> {
        loop {
            let frame = match &mut self.connection {
                Some(connection) => tokio::select! {
                    biased;
                    frame = self.body.frame() => frame,
                    () = connection => {
                        self.connection = None;
                        continue;
                    }
                },
                None => self.body.frame().await,
            };
            match frame?.map(|frame| frame.into_data()) {
                Ok(Ok(bytes)) => return Some(Ok(bytes)),
                Ok(Err(_trailers)) => {}
                Err(error) => return Some(Err(error)),
            }
        }
    }

    /// Reads the complete body, up to a length of `limit` bytes.
    pub async fn read(mut self, limit: usize) -> Result<Bytes, ReadError> {
        let mut body = BytesMut::new();
        while let Some(part) = self.next().await {
            let part = part?;
            if body.len() + part.len() > limit {
                return Err(ReadError::TooLarge(limit));
            }
            body.extend_from_slice(&part);
        }
        Ok(body.freeze())
    }
}

impl fmt::Debug for ResponseStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut shown = f.debug_struct("ResponseStream");
        shown.field("status", &self.status).finish_non_exhaustive()
    }
}
