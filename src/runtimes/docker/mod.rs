//! The integration with Docker: [`plugin`] answers the engine's calls, [`engine`] follows the engine's networks and containers.

pub mod engine;
pub mod plugin;
