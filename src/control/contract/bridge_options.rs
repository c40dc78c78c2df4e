//! Options of the bridge and overlay drivers of Docker and Podman that restrict traffic, and that an overlay network does not apply.
//!
//! **Invariant:** a value counts as a restriction unless it is known to be none. So does an unknown option of these drivers.

use crate::{DriverError, Options};

/// The prefix of Docker's options.
const DOCKER: &str = "com.docker.network.";

/// Returns the names of the options with a restriction that an overlay network does not apply.
pub fn unapplied(options: &Options, is_internal: bool) -> impl Iterator<Item = &str> {
    let found = options.iter();
    let found = found.filter(move |(name, value)| refusal(name, value, is_internal).is_some());
    found.map(|(name, _)| name.as_str())
}

/// Rejects the first of these options.
pub fn check(options: &Options, is_internal: bool) -> Result<(), DriverError> {
    for (name, value) in options {
        if let Some(expected) = refusal(name, value, is_internal) {
            return Err(DriverError::Option {
                option: name.clone(),
                value: value.clone(),
                expected,
            });
        }
    }
    Ok(())
}

/// Returns why an option is refused, with the remedy.
fn refusal(name: &str, value: &str, is_internal: bool) -> Option<&'static str> {
    let name = name.trim().to_lowercase();
    let value = value.trim().to_lowercase();
    let (is_harmless, reason) = match name.strip_prefix(DOCKER) {
        _ if requests_encryption(&name) => (
            is_false(&value),
            "it does not encrypt the network: use the option encrypted",
        ),
        Some(name) => docker_rule(name, &value, is_internal)?,
        None => podman_rule(&name, &value)?,
    };
    (!is_harmless).then_some(reason)
}

/// Returns whether a name looks like an option of Docker or Weft that turns encryption on.
fn requests_encryption(name: &str) -> bool {
    (name.starts_with("com.docker.") || name.starts_with("weft.")) && name.contains("encrypt")
}

/// Returns whether the value is accepted, and the error text for a refusal. `None` if all values of the option are accepted.
///
/// The containers of an internal network have no uplink, so options for the uplink are accepted.
fn docker_rule(name: &str, value: &str, is_internal: bool) -> Option<(bool, &'static str)> {
    Some(match name {
        "bridge.host_binding_ipv4" => (
            is_internal || ["", "0.0.0.0"].contains(&value),
            "Weft cannot apply it, so ports would be open on all addresses: leave it out, and name the address of each port, as in --publish 127.0.0.1:8080:80",
        ),
        "bridge.enable_icc" => (
            is_true(value),
            "Weft cannot apply it, so all containers of the network would reach each other: replace it by weft.policy=enforce, or use separate networks",
        ),
        "bridge.enable_ip_masquerade" => (
            is_internal || is_true(value),
            "Weft cannot apply it, so containers would reach other networks with the host's address: leave it out, or use --internal",
        ),
        "bridge.gateway_mode_ipv4" | "bridge.gateway_mode_ipv6" => (
            is_internal || ["", "nat", "nat-unprotected"].contains(&value),
            "Weft has only the mode nat: leave it out, or use --internal",
        ),
        "bridge.inhibit_ipv4" => (
            is_internal || is_false(value),
            "Weft cannot apply it, so containers would reach their host: leave it out, or use --internal",
        ),
        "host_ipv4" | "host_ipv6" => (
            is_internal || value.is_empty(),
            "Weft cannot apply it, so containers would send with another address of the host: leave it out, or set it for docker_gwbridge",
        ),
        "internal" => (
            is_internal || is_false(value),
            "it has no effect as an option: use --internal",
        ),
        "enable_ipv4" => (
            !is_false(value),
            "it has no effect as an option: leave it out, and name only IPv6 subnets",
        ),
        "bridge.name"
        | "bridge.default_bridge"
        | "bridge.trusted_host_interfaces"
        | "driver.overlay.vxlanid_list" => return None,
        _ if name.starts_with("bridge.") || name.starts_with("driver.overlay.") => (
            false,
            "unknown option of Docker's drivers, which may restrict traffic: leave it out",
        ),
        _ => return None,
    })
}

/// The same for the options of Podman, which have no prefix.
fn podman_rule(name: &str, value: &str) -> Option<(bool, &'static str)> {
    Some(match name {
        "isolate" | "no_default_route" => (
            is_false(value),
            "Weft cannot apply it to the network that gives containers their default route: set it for that network of Podman",
        ),
        "vlan" | "vrf" | "outbound_addr4" | "outbound_addr6" => (
            value.is_empty(),
            "Weft cannot apply this option of Podman's bridges: leave it out",
        ),
        _ => return None,
    })
}

fn is_true(value: &str) -> bool {
    ["1", "t", "true"].contains(&value)
}

fn is_false(value: &str) -> bool {
    ["0", "f", "false"].contains(&value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_values_that_restrict_are_refused_in_any_letter_case() {
        for (name, harmless, restricting) in [
            ("bridge.host_binding_ipv4", "0.0.0.0", "127.0.0.1"),
            ("bridge.host_binding_ipv4", "", "::"),
            ("bridge.enable_icc", "true", "false"),
            ("bridge.enable_icc", "1", "no"),
            ("bridge.enable_ip_masquerade", "t", "0"),
            ("bridge.gateway_mode_ipv4", "nat", "routed"),
            ("bridge.gateway_mode_ipv6", "nat-unprotected", "isolated"),
            ("bridge.inhibit_ipv4", "false", "true"),
            ("host_ipv4", "", "192.0.2.1"),
            ("host_ipv6", "", "2001:db8::1"),
            ("internal", "false", "true"),
            ("enable_ipv4", "true", "false"),
            ("encrypted", "false", ""),
            ("driver.encryption", "false", "true"),
        ] {
            for case in [str::to_lowercase, str::to_uppercase] {
                let name = case(&format!("{DOCKER}{name}"));
                assert_eq!(refusal(&name, &case(harmless), false), None, "{name}");
                assert!(
                    refusal(&name, &case(restricting), false).is_some(),
                    "{name}"
                );
            }
        }
    }

    #[test]
    fn internal_network_has_no_uplink_to_restrict() {
        let is_refused = |name, value| refusal(&format!("{DOCKER}{name}"), value, true).is_some();

        assert!(!is_refused("bridge.enable_ip_masquerade", "false"));
        assert!(!is_refused("bridge.gateway_mode_ipv4", "isolated"));
        assert!(!is_refused("bridge.gateway_mode_ipv6", "isolated"));
        assert!(!is_refused("bridge.inhibit_ipv4", "true"));
        assert!(is_refused("bridge.enable_icc", "false"));
        assert!(is_refused("encrypted", "true"));
    }

    #[test]
    fn unknown_option_is_refused_only_if_it_belongs_to_these_drivers() {
        let is_refused = |name| refusal(name, "x", false).is_some();

        assert!(is_refused("com.docker.network.bridge.enable-icc"));
        assert!(is_refused("com.docker.network.driver.overlay.encrypted"));
        assert!(!is_refused("com.docker.network.bridge.name"));
        assert!(!is_refused("com.docker.network.container_iface_prefix"));
        assert!(is_refused("weft.encrypted"));
        assert!(!is_refused("encrypted"));
        assert!(!is_refused("org.example.encrypted"));
    }
}
