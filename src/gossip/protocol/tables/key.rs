//! The keys of built-in tables. Ids are big endian, so that keys have the order of their ids.

use crate::{
    model::{EndpointId, Name, NetworkId, NodeId, Prefix},
    wire::codec,
};

/// The key of a [`Table`](super::Table).
pub trait TableKey: Sized {
    /// Encodes the key, in 1 to [`Key::LEN_MAX`](crate::model::Key::LEN_MAX) bytes.
    fn to_bytes(&self) -> Vec<u8>;

    /// Decodes a key; `None` if it is invalid.
    fn from_bytes(bytes: &[u8]) -> Option<Self>;
}

impl TableKey for NodeId {
    fn to_bytes(&self) -> Vec<u8> {
        self.0.to_be_bytes().to_vec()
    }

    fn from_bytes(bytes: &[u8]) -> Option<Self> {
        Some(Self(u64::from_be_bytes(bytes.try_into().ok()?)))
    }
}

impl TableKey for NetworkId {
    fn to_bytes(&self) -> Vec<u8> {
        self.0.to_be_bytes().to_vec()
    }

    fn from_bytes(bytes: &[u8]) -> Option<Self> {
        Some(Self(u32::from_be_bytes(bytes.try_into().ok()?)))
    }
}

impl TableKey for EndpointId {
    fn to_bytes(&self) -> Vec<u8> {
        self.0.to_be_bytes().to_vec()
    }

    fn from_bytes(bytes: &[u8]) -> Option<Self> {
        Some(Self(u128::from_be_bytes(bytes.try_into().ok()?)))
    }
}

impl TableKey for (NetworkId, Prefix) {
    fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = self.0.to_bytes();
        codec::encode_into(&self.1, &mut bytes);
        bytes
    }

    fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (network, prefix) = bytes.split_at_checked(size_of::<NetworkId>())?;
        Some((NetworkId::from_bytes(network)?, codec::decode(prefix).ok()?))
    }
}

impl TableKey for (NetworkId, Name) {
    fn to_bytes(&self) -> Vec<u8> {
        [&self.0.to_bytes(), self.1.as_str().as_bytes()].concat()
    }

    fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (network, name) = bytes.split_at_checked(size_of::<NetworkId>())?;
        let name = Name::new(str::from_utf8(name).ok()?).ok()?;
        Some((NetworkId::from_bytes(network)?, name))
    }
}

/// The key of a table with one entry.
impl TableKey for () {
    fn to_bytes(&self) -> Vec<u8> {
        b"default".to_vec()
    }

    fn from_bytes(bytes: &[u8]) -> Option<Self> {
        (bytes == b"default").then_some(())
    }
}

/// The key of [`KEYS`](super::KEYS).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum KeyMaterial {
    /// The keyring for datagrams.
    Ring,
    /// The certificate authorities.
    Authorities,
}

impl TableKey for KeyMaterial {
    fn to_bytes(&self) -> Vec<u8> {
        match self {
            Self::Ring => b"ring".to_vec(),
            Self::Authorities => b"authorities".to_vec(),
        }
    }

    fn from_bytes(bytes: &[u8]) -> Option<Self> {
        [Self::Ring, Self::Authorities]
            .into_iter()
            .find(|key| key.to_bytes() == bytes)
    }
}
