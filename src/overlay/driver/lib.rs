//! The drivers of the container network: [`Overlay`] programs VXLAN tunnels, and [`Remote`] and [`RemoteIpam`] call plugins.
//!
//! This package re-exports their contract and registry.

mod former_names;
#[cfg(test)]
mod former_names_tests;
mod overlay;
mod remote;
mod sandbox;

pub use weft_contract::*;

pub use self::overlay::{EchoSender, Encryption, Overlay};
#[doc(hidden)]
pub use self::remote::means_already_exists;
pub use self::remote::{Plugins, Remote, RemoteIpam};
