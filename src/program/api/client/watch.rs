//! Client side of a watch: reads server-sent events.

use std::{
    marker::PhantomData,
    path::{Path, PathBuf},
};

use serde::de::DeserializeOwned;
use weft_plugin::ResponseStream;

use super::{ClientError, connection_error};
use crate::http::{
    sse::{SseError, SseReader},
    types::WatchEvent,
};

/// A running watch, of entries by default. It ends when the daemon stops, or when the caller stops reading for too long.
#[derive(Debug)]
pub struct WatchStream<E = WatchEvent> {
    socket: PathBuf,
    response: ResponseStream,
    reader: SseReader,
    events: PhantomData<fn() -> E>,
}

impl<E: DeserializeOwned> WatchStream<E> {
    pub(super) fn new(socket: &Path, response: ResponseStream) -> Self {
        Self {
            socket: socket.to_owned(),
            response,
            reader: SseReader::default(),
            events: PhantomData,
        }
    }

    /// Waits for the next event; returns `None` at the end of the stream. Cancelling this call loses no event.
    pub async fn next(&mut self) -> Option<Result<E, ClientError>> {
        loop {
            if let Some(event) = self.reader.poll_event() {
                let parsed = serde_json::from_str(&event.data);
                return Some(parsed.map_err(|error| self.unexpected_response(&error.to_string())));
            }
            let read = match self.response.next().await? {
                Ok(bytes) => self.handle_bytes(&bytes),
                Err(error) => Err(connection_error(&self.socket, error)),
            };
            if let Err(error) = read {
                return Some(Err(error));
            }
        }
    }

    fn handle_bytes(&mut self, bytes: &[u8]) -> Result<(), ClientError> {
        self.reader
            .handle_bytes(bytes)
            .map_err(|error: SseError| self.unexpected_response(&error.to_string()))
    }

    fn unexpected_response(&self, what: &str) -> ClientError {
        ClientError::Foreign {
            socket: self.socket.clone(),
            what: what.to_owned(),
        }
    }
}
