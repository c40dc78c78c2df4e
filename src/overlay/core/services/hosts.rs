//! The endpoints of hosts. That of a member of the network has its interface in the namespace of the host.
//!
//! A host that only publishes ports has the same endpoint without an interface: other nodes send the replies for its clients to that
//! address. It has only one endpoint for both purposes, because release 0.3.0 knows only one for each node.

use std::collections::BTreeMap;

pub use weft_state::hosts::{endpoint, is_host};

use crate::{
    keys,
    model::{LabelError, Labels, Name, NetworkRecord, NodeId},
};

/// The option of a network that selects the hosts that join it: `all`, or a label `KEY=VALUE` of their nodes.
pub const HOSTS_OPTION: &str = keys::HOSTS;
/// Names of other interfaces of Weft, after the prefix.
const TAKEN: [&str; 2] = ["wg", "uplink"];
/// Maximum length of a network's name in the name of an interface.
const NAME_MAX: usize = 10;

/// Returns the name of a host's endpoint while it only publishes ports.
#[doc(hidden)]
pub fn ports_name(node: NodeId) -> Name {
    Name::new(&format!("ports-{node}")).expect("an id has only hexadecimal digits")
}

/// Returns the name of a host's interface: `weft-` and the name of the network, or its id if the name does not fit.
pub fn interface(network: &NetworkRecord) -> String {
    let name = network.name.as_str();
    match name.len() <= NAME_MAX && !TAKEN.iter().any(|taken| name.starts_with(taken)) {
        true => format!("weft-{name}"),
        // No name begins with this character.
        false => format!("weft-_{:x}", network.id.0),
    }
}

/// Returns whether the options of a network select the host of a node with these labels.
pub fn is_selected(
    options: &BTreeMap<String, String>,
    labels: &Labels,
) -> Result<bool, LabelError> {
    match options.get(HOSTS_OPTION).map(String::as_str) {
        None => Ok(false),
        Some(all) if all.eq_ignore_ascii_case("all") => Ok(true),
        Some(label) => {
            let wanted = Labels::new([label.parse()?])?;
            let mut wanted = wanted.iter();
            Ok(wanted.all(|(key, value)| labels.get(key) == Some(value)))
        }
    }
}
