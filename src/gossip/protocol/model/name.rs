//! Names, table names, keys and values with their length limits.

use std::{borrow::Borrow, fmt, str::FromStr, sync::Arc};

use bincode::{
    BorrowDecode, Decode, Encode,
    de::{BorrowDecoder, Decoder},
    enc::Encoder,
    error::{DecodeError, EncodeError},
};
use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

/// Reason for rejecting a name, key or value. No data was written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum LimitError {
    /// It is empty.
    #[error("{what} must not be empty")]
    Empty {
        /// The kind of text.
        what: &'static str,
    },
    /// It is longer than its limit.
    #[error("{what} of {len} bytes is too long: at most {limit} are allowed")]
    TooLarge {
        /// The kind of text.
        what: &'static str,
        /// Its length in bytes.
        len: usize,
        /// The maximum length in bytes.
        limit: usize,
    },
    /// It contains a character that is not allowed.
    #[error(
        "{what} may have letters, digits, '_', '.' and '-' only, and must begin with a letter or a digit"
    )]
    Character {
        /// The kind of text.
        what: &'static str,
    },
}

fn check_length(what: &'static str, len: usize, limit: usize) -> Result<(), LimitError> {
    if len > limit {
        return Err(LimitError::TooLarge { what, len, limit });
    }
    Ok(())
}

fn check_label(what: &'static str, text: &str, limit: usize) -> Result<(), LimitError> {
    check_length(what, text.len(), limit)?;
    let mut bytes = text.bytes();
    let first = bytes.next().ok_or(LimitError::Empty { what })?;
    let inner = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'_' | b'.' | b'-');
    if !first.is_ascii_alphanumeric() || !bytes.all(inner) {
        return Err(LimitError::Character { what });
    }
    Ok(())
}

/// Checks a name of DNS: labels of 1 to 63 letters, digits, '_' and '-', with dots between them (RFC 1035 §2.3.4).
fn check_dns_name(what: &'static str, text: &str, limit: usize) -> Result<(), LimitError> {
    check_length(what, text.len(), limit)?;
    for label in text.split('.') {
        check_length("a label of a DNS name", label.len(), Name::LEN_MAX)?;
        if label.is_empty() {
            return Err(LimitError::Empty { what });
        }
        let is_allowed = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'_' | b'-');
        if !label.bytes().all(is_allowed) {
            return Err(LimitError::Character { what });
        }
    }
    Ok(())
}

macro_rules! label {
    ($(#[$doc:meta])* $name:ident, $limit:literal, $what:literal, $check:ident) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(Arc<str>);

        impl $name {
            /// Maximum length in bytes.
            pub const LEN_MAX: usize = $limit;

            /// Checks the text and returns the name.
            pub fn new(text: &str) -> Result<Self, LimitError> {
                $check($what, text, Self::LEN_MAX)?;
                Ok(Self(text.into()))
            }

            /// Returns the text.
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl Borrow<str> for $name {
            fn borrow(&self) -> &str {
                &self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(&self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Debug::fmt(&*self.0, f)
            }
        }

        impl FromStr for $name {
            type Err = LimitError;

            fn from_str(text: &str) -> Result<Self, LimitError> {
                Self::new(text)
            }
        }

        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.serialize_str(&self.0)
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                Self::new(&String::deserialize(deserializer)?).map_err(de::Error::custom)
            }
        }

        impl Encode for $name {
            fn encode<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError> {
                self.as_str().encode(encoder)
            }
        }

        impl<Context> Decode<Context> for $name {
            fn decode<D: Decoder<Context = Context>>(decoder: &mut D) -> Result<Self, DecodeError> {
                let text = String::decode(decoder)?;
                Self::new(&text).map_err(|error| DecodeError::OtherString(error.to_string()))
            }
        }

        impl<'de, Context> BorrowDecode<'de, Context> for $name {
            fn borrow_decode<D: BorrowDecoder<'de, Context = Context>>(decoder: &mut D) -> Result<Self, DecodeError> {
                Self::decode(decoder)
            }
        }
    };
}

