//! The nftables rules that accept tunnel packets only from members.

use super::{nft::netlink as nftables, *};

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
            "udp dport 4789 @th,96,24 0x1000 ip saddr != @n1-vni4096-port4789-ip4 counter packets 0 bytes 0 drop",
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
fn new_filters_and_members_are_written_without_replacing_or_reading_the_table() {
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
        let table = nftables::Attributes::default().text(nftables::TABLE, "weft");
        nftables::change(&[(
            nftables::NftMessageType::NewChain,
            table.clone().text(3, "marker"),
        )])
        .await
        .unwrap();
        let changed = Arc::<tokio::sync::Notify>::default();
        let _listener = nftables::listen("weft", changed.clone()).unwrap();

        set(2, first.clone()).await;
        set(1, second.clone()).await;

        nftables::check(&[(nftables::NftMessageType::NewRule, table.text(2, "marker"))])
            .await
            .unwrap();
        let notified = tokio::time::timeout(Duration::from_millis(200), changed.notified());
        assert!(notified.await.is_err());
        filters.forget().await;
        assert_eq!(filters.list(NetworkId(1)).await.unwrap()[&Vni::MAX], second);
        assert_eq!(filters.list(NetworkId(2)).await.unwrap()[&Vni::MAX], first);
    });
}

fn nft(arguments: &[&str]) -> String {
    let ran = std::process::Command::new("nft").args(arguments).output();
    String::from_utf8(ran.unwrap().stdout).unwrap()
}
