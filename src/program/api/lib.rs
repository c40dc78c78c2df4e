//! The HTTP control API of the daemon, and its client.

pub mod client;
pub mod http;

#[cfg(test)]
mod tests;

#[doc(hidden)]
pub use weft_plugin::null_as_default;
