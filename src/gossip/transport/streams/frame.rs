//! Frames: `version u8 | code u8 | length u32 | body`. The code is a service in a request and a status in a response.
//! The version is negotiated in the TLS handshake, see `tls`.

use std::io;

use bytes::{Buf, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use super::AllocatorGuard;
use crate::core::wire::codec;

/// Maximum size of a body between members.
pub const BODY_MAX: usize = 16 * 1024 * 1024;

/// Maximum size of a request without a client certificate.
pub const ANONYMOUS_BODY_MAX: usize = 64 * 1024;

// The decoder must accept the body of every frame.
const _: () = assert!(BODY_MAX <= codec::DECODE_MAX && BODY_MAX <= u32::MAX as usize);

/// Size of the header.
pub(super) const HEADER: usize = 6;

/// Maximum size of a TLS record (RFC 8446 §5.1). Up to this size, a message is one record and one write.
const RECORD_MAX: usize = 16 * 1024;

/// Buffer space to reserve before a read: small between frames, larger within a body.
const IDLE_CAPACITY: usize = 1024;
const BODY_CAPACITY: usize = 32 * 1024;

/// Status of a response.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub(super) enum FrameStatus {
    /// The body is the response.
    Done = 0,
    /// The request was rejected. The body contains the reason.
    Refused = 1,
    /// The service is not supported.
    UnknownService = 2,
    /// The service requires a client certificate.
    CertificateNeeded = 3,
    /// Retry later.
    Busy = 4,
    /// The request is too long.
    TooLarge = 5,
    /// The version of the request is not supported. The body contains the supported one.
    Version = 6,
    /// The handler timed out.
    SlowHandler = 7,
}

impl FrameStatus {
    const ALL: [Self; 8] = [
        Self::Done,
        Self::Refused,
        Self::UnknownService,
        Self::CertificateNeeded,
        Self::Busy,
        Self::TooLarge,
        Self::Version,
        Self::SlowHandler,
    ];

    pub(super) fn from_code(code: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|status| *status as u8 == code)
    }
}

/// A complete frame.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Frame {
    /// The service or the status.
    pub code: u8,
    /// The content.
    pub body: Bytes,
}

/// Error while reading a frame. The stream must be closed.
#[derive(Debug, thiserror::Error)]
pub enum FrameError {
    /// The peer closed the connection between two frames.
    #[error("the peer closed the connection")]
    Closed,
    /// The peer closed the connection within a frame.
    #[error("the peer closed the connection within a message")]
    Truncated,
    /// The frame has another version or is malformed.
    #[error("unsupported version {0} of the stream protocol")]
    Version(u8),
    /// The length in the header exceeds the limit. No memory was allocated for it.
    #[error("a message of {0} bytes is too long")]
    TooLarge(usize),
    /// The connection failed.
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Reads frames from a stream. Bytes after the end of a frame are kept for the next one.
#[derive(Debug)]
pub struct FrameReader {
    version: u8,
    unread: BytesMut,
}

impl FrameReader {
    /// Creates a reader for the negotiated version.
    pub fn new(version: u8) -> Self {
        Self {
            version,
            unread: BytesMut::new(),
        }
    }

    /// Returns the negotiated version.
    pub(super) fn version(&self) -> u8 {
        self.version
    }

    /// Waits for the first byte of a frame.
    pub(super) async fn begin(
        &mut self,
        stream: &mut (impl AsyncRead + Unpin),
    ) -> Result<(), FrameError> {
        if self.unread.is_empty() && self.fill(stream, IDLE_CAPACITY).await? == 0 {
            return Err(FrameError::Closed);
        }
        Ok(())
    }

    /// Reads a frame with a body of at most `limit` bytes.
    ///
    /// The buffer grows with the received data, to at most twice its size plus a constant, whatever length the header
    /// claims.
    pub async fn read(
        &mut self,
        stream: &mut (impl AsyncRead + Unpin),
        limit: usize,
    ) -> Result<Frame, FrameError> {
        self.begin(stream).await?;
        let (code, len) = loop {
            if let Some(header) = self.header(limit)? {
                break header;
            }
            self.fill_within_frame(stream, IDLE_CAPACITY).await?;
        };
        while self.unread.len() < HEADER + len {
            let missing = HEADER + len - self.unread.len();
            self.fill_within_frame(stream, missing.min(BODY_CAPACITY))
                .await?;
        }
        self.unread.advance(HEADER);
        let body = self.unread.split_to(len).freeze();
        if self.unread.is_empty() {
            // Release the buffer, so that an idle connection uses no memory after a long request.
            self.unread = BytesMut::new();
        }
        Ok(Frame { code, body })
    }

    fn header(&self, limit: usize) -> Result<Option<(u8, usize)>, FrameError> {
        let version = self.unread.first().copied();
        if let Some(version) = version.filter(|version| *version != self.version) {
            return Err(FrameError::Version(version));
        }
        let Some(&[_version, code, a, b, c, d]) = self.unread.first_chunk::<HEADER>() else {
            return Ok(None);
        };
        let len = u32::from_be_bytes([a, b, c, d]) as usize;
        if len > limit {
            return Err(FrameError::TooLarge(len));
        }
        Ok(Some((code, len)))
    }

    async fn fill_within_frame(
        &mut self,
        stream: &mut (impl AsyncRead + Unpin),
        room: usize,
    ) -> Result<(), FrameError> {
        if self.fill(stream, room).await? == 0 {
            return Err(FrameError::Truncated);
        }
        Ok(())
    }

