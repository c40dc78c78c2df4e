//! Internal networks: their containers get no route to other networks.

use std::collections::BTreeMap;

use crate::keys;

/// The option of an internal network. Its name has a dot, so all releases can store it.
pub const INTERNAL_OPTION: &str = keys::INTERNAL;

/// Returns whether the options describe an internal network. The option needs no value.
pub fn is_internal(options: &BTreeMap<String, String>) -> bool {
    let value = options.get(INTERNAL_OPTION);
    value.is_some_and(|value| value != "false")
}
