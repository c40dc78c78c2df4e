//! The nftables rules that accept tunnel packets only from members.

use super::{
    nft::{Chain, Hook, Rule, Table, TableFamily, vtep_rules::RuleLayout},
    *,
};

/// What `nft list ruleset` printed on a node of release 0.2.0 in a cluster of two, over IPv4 and over IPv6. Each comes with the
/// other node's address in the plain network 1 and in the encrypted network 2.
const RELEASED: [(&str, [&str; 2]); 2] = [
    (
        include_str!("rules-0.2.0/ipv4.nft"),
        ["192.0.2.2", "fd77:6566:7477:6700:fd2f:703b:3f11:9212"],
    ),
    (
        include_str!("rules-0.2.0/ipv6.nft"),
        ["2001:db8::2", "fd77:6566:7477:6700:9bd9:5a70:c1e0:c15c"],
    ),
];

#[test]
#[ignore = "needs root and nft"]
fn rules_after_a_stop_are_those_of_release_0_2_0() {
    for (ruleset, members) in RELEASED {
        in_a_namespace(async move |_place| {
            let (filters, _works) = VtepAllowlists::open().await;

            for (network, vni, allowlist) in released_filters(members) {
                filters.set(network, vni, Some(allowlist)).await.unwrap();
            }
            filters.set_layout(RuleLayout::Flat).await.unwrap();

            assert_eq!(nft(&["list", "ruleset"]), ruleset);
        });
    }
}

#[test]
#[ignore = "needs root and nft"]
fn rules_of_release_0_2_0_are_adopted_without_a_change() {
    for (ruleset, members) in RELEASED {
        in_a_namespace(async move |_place| {
            nft(&[ruleset]);
            // Objects that are created again get new handles.
            let before = nft(&["--handle", "list", "ruleset"]);

            let (filters, _works) = VtepAllowlists::open().await;
            filters
                .keep_only(&[1, 2].map(NetworkId).into())
                .await
                .unwrap();
            for (network, vni, allowlist) in released_filters(members) {
                assert_eq!(filters.list(network).await.unwrap()[&vni], allowlist);
                filters.set(network, vni, Some(allowlist)).await.unwrap();
            }

            assert_eq!(nft(&["--handle", "list", "ruleset"]), before);
        });
    }
}

#[test]
#[ignore = "needs root and nft"]
fn packet_passes_as_many_rules_with_200_networks_as_with_one() {
    in_a_namespace(async |place| {
        let kernel = open(&place).await;
        kernel
            .start_guard(Vtep([192, 0, 2, 9].into()))
            .await
            .unwrap();
        let mut counts = Vec::new();

        for network in 1..=200 {
            let allowlist = VtepAllowlist {
                port: 4789,
                members: [Vtep([192, 0, 2, 1].into())].into(),
                is_encrypted: true,
            };
            let (id, vni) = (NetworkId(network), vni(4095 + network));
            kernel
                .allowlists
                .set(id, vni, Some(allowlist))
                .await
                .unwrap();
            kernel.guard.set_tunnel(id, vni, Some(4789)).await;
            if [1, 200].contains(&network) {
                // Each pair is a chain, and a part of the rule at which a packet of the last network leaves it.
                let tunnel = format!("vni{vni}-port4789");
                let way = [
                    ("weft input", "goto input-port4789"),
                    ("weft input-port4789", &tunnel),
                    (&format!("weft input-{tunnel}"), "ip6 saddr"),
                    ("weft output", "goto output-port4789"),
                    ("weft output-port4789", &tunnel),
                    ("weft-guard tags", "goto tags-port4789"),
                    ("weft-guard tags-port4789", &format!("7000:{network:x}0")),
                ];
                counts.push(way.map(|(chain, exit)| {
                    let listed = nft(&["--handle", &format!("list chain inet {chain}")]);
                    let lines = listed.lines().filter(|line| line.contains("# handle"));
                    let mut rules = lines.filter(|line| line.starts_with("\t\t"));
                    rules.position(|rule| rule.contains(exit))
                }));
            }
        }

        assert_eq!(counts, [[0, 0, 2, 0, 0, 0, 0].map(Some); 2]);
    });
}

