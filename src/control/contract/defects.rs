//! Deliberate defects, which prove that the checks of `weft chaos` can fail. `WEFT_DEFECTS` lists them.
//!
//! Only debug builds and builds with the feature `mutations` read the variable.

use std::sync::LazyLock;

/// Returns whether a defect is listed.
pub fn is_active(defect: &str) -> bool {
    static LISTED: LazyLock<String> =
        LazyLock::new(|| std::env::var("WEFT_DEFECTS").unwrap_or_default());
    cfg!(any(debug_assertions, feature = "mutations"))
        && LISTED.split(',').any(|name| name == defect)
}
