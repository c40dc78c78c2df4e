//! Lets `cargo run` and `cargo test --workspace` share all compiled packages. It has no code.
//!
//! If tests need another feature of a dependency, Cargo compiles that crate again, and all that depend on it. This package is a
//! default member of the workspace, so a plain `cargo run` selects those features too. `cargo static`, `cargo install` and programs
//! that use the library do not. The stage `check_features` of `.ci/run` compares them.
