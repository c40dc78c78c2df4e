//! The datagram format: encryption, records, codec, key ring and replay window.
//!
//! **Invariant:** a datagram that is not authentic is counted and dropped. It changes no state, gets no response, and
//! is never decoded: [`envelope::Opener`] runs before all other code.

pub mod ca_rotation;
pub mod codec;
pub mod envelope;
#[doc(hidden)]
pub mod founding;
pub mod key_rotation;
pub mod keyring;
pub mod record;
pub mod renewal;
mod replay;
pub mod signature;
pub mod versions;

/// The longest encrypted datagram in bytes. It fits into an Ethernet frame and leaves room for tunnel headers.
pub const DATAGRAM_MAX: usize = 1400;

/// The same with a founding id, which only the nodes of a cluster with a shared secret and an allocator send.
#[doc(hidden)]
pub const FOUNDED_DATAGRAM_MAX: usize = DATAGRAM_MAX + founding::FOUNDING_LEN;

/// Size that encryption adds to a payload, in bytes.
pub const OVERHEAD: usize = envelope::HEADER_LEN + envelope::TAG_LEN;

/// The longest payload of a datagram, in bytes.
pub const PAYLOAD_MAX: usize = DATAGRAM_MAX - OVERHEAD;
