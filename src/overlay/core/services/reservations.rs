//! Keeps the addresses of a service from labels after its last container, for clients that have resolved its name only once.
//!
//! A reservation is the record of that service with special properties, so it needs no Raft command that release 0.3.0 lacks. It has no
//! name in DNS, no rules and no published ports, and is not listed. Labels or a command turn it into a service again.

use std::time::Duration;

use crate::model::{NetworkRecord, Port, PortMapping, PortProtocol, ServiceSpec};

/// How long a reservation lasts.
pub const RESERVED_FOR: Duration = Duration::from_secs(36 * 3_600);
/// Reservations get one in so many addresses of a network. Beyond that, the oldest ends.
const ADDRESS_SHARE: usize = 8;
/// Maximum number of reservations in a large network.
const RESERVATIONS_MAX: usize = 1_024;
/// Marks a reservation. The target is the port of the discard protocol.
const MARKER: PortMapping = PortMapping {
    port: Port {
        protocol: PortProtocol::Udp,
        number: u16::MAX,
    },
    target: 9,
};

/// Returns the properties of a reservation.
pub fn reservation() -> ServiceSpec {
    ServiceSpec {
        ports: [MARKER].into(),
        sticky: true,
        from_labels: true,
        ..ServiceSpec::default()
    }
}

/// Returns whether these are the properties of a reservation.
pub fn is_reservation(spec: &ServiceSpec) -> bool {
    spec.ports.contains(&MARKER) && *spec == reservation()
}

/// Returns the maximum number of reservations in a network.
pub fn limit(network: &NetworkRecord) -> usize {
    let sizes = network.subnets.iter().map(|subnet| {
        let bits = subnet.prefix.0.max_prefix_len() - subnet.prefix.0.prefix_len();
        1_usize.checked_shl(bits.into()).unwrap_or(usize::MAX)
    });
    (sizes.min().unwrap_or_default() / ADDRESS_SHARE).min(RESERVATIONS_MAX)
}
