//! The bridge and the tunnels of a network: their actual state, and its changes.

pub(super) mod actual_state;
pub(super) mod announce;
pub(super) mod changed_links;
pub(super) mod changed_networks;
pub(super) mod entries;
pub(super) mod expected;
pub(super) mod name;
pub(super) mod tunnel_guard;
pub(super) mod underlay;
pub(super) mod unmanaged;
