//! The integrations with container runtimes. [`docker`] is a part of the daemon; [`cni`] and [`podman`] are plugins that the runtime
//! executes, and clients of the control API.

mod attachments;
pub mod cni;
pub mod docker;
mod own_labels;
pub mod podman;
#[doc(hidden)]
pub mod podman_health;
mod unapplied_options;
mod volumes;