    async fn fill(
        &mut self,
        stream: &mut (impl AsyncRead + Unpin),
        room: usize,
    ) -> Result<usize, FrameError> {
        self.unread.reserve(room);
        match stream.read_buf(&mut self.unread).await {
            // The peer closed the connection without a TLS `close_notify`: its process was killed, or it saves the
            // round trip.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(0),
            read => Ok(read?),
        }
    }
}

/// Writes a frame. If it fits into one TLS record, it is one write.
pub(super) async fn write(
    stream: &mut (impl AsyncWrite + Unpin),
    (version, code): (u8, u8),
    guard: Option<&AllocatorGuard>,
    body: &[u8],
) -> io::Result<()> {
    let mark = guard.map(|guard| guard.founding().mark());
    let mark = mark.as_slice().as_flattened();
    let len = u32::try_from(mark.len() + body.len()).map_err(io::Error::other)?;
    let (with_header, rest) = body.split_at(body.len().min(RECORD_MAX - HEADER - mark.len()));
    let mut first = Vec::with_capacity(HEADER + mark.len() + with_header.len());
    first.extend_from_slice(&[version, code]);
    first.extend_from_slice(&len.to_be_bytes());
    first.extend_from_slice(mark);
    first.extend_from_slice(with_header);
    stream.write_all(&first).await?;
    if !rest.is_empty() {
        stream.write_all(rest).await?;
    }
    stream.flush().await
}

#[cfg(test)]
mod tests {
    use tokio::io::duplex;

    use super::*;
    use crate::core::wire::versions::OLDEST;

    #[tokio::test]
    async fn frame_is_read_from_fragments_of_any_size() {
        for piece in [1, 5, 6, 7, 64 * 1024] {
            let (mut near, mut far) = duplex(piece);
            let body = vec![7; 100_000];
            let sent = body.clone();

            let (written, read) = tokio::join!(
                async move { write(&mut near, (OLDEST, 3), None, &sent).await },
                async move { FrameReader::new(OLDEST).read(&mut far, BODY_MAX).await },
            );

            written.unwrap();
            let frame = read.unwrap();
            assert_eq!((frame.code, frame.body), (3, Bytes::from(body)));
        }
    }

    #[tokio::test]
    async fn frames_received_together_are_read_separately() {
        let mut bytes = Vec::new();
        write(&mut bytes, (OLDEST, 1), None, b"one").await.unwrap();
        write(&mut bytes, (OLDEST, 2), None, b"").await.unwrap();
        let mut stream = &bytes[..];
        let mut reader = FrameReader::new(OLDEST);

        let first = reader.read(&mut stream, 16).await.unwrap();
        let second = reader.read(&mut stream, 16).await.unwrap();
        let end = reader.read(&mut stream, 16).await;

        assert_eq!((first.code, &first.body[..]), (1, &b"one"[..]));
        assert_eq!((second.code, &second.body[..]), (2, &b""[..]));
        assert!(matches!(end, Err(FrameError::Closed)));
    }

    #[tokio::test]
    async fn memory_is_allocated_for_received_bytes_not_for_the_claimed_length() {
        let claimed = u32::try_from(BODY_MAX).unwrap().to_be_bytes();
        let bytes = [&[OLDEST, 1][..], &claimed, &[0; 100]].concat();
        let mut reader = FrameReader::new(OLDEST);

        let read = reader.read(&mut &bytes[..], BODY_MAX).await;

        assert!(matches!(read, Err(FrameError::Truncated)));
        assert!(reader.unread.capacity() <= 2 * BODY_CAPACITY);
    }

    #[tokio::test]
    async fn frame_with_excessive_length_or_other_version_is_rejected_after_its_header() {
        let over = [OLDEST, 1, 0, 0, 0, 17];
        let other = [OLDEST + 1];

        let over = FrameReader::new(OLDEST).read(&mut &over[..], 16).await;
        let other = FrameReader::new(OLDEST).read(&mut &other[..], 16).await;

        assert!(matches!(over, Err(FrameError::TooLarge(17))));
        assert!(matches!(other, Err(FrameError::Version(2))));
    }

    #[tokio::test]
    async fn small_message_is_one_write() {
        struct Writes(usize);
        impl AsyncWrite for Writes {
            fn poll_write(
                mut self: std::pin::Pin<&mut Self>,
                _: &mut std::task::Context<'_>,
                bytes: &[u8],
            ) -> std::task::Poll<io::Result<usize>> {
                self.0 += 1;
                std::task::Poll::Ready(Ok(bytes.len()))
            }
            fn poll_flush(
                self: std::pin::Pin<&mut Self>,
                _: &mut std::task::Context<'_>,
            ) -> std::task::Poll<io::Result<()>> {
                std::task::Poll::Ready(Ok(()))
            }
            fn poll_shutdown(
                self: std::pin::Pin<&mut Self>,
                _: &mut std::task::Context<'_>,
            ) -> std::task::Poll<io::Result<()>> {
                std::task::Poll::Ready(Ok(()))
            }
        }
        let mut writes = Writes(0);

        write(&mut writes, (OLDEST, 1), None, &[0; RECORD_MAX - HEADER])
            .await
            .unwrap();

        assert_eq!(writes.0, 1);
    }
}
