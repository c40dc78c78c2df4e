//! The messages of [tunnel probes](super::TunnelProbes). They pass through VXLAN in plain text, so each has a message authentication
//! code (HMAC-SHA-256) with the key of its recipient. Nodes publish their keys in the encrypted network database.

use aws_lc_rs::hmac::{self, HMAC_SHA256};

use super::ProbeKey;
use crate::model::NodeId;

/// The first byte of each message. A later format needs another value.
const VERSION: u8 = 1;
const BODY: usize = 22;
const CODE: usize = 16;

/// Type of a message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ProbeKind {
    /// The recipient responds.
    Request,
    /// As `Request`, after an earlier one was not answered.
    ThoroughRequest,
    /// The response.
    Response,
}

/// A message between two nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ProbeMessage {
    /// The type.
    pub kind: ProbeKind,
    /// The sender.
    pub from: NodeId,
    /// The recipient.
    pub to: NodeId,
    /// The number of the request, also in its response.
    pub number: u32,
}

impl ProbeMessage {
    /// Length of an encoded message.
    pub const LEN: usize = BODY + CODE;

    /// Encodes the message with the key of its recipient.
    pub fn seal(&self, key: &ProbeKey) -> Vec<u8> {
        let kind = match self.kind {
            ProbeKind::Request => 0,
            ProbeKind::ThoroughRequest => 1,
            ProbeKind::Response => 2,
        };
        let mut bytes = vec![VERSION, kind];
        bytes.extend(self.from.0.to_be_bytes());
        bytes.extend(self.to.0.to_be_bytes());
        bytes.extend(self.number.to_be_bytes());
        let code = hmac::sign(&hmac::Key::new(HMAC_SHA256, key), &bytes);
        bytes.extend(code.as_ref().iter().take(CODE));
        bytes
    }

    /// Decodes a message to the node with this key. Ignores padding after it. Returns `None` if it is invalid or not authentic.
    pub fn open(bytes: &[u8], key: &ProbeKey) -> Option<Self> {
        let (body, rest) = bytes.split_at_checked(BODY)?;
        let code = rest.get(..CODE)?;
        let [VERSION, kind, ids @ ..] = body else {
            return None;
        };
        let (from, ids) = ids.split_first_chunk()?;
        let (to, number) = ids.split_first_chunk()?;
        let message = Self {
            kind: match kind {
                0 => ProbeKind::Request,
                1 => ProbeKind::ThoroughRequest,
                2 => ProbeKind::Response,
                _ => return None,
            },
            from: NodeId(u64::from_be_bytes(*from)),
            to: NodeId(u64::from_be_bytes(*to)),
            number: u32::from_be_bytes(number.try_into().ok()?),
        };
        let expected = hmac::sign(&hmac::Key::new(HMAC_SHA256, key), body);
        let expected = expected.as_ref().get(..CODE)?;
        let is_authentic = aws_lc_rs::constant_time::verify_slices_are_equal(code, expected);
        is_authentic.is_ok().then_some(message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unchanged_messages_for_the_key_are_accepted() {
        let message = ProbeMessage {
            kind: ProbeKind::ThoroughRequest,
            from: NodeId(1),
            to: NodeId(2),
            number: 7,
        };
        let key = [5; 32];
        let sealed = message.seal(&key);
        assert_eq!(sealed.len(), ProbeMessage::LEN);

        let padded = [&sealed[..], &[0; 100]].concat();

        assert_eq!(ProbeMessage::open(&padded, &key), Some(message));
        assert_eq!(ProbeMessage::open(&sealed, &[6; 32]), None);
        for at in 0..sealed.len() {
            let mut changed = sealed.clone();
            changed[at] ^= 1;
            assert_eq!(ProbeMessage::open(&changed, &key), None);
            assert_eq!(ProbeMessage::open(&sealed[..at], &key), None);
        }
    }
}
