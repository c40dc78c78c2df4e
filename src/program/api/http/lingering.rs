//! Closes a connection in stages (RFC 9112 §9.6).
//!
//! The server refuses an oversized request before it has read all of it. Many clients read the response only after they have sent
//! the whole request, so they would report a broken pipe if the server closed the connection at once.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    time::{Timeout, timeout},
};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

/// Maximum time for which a client may continue to send after the last response; then its connection is closed.
const LINGER_MAX: Duration = Duration::from_secs(30);
/// Number of bytes that one read discards.
const DISCARDED_MAX: usize = 16 * 1024;

/// A connection whose shutdown discards the input until the client closes its side, the server stops, or [`LINGER_MAX`] has passed.
pub(super) struct LingeringStream<S> {
    stream: S,
    stop: CancellationToken,
    /// `None` until the sending side is closed.
    deadline: Option<Pin<Box<Timeout<WaitForCancellationFutureOwned>>>>,
}

impl<S> LingeringStream<S> {
    pub(super) fn new(stream: S, stop: CancellationToken) -> Self {
        Self {
            stream,
            stop,
            deadline: None,
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for LingeringStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for LingeringStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.deadline.is_none() {
            ready!(Pin::new(&mut this.stream).poll_shutdown(context))?;
        }
        let deadline = this.deadline.get_or_insert_with(|| {
            Box::pin(timeout(LINGER_MAX, this.stop.clone().cancelled_owned()))
        });
        let mut bytes = [0; DISCARDED_MAX];
        while deadline.as_mut().poll(context).is_pending() {
            let mut discarded = ReadBuf::new(&mut bytes);
            let read = ready!(Pin::new(&mut this.stream).poll_read(context, &mut discarded));
            // The response is sent, so an error only means that no input follows.
            if read.is_err() || discarded.filled().is_empty() {
                break;
            }
        }
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt, duplex},
        time::{Instant, sleep},
    };

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn client_that_never_stops_sending_is_disconnected() {
        let (mut client, server) = duplex(64);
        let mut server = LingeringStream::new(server, CancellationToken::new());
        let started = Instant::now();
        let endless = async {
            while client.write_all(&[0; 1024]).await.is_ok() {
                sleep(Duration::from_secs(1)).await;
            }
        };

        let (closed, ()) = tokio::join!(async move { server.shutdown().await }, endless);

        closed.unwrap();
        assert!(started.elapsed() >= LINGER_MAX);
    }

    #[tokio::test]
    async fn client_sees_the_end_at_once_and_does_not_delay_a_stop() {
        let (mut client, server) = duplex(64);
        let stop = CancellationToken::new();
        let mut server = LingeringStream::new(server, stop.clone());

        assert!(server.shutdown().now_or_never().is_none());
        assert_eq!(client.read(&mut [0]).await.unwrap(), 0);
        stop.cancel();

        assert!(server.shutdown().now_or_never().is_some());
    }
}
