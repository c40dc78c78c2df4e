//! The namespaces of containers, and virtual machines.

pub(super) mod gateway;
pub(super) mod interfaces;
pub(super) mod placement;
pub(super) mod sandbox_path;
pub(super) mod sandbox_records;
pub(super) mod tap;
pub(super) mod uplink;
pub(super) mod uplink_filter;
