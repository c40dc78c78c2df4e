//! Compresses the messages of a sync with LZ4. The logs of the members in the cluster scope are almost equal, and so are the summaries in
//! a request. Releases before 0.6.0 cannot read that, so only clusters with a shared secret send it.
//!
//! The entries of other networks stay as they are: the length of a compressed message could reveal a secret value to an attacker who
//! chooses another value in it.

use std::borrow::Cow;

use lz4_flex::block;

use super::{COMPRESSED_SYNC, Node, NodeStreamError, SYNC, with_type};
use crate::{
    model::NetworkId,
    netdb::RejectReason,
    wire::codec::{self, DECODE_MAX},
};

/// LZ4 cannot make a message more than this many times shorter.
const RATIO_MAX: usize = 255;

impl Node {
    /// Returns a request with its type.
    pub(super) fn pack_sync_request(&self, request: &[u8]) -> Vec<u8> {
        pack(request, self.membership.has_shared_secret())
    }

    /// Returns a response with its type. It begins with its network.
    pub(super) fn pack_sync_response(&self, response: &[u8]) -> Vec<u8> {
        let is_of_cluster = matches!(codec::decode_prefix(response), Ok((NetworkId::CLUSTER, _)));
        pack(
            response,
            is_of_cluster && self.membership.has_shared_secret(),
        )
    }
}

fn pack(message: &[u8], may_compress: bool) -> Vec<u8> {
    if may_compress {
        let mut packed = with_type(COMPRESSED_SYNC, &codec::encode(&message.len()));
        packed.extend(block::compress(message));
        if packed.len() <= message.len() {
            return packed;
        }
    }
    with_type(SYNC, message)
}

/// Returns a message with the type [`SYNC`] if it was compressed, and otherwise as it is.
pub(super) fn unpack(message: &[u8]) -> Result<Cow<'_, [u8]>, NodeStreamError> {
    let Some((&COMPRESSED_SYNC, rest)) = message.split_first() else {
        return Ok(message.into());
    };
    let malformed = || NodeStreamError::Sync(RejectReason::Malformed);
    let (length, used) = codec::decode_prefix::<usize>(rest).map_err(|_counted| malformed())?;
    if length > DECODE_MAX.min(RATIO_MAX * rest.len()) {
        return Err(malformed());
    }
    let mut plain = vec![SYNC; 1 + length];
    let written = block::decompress_into(&rest[used..], &mut plain[1..]);
    (written.ok() == Some(length))
        .then_some(plain.into())
        .ok_or_else(malformed)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn repeated_bytes_are_compressed_only_if_that_is_permitted() {
        let message = b"capabilities".repeat(100);

        let packed = pack(&message, true);

        assert!(packed.len() < 100);
        assert_eq!(unpack(&packed).unwrap(), pack(&message, false));
        assert_eq!(pack(&message, false), with_type(SYNC, &message));
    }

    #[test]
    fn wrong_length_is_rejected() {
        let compressed = block::compress(&[7; 1_000]);

        for length in [999, 1_001, DECODE_MAX, usize::MAX] {
            let message = [&[COMPRESSED_SYNC], &codec::encode(&length)[..], &compressed].concat();
            assert!(unpack(&message).is_err(), "{length}");
        }
    }

    proptest! {
        #[test]
        fn any_message_is_restored_and_any_input_is_bounded(bytes in prop::collection::vec(0..4_u8, 0..300)) {
            let packed = pack(&bytes, true);
            prop_assert_eq!(unpack(&packed).unwrap(), with_type(SYNC, &bytes));
            let input = with_type(COMPRESSED_SYNC, &bytes);
            prop_assert!(unpack(&input).map_or(0, |plain| plain.len()) <= RATIO_MAX * input.len());
        }
    }
}