label!(
    /// The name of a node, a network, an endpoint or a driver. 1 to 63 bytes.
    Name, 63, "a name", check_label
);
label!(
    /// The name of a table in a network. 1 to 63 bytes.
    TableName, 63, "a table name", check_label
);
label!(
    /// A name that DNS can carry: 1 to 253 bytes, in labels of 1 to 63 bytes.
    DnsName, 253, "a DNS name", check_dns_name
);

macro_rules! blob {
    ($(#[$doc:meta])* $name:ident, $least:literal, $limit:expr, $what:literal) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(Arc<[u8]>);

        impl $name {
            /// Minimum length in bytes.
            pub const LEN_MIN: usize = $least;
            /// Maximum length in bytes.
            pub const LEN_MAX: usize = $limit;

            /// Checks the length and copies the bytes. All clones share them.
            pub fn new(bytes: impl AsRef<[u8]>) -> Result<Self, LimitError> {
                let bytes = bytes.as_ref();
                check_length($what, bytes.len(), Self::LEN_MAX)?;
                if bytes.len() < Self::LEN_MIN {
                    return Err(LimitError::Empty { what: $what });
                }
                Ok(Self(bytes.into()))
            }

            /// Returns the bytes.
            pub fn as_bytes(&self) -> &[u8] {
                &self.0
            }

            /// Returns the bytes without copying them.
            pub fn into_bytes(self) -> Bytes {
                Bytes::from_owner(self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "b\"{}\"", self.0.escape_ascii())
            }
        }

        impl Encode for $name {
            fn encode<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError> {
                self.as_bytes().encode(encoder)
            }
        }

        impl<Context> Decode<Context> for $name {
            fn decode<D: Decoder<Context = Context>>(decoder: &mut D) -> Result<Self, DecodeError> {
                let bytes = Vec::<u8>::decode(decoder)?;
                Self::new(bytes).map_err(|error| DecodeError::OtherString(error.to_string()))
            }
        }

        impl<'de, Context> BorrowDecode<'de, Context> for $name {
            fn borrow_decode<D: BorrowDecoder<'de, Context = Context>>(decoder: &mut D) -> Result<Self, DecodeError> {
                Self::decode(decoder)
            }
        }
    };
}

blob!(
    /// The key of an entry: 1 to 256 arbitrary bytes.
    Key, 1, 256, "a key"
);
blob!(
    /// The value of an entry: at most 64 KiB, can be empty.
    Value, 0, 64 * 1024, "a value"
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_has_valid_characters_and_length() {
        assert!(Name::new("web-1.example_x").is_ok());
        assert_eq!(Name::new(""), Err(LimitError::Empty { what: "a name" }));
        assert_eq!(
            Name::new("-web"),
            Err(LimitError::Character { what: "a name" })
        );
        assert_eq!(
            Name::new("a/b"),
            Err(LimitError::Character { what: "a name" })
        );
        assert!(matches!(
            Name::new(&"x".repeat(64)),
            Err(LimitError::TooLarge { limit: 63, .. })
        ));
    }

    #[test]
    fn dns_name_is_limited_as_a_whole_and_by_label() {
        let label = "x".repeat(63);
        let longest = [&label[..], &label, &label, &label[..61]].join(".");

        assert_eq!(longest.len(), DnsName::LEN_MAX);
        assert!(DnsName::new(&longest).is_ok());
        assert!(DnsName::new("_service.web").is_ok());
        for refused in [format!("{longest}x"), format!("{label}x"), String::new()] {
            assert!(DnsName::new(&refused).is_err(), "{refused}");
        }
        for refused in ["a..b", ".a", "a.", "a b"] {
            assert!(DnsName::new(refused).is_err(), "{refused}");
        }
    }

    #[test]
    fn value_can_be_empty_but_key_cannot() {
        assert!(Value::new([]).is_ok());
        assert!(Key::new([]).is_err());
    }

    #[test]
    fn length_limits_are_exact() {
        assert!(Key::new(vec![0; 256]).is_ok());
        assert!(Key::new(vec![0; 257]).is_err());
        assert!(Value::new(vec![0; 65_536]).is_ok());
        assert!(Value::new(vec![0; 65_537]).is_err());
    }
}
