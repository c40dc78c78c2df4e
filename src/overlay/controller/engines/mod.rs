//! What the controller keeps for Docker and Podman: their endpoints, networks and labels, and the warnings about them.

pub(crate) mod endpoints;
pub(crate) mod ignored;
pub(crate) mod labels;
pub mod own_labels;
pub(crate) mod podman;
pub(crate) mod separate_volumes;
pub mod unapplied_options;
pub(crate) mod unused_keys;
pub(crate) mod unused_networks;
pub(crate) mod view;
pub mod volumes;
