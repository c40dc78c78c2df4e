//! The host's own namespace.

pub(super) mod host_limits;
pub(super) mod host_routes;
pub(super) mod host_rules;
pub(super) mod kernel_features;
