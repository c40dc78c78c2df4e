//! Parser for server-sent events (WHATWG HTML §9.2).

use std::collections::VecDeque;

/// Maximum length of a line, in bytes. A change contains two values of 64 KiB, in base64 or escaped.
pub const LINE_MAX: usize = 4 * 1024 * 1024;

/// One event.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SseEvent {
    /// Its type; empty if it has none.
    pub event: String,
    /// Its data lines, joined with line ends.
    pub data: String,
    /// Its id, if it has one.
    pub id: Option<String>,
}

/// Error in the stream. The server does not send valid events.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SseError {
    /// A line is longer than [`LINE_MAX`].
    #[error("an event's line is longer than {LINE_MAX} bytes")]
    LineTooLong,
    /// A line is not valid UTF-8.
    #[error("an event's line is not UTF-8")]
    NotText,
}

/// Incremental parser for server-sent events.
#[derive(Debug, Default)]
pub struct SseReader {
    line: Vec<u8>,
    after_return: bool,
    event: SseEvent,
    has_data: bool,
    ready: VecDeque<SseEvent>,
}

impl SseReader {
    /// Parses the next bytes.
    pub fn handle_bytes(&mut self, bytes: &[u8]) -> Result<(), SseError> {
        for &byte in bytes {
            let second_half = std::mem::take(&mut self.after_return) && byte == b'\n';
            match byte {
                _ if second_half => {}
                b'\r' | b'\n' => {
                    self.after_return = byte == b'\r';
                    let line = std::mem::take(&mut self.line);
                    self.handle_line(
                        std::str::from_utf8(&line).map_err(|_invalid| SseError::NotText)?,
                    );
                }
                _ if self.line.len() == LINE_MAX => return Err(SseError::LineTooLong),
                _ => self.line.push(byte),
            }
        }
        Ok(())
    }

    /// Returns the next complete event.
    pub fn poll_event(&mut self) -> Option<SseEvent> {
        self.ready.pop_front()
    }

    fn handle_line(&mut self, line: &str) {
        if line.is_empty() {
            let event = std::mem::take(&mut self.event);
            if std::mem::take(&mut self.has_data) {
                self.ready.push_back(event);
            }
            return;
        }
        let (field, value) = line.split_once(':').unwrap_or((line, ""));
        let value = value.strip_prefix(' ').unwrap_or(value);
        match field {
            "event" => self.event.event = value.to_owned(),
            "id" => self.event.id = Some(value.to_owned()),
            "data" => {
                if std::mem::replace(&mut self.has_data, true) {
                    self.event.data.push('\n');
                }
                self.event.data.push_str(value);
            }
            // Comments and unknown fields are ignored, as the standard requires.
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STREAM: &str = ": hello\n\nevent: entry\ndata: {\"a\":1}\n\nid: 7\r\nevent: change\r\ndata: x\r\ndata:  y\r\n\r\ndata: ü\n\n";

    fn all(reader: &mut SseReader) -> Vec<SseEvent> {
        std::iter::from_fn(|| reader.poll_event()).collect()
    }

    fn expected() -> Vec<SseEvent> {
        let event = |event: &str, data: &str, id: Option<&str>| SseEvent {
            event: event.to_owned(),
            data: data.to_owned(),
            id: id.map(str::to_owned),
        };
        vec![
            event("entry", r#"{"a":1}"#, None),
            event("change", "x\n y", Some("7")),
            event("", "ü", None),
        ]
    }

    #[test]
    fn events_do_not_depend_on_the_division_of_the_bytes() {
        for cut in 0..=STREAM.len() {
            let mut reader = SseReader::default();

            reader.handle_bytes(&STREAM.as_bytes()[..cut]).unwrap();
            reader.handle_bytes(&STREAM.as_bytes()[cut..]).unwrap();

            assert_eq!(all(&mut reader), expected(), "cut at {cut}");
        }
    }

    #[test]
    fn events_are_parsed_from_single_bytes() {
        let mut reader = SseReader::default();

        for byte in STREAM.bytes() {
            reader.handle_bytes(&[byte]).unwrap();
        }

        assert_eq!(all(&mut reader), expected());
    }

    #[test]
    fn incomplete_event_is_not_returned() {
        let mut reader = SseReader::default();

        reader.handle_bytes(b"data: half\n").unwrap();

        assert_eq!(reader.poll_event(), None);
    }

    #[test]
    fn too_long_line_is_rejected() {
        let mut reader = SseReader::default();
        let piece = vec![b'x'; LINE_MAX];

        assert_eq!(reader.handle_bytes(&piece), Ok(()));
        assert_eq!(reader.handle_bytes(b"x"), Err(SseError::LineTooLong));
    }
}
