//! Streams: the frame reader must decode arbitrary bytes in pieces of any length correctly, and the service of each frame
//! decodes its body.
//!
//! Input: the negotiated protocol version, the length of the pieces, whether the peer is unauthenticated, then the bytes.
#![no_main]

use std::{
    io,
    pin::Pin,
    task::{Context, Poll},
};

use fuzz::at_once;
use libfuzzer_sys::fuzz_target;
use tokio::io::{AsyncRead, ReadBuf};
use weft::{
    controller::{MessageDirection, decode_any},
    core::wire::versions::{NEWEST, OLDEST},
    runtime::{
        join::{JoinRequest, VERSION},
        streams::{
            ANONYMOUS_BODY_MAX, BODY_MAX, Service,
            frame::{Frame, FrameError, FrameReader},
        },
    },
};

fuzz_target!(init: fuzz::daemon_seeds::write_if_asked(), |input: (u8, u8, bool, &[u8])| {
    let (version, piece, is_anonymous, bytes) = input;
    let version = OLDEST + version % (NEWEST - OLDEST + 1);
    let limit = if is_anonymous { ANONYMOUS_BODY_MAX } else { BODY_MAX };
    let mut pieces = ChunkedReader { rest: bytes, piece: usize::from(piece).max(1) };
    let mut reader = FrameReader::new(version);
    let mut spelled = ReferenceDecoder { version, limit, rest: bytes };
    loop {
        let read = at_once(reader.read(&mut pieces, limit));
        match (read, spelled.next()) {
            (Ok(frame), Ok((code, body))) => {
                assert_eq!((frame.code, &frame.body[..]), (code, body));
                serve(&frame);
            }
            (Err(error), Err(expected)) => {
                assert_eq!(error.to_string(), expected.to_string());
                break;
            }
            (read, expected) => panic!("{read:?} was read, expected {expected:?}"),
        }
    }
});

/// Decodes a frame as request of the service in its code, and as response of every service.
fn serve(frame: &Frame) {
    for service in Service::ALL {
        let is_asked = service as u8 == frame.code;
        if is_asked {
            keeps(service, MessageDirection::Request, &frame.body);
        }
        // A response does not contain the service of its request.
        keeps(service, MessageDirection::Answer, &frame.body);
        if is_asked && service == Service::Join {
            newcomer(&frame.body);
        }
    }
}

/// Checks that a decoded value can be encoded and decoded again.
fn keeps(service: Service, direction: MessageDirection, bytes: &[u8]) {
    for written in decode_any(service, direction, bytes) {
        let again = decode_any(service, direction, &written);
        assert!(again.contains(&written), "{service}: {bytes:?}");
    }
}

/// A join request has a supported version or is rejected. Its address depends only on the connection and the listen
/// address.
fn newcomer(bytes: &[u8]) {
    let from = ([192, 0, 2, 1], 1).into();
    match JoinRequest::decode(bytes) {
        Ok(request) => {
            assert!(request.version == VERSION || request.replaces());
            assert!(!request.address(from).ip().is_unspecified());
            assert_eq!(request.address(from).port(), request.listen.port());
        }
        Err(refusal) => assert!(refusal.is_final(), "{refusal}"),
    }
}

/// A simple reference decoder for frames.
struct ReferenceDecoder<'a> {
    version: u8,
    limit: usize,
    rest: &'a [u8],
}

impl<'a> ReferenceDecoder<'a> {
    fn next(&mut self) -> Result<(u8, &'a [u8]), FrameError> {
        match self.rest.first() {
            None => return Err(FrameError::Closed),
            Some(version) if *version != self.version => {
                return Err(FrameError::Version(*version));
            }
            Some(_) => {}
        }
        let (header, body) = self.rest.split_first_chunk().ok_or(FrameError::Truncated)?;
        let [_version, code, a, b, c, d] = *header;
        let len = u32::from_be_bytes([a, b, c, d]) as usize;
        if len > self.limit {
            return Err(FrameError::TooLarge(len));
        }
        let (body, rest) = body.split_at_checked(len).ok_or(FrameError::Truncated)?;
        self.rest = rest;
        Ok((code, body))
    }
}

/// Delivers bytes in pieces of a fixed length.
struct ChunkedReader<'a> {
    rest: &'a [u8],
    piece: usize,
}

impl AsyncRead for ChunkedReader<'_> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let len = self.piece.min(self.rest.len()).min(into.remaining());
        let (piece, rest) = self.rest.split_at(len);
        into.put_slice(piece);
        self.rest = rest;
        Poll::Ready(Ok(()))
    }
}