#[test]
#[ignore = "needs root and nft"]
fn host_has_as_many_rules_in_200_networks_as_in_one() {
    in_a_namespace(async |_place| {
        let link = HostLink {
            allowed: Some(["tcp/9100".parse().unwrap()].into()),
            ..HostLink::default()
        };
        let mut rules = HostRules::default();
        let mut counts = Vec::new();

        for networks in [1, 200] {
            let links = (0..networks).map(|number| (format!("weft-n{number}"), link.clone()));
            rules.set(links.collect(), &Arc::default()).await.unwrap();
            counts.push(rules.count().await.unwrap());
        }

        assert_eq!(counts, [(11, 11); 2]);
        let saved = nft(&["list", "table", "inet", "weft-host"]);
        assert!(saved.contains("\"weft-n199\" . tcp . 9100"), "{saved}");
        nft(&[&format!("delete table inet weft-host\n{saved}")]);
    });
}

#[test]
#[ignore = "needs root and nft"]
fn packets_keep_their_filter_and_their_tag_while_networks_are_added() {
    in_a_namespace(async |place| {
        let kernel = open(&place).await;
        let local = IpAddr::from([127, 0, 0, 1]);
        kernel.start_guard(Vtep(local)).await.unwrap();
        let add = async |network: u32, members: &[Vtep]| {
            let allowlist = VtepAllowlist {
                port: 4789,
                members: members.iter().copied().collect(),
                is_encrypted: false,
            };
            let (id, vni) = (NetworkId(network), vni(4095 + network));
            let set = kernel.allowlists.set(id, vni, Some(allowlist)).await;
            set.unwrap();
            kernel.guard.set_tunnel(id, vni, Some(4789)).await;
        };
        add(1, &[Vtep(local)]).await;
        add(2, &[]).await;
        nft(&[
            "add table inet seen; add counter inet seen tagged; add counter inet seen others
            add chain inet seen last { type filter hook input priority 320; }
            add rule inet seen last @th,96,24 4096 meta priority 7000:10 counter name tagged accept
            add rule inet seen last udp dport 4789 counter name others",
        ]);
        let up = std::process::Command::new("ip")
            .args(["link", "set", "lo", "up"])
            .status();
        assert!(up.unwrap().success());
        let socket = std::net::UdpSocket::bind((local, 4789)).unwrap();
        let (_running, stopped) = std::sync::mpsc::channel::<()>();
        std::thread::spawn(move || {
            while stopped.try_recv() == Err(std::sync::mpsc::TryRecvError::Empty) {
                for vni in [0, 1] {
                    let header = [8, 0, 0, 0, 0, 0x10, vni, 0];
                    socket.send_to(&header, (local, 4789)).unwrap();
                }
            }
        });

        for network in 3..=200 {
            add(network, &[]).await;
        }

        let [tagged, others] =
            ["tagged", "others"].map(|name| nft(&["list counter inet seen", name]));
        assert!(!tagged.contains("packets 0 "), "{tagged}");
        assert!(others.contains("packets 0 "), "{others}");
    });
}

#[test]
#[ignore = "needs root and nft"]
fn rules_of_release_0_2_0_are_indexed_at_the_start_and_can_be_saved_and_loaded() {
    let (ruleset, members) = RELEASED[0];
    in_a_namespace(async move |place| {
        nft(&[ruleset]);
        let kernel = open(&place).await;

        kernel
            .start_guard(Vtep([192, 0, 2, 9].into()))
            .await
            .unwrap();

        let tags = nft(&["list", "chain", "inet", "weft-guard", "tags-port4789"]);
        assert!(
            tags.contains("map { 4096 : 7000:10, 4097 : 7000:20 }"),
            "{tags}"
        );
        let saved = nft(&["list", "table", "inet", "weft"]);
        assert!(saved.contains("goto output-vni4097-port4789"), "{saved}");
        nft(&[&format!("delete table inet weft\n{saved}")]);
        let (filters, _works) = VtepAllowlists::open().await;
        for (network, vni, allowlist) in released_filters(members) {
            assert_eq!(filters.list(network).await.unwrap()[&vni], allowlist);
        }
    });
}

