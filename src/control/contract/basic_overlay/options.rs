//! Network options of the overlay driver.

use std::collections::BTreeMap;

use crate::{
    DriverError, bridge_options,
    contract::{is_foreign_option, reject_change},
    core::{
        keys,
        model::{NetworkRecord, is_internal},
        overlay::{
            ENCRYPTED_OPTION, MTU_OPTIONS, TunnelSettings, Underlay, is_encrypted, mtu_option,
            wireguard_node,
        },
    },
};

/// Options of an overlay network, each with the error text for a similar, misspelt name.
const KNOWN: [(&str, &str); 4] = [
    ("mtu", "unknown option; did you mean mtu?"),
    ("vxlan_port", "unknown option; did you mean vxlan_port?"),
    ("vxlanid_list", "unknown option; did you mean vxlanid_list?"),
    ("encrypted", "unknown option; did you mean encrypted?"),
];
/// Minimum similarity (Jaro) between a misspelt name and a known one. `clap` uses the same value for flags.
const SIMILAR: f64 = 0.7;

/// The same for the options of the policy, which would count as foreign ones, and leave the network open.
const OF_POLICY: [(&str, &str); 2] = [
    (keys::POLICY, "unknown option; did you mean weft.policy?"),
    (keys::ALLOW, "unknown option; did you mean weft.allow?"),
];
const SIMILAR_TO_POLICY: f64 = 0.9;

/// Rejects options that no overlay network has or applies. Only for networks that are being created: earlier releases stored them.
pub fn check_names(options: &BTreeMap<String, String>) -> Result<(), DriverError> {
    check_added(options, is_internal(options))
}

fn check_added(options: &BTreeMap<String, String>, is_internal: bool) -> Result<(), DriverError> {
    bridge_options::check(options, is_internal)?;
    for (option, value) in options {
        let is_meant = |(known, _): &&(&str, &str)| {
            known != option && strsim::jaro(&option.to_lowercase(), known) > SIMILAR_TO_POLICY
        };
        if let Some((_, expected)) = OF_POLICY.iter().find(is_meant) {
            return Err(DriverError::Option {
                option: option.clone(),
                value: value.clone(),
                expected,
            });
        }
    }
    let is_known =
        |option: &str| is_foreign_option(option) || KNOWN.iter().any(|(known, _)| *known == option);
    let Some((option, value)) = options.iter().find(|(option, _)| !is_known(option)) else {
        return Ok(());
    };
    let similarity = |known: &str| strsim::jaro(&option.to_lowercase(), known);
    let closest = KNOWN
        .iter()
        .map(|(known, answer)| (similarity(known), *answer))
        .filter(|(similarity, _)| *similarity > SIMILAR)
        .max_by(|(one, _), (other, _)| one.total_cmp(other));
    Err(DriverError::Option {
        option: option.clone(),
        value: value.clone(),
        expected: closest.map_or(
            "unknown option; an overlay network has mtu, vxlan_port, vxlanid_list and encrypted",
            |(_, answer)| answer,
        ),
    })
}

/// Rejects new options that no network has, and changes that a running network cannot follow.
pub fn check_changes(
    network: &NetworkRecord,
    options: &BTreeMap<String, String>,
) -> Result<(), DriverError> {
    let mut changed = options.clone();
    changed.retain(|name, value| network.options.get(name) != Some(value));
    check_added(&changed, is_internal(options))?;
    let reason = "this option cannot change, because nodes with different ports would not reach each other: create another network";
    reject_change(network, options, |name| name == "vxlan_port", reason)?;
    let is_decrypted = is_encrypted(&network.options) && !is_encrypted(options);
    let reason = "the encryption cannot be turned off: create another network";
    reject_change(
        network,
        options,
        |name| is_decrypted && name == ENCRYPTED_OPTION,
        reason,
    )?;
    let is_hidden = changed
        .get(MTU_OPTIONS[1])
        .is_some_and(|value| Some(value) != mtu_option(options));
    let reason = "the option mtu has priority: change or remove that one";
    reject_change(
        network,
        options,
        |name| is_hidden && name == MTU_OPTIONS[1],
        reason,
    )
}

