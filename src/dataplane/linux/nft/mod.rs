//! nftables: a netlink client, and the source filters of tunnels.

mod filter_rules;
pub(super) mod netlink;
pub(super) mod vtep_allowlist;
