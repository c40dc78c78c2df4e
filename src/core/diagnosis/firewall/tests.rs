//! Rules that the tests with real firewalls do not have.

use proptest::prelude::*;
use serde_json::json;

use super::*;

#[test]
fn packet_is_dropped_only_if_no_rule_can_accept_it() {
    for (rules, is_dropped) in [
        ("", true),
        ("-A INPUT -p udp -m udp --dport 4789 -j ACCEPT", false),
        ("-A INPUT -p tcp -m tcp --dport 4789 -j ACCEPT", true),
        (
            "-A INPUT -p udp -m multiport --dports 1,4000:5000 -j ACCEPT",
            false,
        ),
        ("-A INPUT -p udp -m udp ! --dport 4789 -j ACCEPT", true),
        ("-A INPUT -s 192.0.2.0/24 -i eth+ -j ACCEPT", false),
        ("-A INPUT -s 192.0.3.0/24 -j ACCEPT", true),
        (
            "-A INPUT -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT",
            true,
        ),
        ("-A INPUT -m set --match-set friends src -j ACCEPT", false),
        (
            "-A INPUT -m limit --limit 3/min -j DROP\n-A INPUT -j ACCEPT",
            false,
        ),
        ("-A INPUT -j LOG --log-prefix \"x\"", true),
        (
            "-A INPUT -m comment --comment \"a \\\" -j ACCEPT\" -j DROP",
            true,
        ),
        (
            "-A INPUT -j own\n-A INPUT -j ACCEPT\n-A own -j RETURN",
            false,
        ),
        (
            "-A INPUT -g own\n-A INPUT -j ACCEPT\n-A own -j RETURN",
            true,
        ),
        (
            "-A INPUT -j own\n-A INPUT -j ACCEPT\n-A own -j REJECT",
            true,
        ),
        ("-A INPUT -j own\n-A own -j own", false),
    ] {
        let saved = format!("*filter\n:INPUT DROP [0:0]\n:own - [0:0]\n{rules}\nCOMMIT");
        let mut firewall = Firewall::default();

        firewall.add_iptables("iptables", Family::V4, &saved);

        assert_eq!(
            !firewall.dropping(&packet()).is_empty(),
            is_dropped,
            "{rules}"
        );
    }
}

#[test]
fn sets_and_verdict_maps_are_read_and_names_are_quoted() {
    let port = json!({"payload": {"protocol": "udp", "field": "dport"}});
    let in_set = json!([{"match": {"op": "==", "left": port, "right": "@open"}}, {"accept": null}]);
    let mapped = json!([{"vmap": {"key": port, "data": {"set": [[4789, {"accept": null}]]}}}]);
    let dropping = |expr: &serde_json::Value, open| {
        let object = |mut more: serde_json::Value| {
            (more["family"], more["table"]) = ("inet".into(), "a;b".into());
            more
        };
        let listed = json!({"nftables": [
            {"chain": object(json!({"name": "in", "hook": "input", "policy": "drop"}))},
            {"set": object(json!({"name": "open", "elem": [{"range": [1, open]}]}))},
            {"rule": object(json!({"chain": "in", "expr": expr}))},
        ]});
        let mut firewall = Firewall::default();
        firewall.add_nftables(&listed.to_string()).unwrap();
        firewall.dropping(&packet())
    };

    assert_eq!(
        (dropping(&in_set, 5_000), dropping(&mapped, 1)),
        (vec![], vec![])
    );
    assert_eq!(
        dropping(&in_set, 4_000)[0].command([packet().port].into_iter()),
        "nft insert rule inet 'a;b' in udp dport 4789 accept"
    );
}

#[test]
fn relayed_packet_is_a_reply_without_a_socket() {
    for (accepted, is_dropped) in [
        ("-m conntrack --ctstate ESTABLISHED", false),
        ("-p udp -m udp --sport 9338", false),
        ("-o eth0", false),
        ("-o lo", true),
        ("-p udp -m udp --dport 9338", true),
        ("-m owner --uid-owner 0", true),
    ] {
        let saved = format!("*filter\n:OUTPUT DROP [0:0]\n-A OUTPUT {accepted} -j ACCEPT");
        let mut firewall = Firewall::default();
        firewall.add_iptables("iptables", Family::V4, &saved);

        let findings = firewall.relay_findings(9338, &["192.0.2.2:61000".parse().unwrap()]);

        assert_eq!(findings.len(), usize::from(is_dropped), "{accepted}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: proptest::test_runner::RngSeed::Fixed(1),
        ..ProptestConfig::default()
    })]

    #[test]
    fn no_text_causes_a_panic(line in r#"(-A INPUT|:é?| -[jgmps]| !| --dport| "|\\| é| 1:|\n){0,12}"#) {
        let mut firewall = Firewall::default();

        firewall.add_iptables("iptables", Family::V4, &format!("*filter\n:INPUT DROP\n{line}"));

        prop_assert!(firewall.dropping(&packet()).len() <= 1);
    }
}

fn packet() -> IncomingPacket {
    IncomingPacket {
        port: "4789/udp".parse().unwrap(),
        family: Family::V4,
        interface: Some("eth0".to_owned()),
        source: Some([192, 0, 2, 2].into()),
        destination: Some([192, 0, 2, 1].into()),
    }
}