/// Returns the tunnel settings of a network on this underlay.
pub fn settings(
    options: &BTreeMap<String, String>,
    underlay: Underlay,
) -> Result<TunnelSettings, DriverError> {
    let mut settings = parse(options, underlay.settings())?;
    if wireguard_node(underlay.vtep).is_some() {
        // The option may be from before the encryption. The WireGuard interface would drop larger packets.
        settings.mtu = settings.mtu.min(underlay.settings().mtu);
    }
    Ok(settings)
}

/// Parses the options of the overlay driver; ignores others, such as the allocator's `vxlanid_list`.
fn parse(
    options: &BTreeMap<String, String>,
    mut settings: TunnelSettings,
) -> Result<TunnelSettings, DriverError> {
    for (option, value) in options {
        let wrong = |expected| DriverError::Option {
            option: option.clone(),
            value: value.clone(),
            expected,
        };
        match option.as_str() {
            name if MTU_OPTIONS.contains(&name) => {
                let mtu = value.parse().ok();
                let fits =
                    |mtu: &u32| (TunnelSettings::MTU_MIN..=TunnelSettings::MTU_MAX).contains(mtu);
                settings.mtu = mtu
                    .filter(fits)
                    .ok_or_else(|| wrong("expected an MTU from 1280 to 65485"))?;
            }
            "vxlan_port" => {
                settings.port = TunnelSettings::read_port(value).ok_or_else(|| {
                    wrong("expected a UDP port from 1024 to 49151, or 0 for the default")
                })?;
            }
            ENCRYPTED_OPTION if !["", "true", "false"].contains(&value.as_str()) => {
                return Err(wrong("expected true, false or no value"));
            }
            _ => {}
        }
    }
    Ok(settings)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_option_is_rejected_with_the_most_similar_one() {
        let check = |option: &str| {
            let options = BTreeMap::from([(option.to_owned(), "4790".to_owned())]);
            check_names(&options).map_err(|error| error.to_string())
        };

        for known in [
            "mtu",
            "vxlan_port",
            "vxlanid_list",
            "encrypted",
            "com.docker.network.driver.mtu",
            "com.docker.network.enable_ipv6",
            "org.example.owner",
            "weft.policy",
            "weft.allow",
            "weft.labels",
        ] {
            assert_eq!(check(known), Ok(()), "{known}");
        }
        for (misspelt, meant) in [
            ("vxlan-port", "did you mean vxlan_port?"),
            ("VXLAN_PORT", "did you mean vxlan_port?"),
            ("vxlanid-list", "did you mean vxlanid_list?"),
            ("weft.polcy", "did you mean weft.policy?"),
            ("Weft.Allow", "did you mean weft.allow?"),
            ("MTU", "did you mean mtu?"),
            ("encryption", "did you mean encrypted?"),
            ("colour", "mtu, vxlan_port, vxlanid_list and encrypted"),
        ] {
            let refused = check(misspelt).unwrap_err();
            assert!(refused.contains(meant), "{refused}");
        }
    }

    #[test]
    fn vxlan_port_defaults_to_4789_and_accepts_registered_ports() {
        let port = |text: &str| {
            let options = BTreeMap::from([("vxlan_port".to_owned(), text.to_owned())]);
            parse(&options, TunnelSettings::default()).map(|settings| settings.port)
        };

        let usual = parse(&BTreeMap::new(), TunnelSettings::default());

        assert_eq!(usual.map(|settings| settings.port).ok(), Some(4_789));
        for (text, wanted) in [("0", 4_789), ("1024", 1_024), ("49151", 49_151)] {
            assert_eq!(port(text).ok(), Some(wanted), "{text}");
        }
        for text in ["1023", "49152", "65536", "-1", ""] {
            assert!(
                matches!(port(text), Err(DriverError::Option { .. })),
                "{text}"
            );
        }
    }
}
