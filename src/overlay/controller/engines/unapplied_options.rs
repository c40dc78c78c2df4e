//! The options that a network of Docker or Podman has in addition to an existing network of Weft.

use weft_core::{keys, policy::is_policy_option};
use weft_driver::{Options, bridge_options};

/// Returns the names of the restricting options, and `NAME=VALUE` for those of Weft. Another policy is refused at the creation.
pub fn unapplied_options(added: &Options, is_internal: bool) -> Vec<String> {
    let of_weft = added.iter().filter(|(name, _)| {
        keys::is_of_weft(name) && *name != keys::NETWORK && !is_policy_option(name)
    });
    let restricting = bridge_options::unapplied(added, is_internal).map(str::to_owned);
    restricting
        .chain(of_weft.map(|(name, value)| format!("{name}={value}")))
        .collect()
}
