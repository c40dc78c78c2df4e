//! The integrations with container runtimes. [`docker`] serves the plugin of `weft-docker` in the daemon; [`cni`] and [`podman`] are
//! plugins that the runtime executes, and clients of the control API.

mod attachments;
pub mod cni;
pub mod docker;
pub mod podman;
#[doc(hidden)]
pub mod podman_health;
