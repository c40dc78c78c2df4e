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
        let firewall = iptables(rules);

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
fn sender_is_counted_only_on_the_way_of_its_packet() {
    let limit = "-A INPUT -p udp -m udp --dport 4789 -m recent --set --name DEFAULT";
    for (rules, is_counted) in [
        (limit.to_owned(), true),
        (limit.replace("4789", "22"), false),
        (limit.replace("--set", "--rcheck"), false),
        (format!("-A INPUT -s 192.0.2.2 -j ACCEPT\n{limit}"), false),
        (
            format!("-A INPUT -m mark --mark 1 -j ACCEPT\n{limit}"),
            true,
        ),
        (
            "-A INPUT -j own\n-A own -m hashlimit --hashlimit-name a -j DROP".to_owned(),
            true,
        ),
        (
            format!(
                "*raw\n:PREROUTING ACCEPT [0:0]\n{}",
                limit.replace("INPUT", "PREROUTING")
            ),
            true,
        ),
        ("-A INPUT -j SET --add-set seen src".to_owned(), true),
        ("-A INPUT -m limit --limit 3/min -j LOG".to_owned(), false),
        ("-A INPUT -m limit --limit 3/min -j own".to_owned(), false),
        (
            "-A INPUT -m limit --limit 3/min --limit-burst 9 -j ACCEPT".to_owned(),
            true,
        ),
        (
            "-A INPUT -m limit --limit 3/sec -j ACCEPT".to_owned(),
            false,
        ),
    ] {
        assert_eq!(
            iptables(&rules).counts_sender(&packet()),
            is_counted,
            "{rules}"
        );
    }
}

#[test]
fn statistics_logs_and_fast_limits_are_no_limits_for_probes() {
    let sender = json!({"payload": {"protocol": "ip", "field": "saddr"}});
    let update = json!({"set": {"op": "update", "elem": sender, "set": "@seen"}});
    let lookup = json!({"match": {"op": "==", "left": sender, "right": "@seen"}});
    let limit = |per: &str| json!({"limit": {"rate": 3, "burst": 5, "per": per}});
    for (first, second, is_counted) in [
        (json!([limit("minute"), {"accept": null}]), json!([]), true),
        (json!([limit("second"), {"accept": null}]), json!([]), false),
        (json!([limit("minute"), {"log": null}]), json!([]), false),
        (json!([update]), json!([]), false),
        (json!([update, {"drop": null}]), json!([]), true),
        (json!([update]), json!([lookup, {"drop": null}]), true),
    ] {
        let listed = json!({"nftables": [
            {"chain": {"family": "inet", "table": "t", "name": "early", "hook": "prerouting"}},
            {"rule": {"family": "inet", "table": "t", "chain": "early", "expr": first}},
            {"rule": {"family": "inet", "table": "t", "chain": "early", "expr": second}},
        ]});
        let mut firewall = Firewall::default();

        firewall.add_nftables(&listed.to_string()).unwrap();

        assert_eq!(firewall.counts_sender(&packet()), is_counted, "{listed}");
    }
}

#[test]
fn opening_for_all_senders_follows_the_bans() {
    let ban = "-A INPUT -j LOG\n-A INPUT -s 198.51.100.1 -j";
    for (rules, place) in [
        (format!("{ban} DROP"), "-A INPUT"),
        (format!("{ban} DROP\n-A INPUT -j REJECT"), "-I INPUT 3"),
        (
            format!("{ban} own\n-A INPUT -j own\n-A own -j DROP"),
            "-I INPUT 3",
        ),
        (
            "-A INPUT -j own\n-A own -s 198.51.100.1 -j DROP\n-A own -j DROP".to_owned(),
            "-I own 2",
        ),
    ] {
        let command = opening_for_all(&rules);

        let expected = format!("iptables -t filter {place} -p udp --dport 4789 -j ACCEPT");
        assert_eq!(command, Some(expected), "{rules}");
    }
}

#[test]
fn no_opening_precedes_a_ban_or_follows_a_trap() {
    let closed = "-A INPUT -p udp --dport 4789 -j DROP";
    for rules in [
        format!("{closed}\n-A INPUT -s 198.51.100.1 -j DROP"),
        format!("{closed}\n-A INPUT -j own\n-A own -s 198.51.100.1 -j REJECT"),
        "-A INPUT -j SET --add-set banned src".to_owned(),
    ] {
        assert_eq!(opening_for_all(&rules), None, "{rules}");
    }
}

#[test]
fn ufw_owns_only_the_packets_that_reach_its_rules() {
    for (chain, is_ufw) in [("ufw-before-input", false), ("ufw-user-input", true)] {
        let firewall = iptables(&format!(":{chain} - [0:0]\n-A INPUT -j {chain}"));

        assert_eq!(firewall.dropping(&packet()) == [FirewallOwner::Ufw], is_ufw);
    }
}

#[test]
fn firewalld_keeps_its_runtime_rules() {
    let command = FirewallOwner::Firewalld { zone: None }.command([packet().port].into_iter());

    assert_eq!(
        command,
        "firewall-cmd --add-port=4789/udp && firewall-cmd --permanent --add-port=4789/udp"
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

fn opening_for_all(rules: &str) -> Option<String> {
    let firewall = iptables(rules);
    let packet = packet();
    let opening = Opening {
        port: packet.port,
        peers: Vec::new(),
        is_reply: false,
    };
    firewall.opening_command(&firewall.dropping(&packet)[0], &[(opening, &packet)])
}

fn iptables(rules: &str) -> Firewall {
    let saved = format!("*filter\n:INPUT DROP [0:0]\n:own - [0:0]\n{rules}\nCOMMIT");
    let mut firewall = Firewall::default();
    firewall.add_iptables("iptables", Family::V4, &saved);
    firewall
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
