//! The integration with Docker: [`plugin`] answers the engine's calls, [`engine`] follows the engine's networks and containers.

mod creations;
mod definition;
pub mod engine;
pub mod plugin;
