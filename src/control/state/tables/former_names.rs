//! The names of tables as constants, which release 0.2.0 exported from `model` and `allocator`.

/// The name of [`BLOCKS`](super::BLOCKS).
pub const BLOCKS_TABLE: &str = super::BLOCKS.as_str();

/// The name of [`CAPABILITIES`](super::CAPABILITIES).
pub const CAPABILITIES_TABLE: &str = super::CAPABILITIES.as_str();

/// The name of [`CLAIMS`](super::CLAIMS).
pub const CLAIMS_TABLE: &str = super::CLAIMS.as_str();

/// The name of [`DNS_NAMES`](super::DNS_NAMES).
pub const DNS_NAMES_TABLE: &str = super::DNS_NAMES.as_str();

/// The name of [`ENCRYPTION`](super::ENCRYPTION).
pub const ENCRYPTION_TABLE: &str = super::ENCRYPTION.as_str();

/// The name of [`KEYS`](super::KEYS).
pub const KEYS_TABLE: &str = super::KEYS.as_str();

/// The name of [`LABELS`](super::LABELS).
pub const LABELS_TABLE: &str = super::LABELS.as_str();

/// The name of [`MEMBERS`](super::MEMBERS).
pub const MEMBERS_TABLE: &str = super::MEMBERS.as_str();

/// The name of [`NAMES`](super::NAMES).
pub const NAMES_TABLE: &str = super::NAMES.as_str();

/// The name of [`NETWORKS`](super::NETWORKS).
pub const NETWORKS_TABLE: &str = super::NETWORKS.as_str();

/// The name of [`POOLS`](super::POOLS).
pub const POOLS_TABLE: &str = super::POOLS.as_str();

/// The name of [`REMOVED`](super::REMOVED).
pub const REMOVED_TABLE: &str = super::REMOVED.as_str();