#[test]
#[ignore = "needs root and nft"]
fn source_filters_are_readable_nft_rules_and_restored_after_a_flush() {
    in_a_namespace(async |place| {
        let kernel = open(&place).await;
        reconcile(&kernel, NETWORK, &plane(2, 1450)).await.unwrap();
        let before = nft(&["list", "table", "inet", "weft"]);
        for line in [
            "elements = { 192.0.2.1, 192.0.2.2 }",
            "type filter hook input priority filter - 10; policy accept;",
            "udp dport 4789 goto input-port4789",
            "@th,96,24 vmap { 4096 : goto input-vni4096-port4789 }",
            "ip saddr != @n1-vni4096-port4789-ip4 counter packets 0 bytes 0 drop",
        ] {
            assert!(before.contains(line), "{line}: {before}");
        }

        // Wait until there are no more notifications about our own changes.
        while tokio::time::timeout(Duration::from_millis(200), kernel.changed())
            .await
            .is_ok()
        {}

        nft(&["flush", "ruleset"]);

        let changed = tokio::time::timeout(SOON, kernel.changed()).await;
        assert_eq!(changed, Ok(NETWORK));
        reconcile(&kernel, NETWORK, &plane(2, 1450)).await.unwrap();
        assert_eq!(nft(&["list", "ruleset"]), before);
        reconcile(&kernel, NETWORK, &DataplaneState::default())
            .await
            .unwrap();
        assert_eq!(nft(&["list", "ruleset"]), "");
    });
}

#[test]
#[ignore = "needs root"]
fn new_filters_and_members_are_written_without_replacing_the_table() {
    in_a_namespace(async |_place| {
        let (filters, works) = VtepAllowlists::open().await;
        works.unwrap();
        let allowlist = |members: [&str; 2]| VtepAllowlist {
            port: 4789,
            members: members.map(|ip| Vtep(ip.parse().unwrap())).into(),
            is_encrypted: true,
        };
        let (first, second) = (
            allowlist(["10.1.0.1", "fd00::1"]),
            allowlist(["10.1.0.2", "fd00::2"]),
        );
        let set = async |network, allowlist| {
            filters
                .set(NetworkId(network), Vni::MAX, Some(allowlist))
                .await
                .unwrap();
        };
        set(1, first.clone()).await;
        // A replacement of the table would delete this chain, and the check below would fail.
        let table = Table::new(TableFamily::Inet, "weft");
        let marker = Chain::filter("marker", Hook::Input, 0);
        table
            .transaction()
            .add_chain(&marker)
            .commit()
            .await
            .unwrap();

        set(2, first.clone()).await;
        set(1, second.clone()).await;

        let mut transaction = table.transaction();
        transaction
            .add_rule(&marker, Rule::new())
            .check()
            .await
            .unwrap();
        filters.invalidate_cache().await;
        assert_eq!(filters.list(NetworkId(1)).await.unwrap()[&Vni::MAX], second);
        assert_eq!(filters.list(NetworkId(2)).await.unwrap()[&Vni::MAX], first);
    });
}

fn released_filters(members: [&str; 2]) -> [(NetworkId, Vni, VtepAllowlist); 2] {
    let allowlist = |member: &str, is_encrypted| VtepAllowlist {
        port: 4789,
        members: [Vtep(member.parse().unwrap())].into(),
        is_encrypted,
    };
    [
        (NetworkId(1), vni(4096), allowlist(members[0], false)),
        (NetworkId(2), vni(4097), allowlist(members[1], true)),
    ]
}
