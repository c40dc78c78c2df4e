//! The network policy: which containers and hosts may connect to a container.
//!
//! ```text
//! options of the network ─► NetworkPolicy ───┐
//! names and labels ───────► PolicyEndpoints ─┴─► PolicyElements ─► the kernel's sets ─► denied flows ─► DenialLog
//! ```
//!
//! The permissions are a label of the protected container, so they need no leader and end with it. Every node derives them from the
//! same entries, and the nodes of both ends check each packet. One of them has current rules while the daemon of the other is away.
//!
//! **Invariant:** what is unknown or invalid permits no connection.

mod clients;
mod denials;
mod elements;
mod endpoints;
mod label;
mod listing;
mod options;
mod verdict;

#[cfg(test)]
mod tests;

pub use weft_state::policy::{POLICY_CAPABILITY, PolicyMode, any_active};

pub use self::{
    denials::{DENIED_FLOWS_MAX, Denial, DenialCounts, DenialLog, DeniedFlow, NetworkDenials},
    elements::{ELEMENTS_MAX, PolicyChange, PolicyClass, PolicyElement, PolicyElements},
    endpoints::{PENDING_LABEL, PolicyEndpoint, PolicyEndpoints, record_of_labels},
    label::{ALLOW, AllowError, AllowList, Permission, PolicySource, PortRange},
    listing::{ListedContainer, PolicyListing},
    options::{
        MODE_OPTION, NetworkPolicy, PolicyOptionError, REVISION_OPTION, check_options,
        differing_option, is_policy_option, revision, with_policy_of,
    },
    verdict::PolicySnapshot,
};
