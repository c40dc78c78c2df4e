//! Clusters on one machine. The daemon does not use these modules.

pub(super) mod link_faults;
pub(super) mod virtual_hosts;
pub(super) mod virtual_routers;
