//! Encodes and decodes values with bincode 2 and variable-length integers, always with a size limit.
//!
//! Without a limit, a forged length in twenty bytes can allocate gigabytes. Therefore no other module may call
//! bincode.

use bincode::{BorrowDecode, Decode, Encode, config};

/// Size limit of a decoded value in bytes: the largest stream frame.
pub const DECODE_MAX: usize = 16 * 1024 * 1024;

/// The beginning of each [`CodecError`]. Nodes of all releases search for it, so it must not change.
#[doc(hidden)]
pub const MALFORMED: &str = "malformed: ";

/// Error of decoding received bytes.
#[derive(Debug, thiserror::Error)]
pub enum CodecError {
    /// The bytes are no valid value.
    #[error("{MALFORMED}{0}")]
    Malformed(#[from] bincode::error::DecodeError),
    /// There are more bytes after the value.
    #[error("{MALFORMED}{0} additional bytes after the value")]
    Trailing(usize),
}

impl CodecError {
    /// Returns whether a text is that of this error, in any release. The rejection of a request has no code on the wire.
    #[doc(hidden)]
    pub fn matches_text(text: &str) -> bool {
        text.starts_with(MALFORMED)
    }

    /// Returns whether a newer version may have written the value: it has an unknown enum variant. New versions only
    /// add variants.
    pub fn is_newer(&self) -> bool {
        matches!(
            self,
            Self::Malformed(bincode::error::DecodeError::UnexpectedVariant { .. })
        )
    }
}

/// Encodes a value.
pub fn encode<T: Encode>(value: &T) -> Vec<u8> {
    bincode::encode_to_vec(value, config::standard()).expect("writing to memory cannot fail")
}

/// Appends an encoded value to `buffer`.
pub fn encode_into<T: Encode>(value: &T, buffer: &mut Vec<u8>) {
    bincode::encode_into_std_write(value, buffer, config::standard())
        .expect("writing to memory cannot fail");
}

/// Decodes a value that uses all of `bytes`, at most [`DECODE_MAX`].
pub fn decode<T: Decode<()>>(bytes: &[u8]) -> Result<T, CodecError> {
    let (value, used) = decode_prefix(bytes)?;
    if used < bytes.len() {
        return Err(CodecError::Trailing(bytes.len() - used));
    }
    Ok(value)
}

/// Decodes a value at the start of `bytes`. Returns it with the number of bytes used.
pub fn decode_prefix<T: Decode<()>>(bytes: &[u8]) -> Result<(T, usize), CodecError> {
    Ok(bincode::decode_from_slice(
        bytes,
        config::standard().with_limit::<DECODE_MAX>(),
    )?)
}

/// Decodes a value that borrows from `bytes`. Returns it with the number of bytes used.
pub fn decode_borrowed<'a, T: BorrowDecode<'a, ()>>(
    bytes: &'a [u8],
) -> Result<(T, usize), CodecError> {
    Ok(bincode::borrow_decode_from_slice(
        bytes,
        config::standard().with_limit::<DECODE_MAX>(),
    )?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_error_is_recognised_by_its_text() {
        let truncated = decode::<u8>(&[]).unwrap_err();
        let trailing = decode::<u8>(&[1, 2]).unwrap_err();

        assert!(CodecError::matches_text(&truncated.to_string()));
        assert!(CodecError::matches_text(&trailing.to_string()));
        assert!(!CodecError::matches_text("the node has stopped"));
    }
}
