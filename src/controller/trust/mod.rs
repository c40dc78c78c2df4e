//! Trust between the nodes: keys, certificates, joins and removals.

pub(super) mod authority;
pub(super) mod certificate;
pub(super) mod client;
pub(super) mod join_batches;
pub(super) mod joins;
pub(super) mod keys;
pub(super) mod node_removal;
