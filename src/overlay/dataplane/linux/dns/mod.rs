//! The DNS queries of sandboxes.

pub(super) mod dns_proxy;
pub(super) mod dns_redirect;
