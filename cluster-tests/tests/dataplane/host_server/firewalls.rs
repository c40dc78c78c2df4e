//! The firewall of the host decides about both ports in the same way.

use anyhow::ensure;
use cluster_tests::cluster::Namespace;

use super::{Lab, addresses, compare, exchange, failures, run};
use crate::{
    diagnosis::{START_FIREWALLD, START_UFW, with_firewalls},
    servers::connect,
};

/// Each has a name, a script, and whether it leaves the ports open. The nodes are in `192.0.2.0/30`.
const RULES: [(&str, &str, bool); 5] = [
    ("no firewall", "true", true),
    (
        "stateful iptables in both directions",
        "iptables-nft -A INPUT -s 192.0.2.0/30 -j ACCEPT; iptables-nft -A OUTPUT -d 192.0.2.0/30 -j ACCEPT
        for program in iptables-nft ip6tables-nft; do
            for chain in INPUT OUTPUT; do
                $program -A $chain -p ipv6-icmp -j ACCEPT
                $program -A $chain -m conntrack --ctstate ESTABLISHED,RELATED -j ACCEPT
            done
            for protocol in tcp udp; do for port in 8080 9080; do
                $program -A INPUT -p $protocol --dport $port -m conntrack --ctstate NEW -j ACCEPT
            done; done
            for chain in INPUT OUTPUT FORWARD; do $program -P $chain DROP; done
        done",
        true,
    ),
    (
        "iptables drops new connections",
        "for program in iptables-nft ip6tables-nft; do for protocol in tcp udp; do for port in 8080 9080; do
            $program -A INPUT -p $protocol --dport $port -m conntrack --ctstate NEW -j DROP
        done; done; done",
        false,
    ),
    (
        "stateful nftables in both directions",
        "nft 'table inet own {
            chain input { type filter hook input priority 0; policy drop; ip saddr 192.0.2.0/30 accept; meta l4proto ipv6-icmp accept
                ct state established,related accept; ct state new th dport { 8080, 9080 } accept; }
            chain output { type filter hook output priority 0; policy drop; ip daddr 192.0.2.0/30 accept; meta l4proto ipv6-icmp accept
                ct state established,related accept; }
            chain forward { type filter hook forward priority 0; policy drop; }
        }'",
        true,
    ),
    (
        "nftables drops new connections",
        "nft 'table inet own { chain input { type filter hook input priority 0; ct state new th dport { 8080, 9080 } drop; }; }'",
        false,
    ),
];
const REMOVE_RULES: &str = "for table in 'inet own' 'ip filter' 'ip6 filter'; do nft \"add table $table; delete table $table\"; done";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root, ip, nft, iptables, D-Bus and the programs of .ci/tools"]
async fn firewalls_treat_both_ports_alike() -> anyhow::Result<()> {
    let lab = Lab::start().await?;
    let host = lab.host(0)?;

    for (case, script, is_open) in RULES {
        run(host, script)?;
        check(&lab, case, 0, is_open)?;
        let empty = Namespace::create()?;
        let save = format!(
            "nft list ruleset | nsenter --net={} nft --file -",
            empty.path().display()
        );
        // nft cannot read the matches of iptables again.
        run(
            host,
            &if script.contains("iptables") {
                format!("{REMOVE_RULES}; {save}")
            } else {
                save
            },
        )?;
        run(host, REMOVE_RULES)?;
    }

    let trusted = "firewall-cmd --zone trusted --add-source 192.0.2.0/30";
    with_firewalls(lab.host(1)?, &format!("{START_FIREWALLD}\n{trusted}"))?;
    check(&lab, "firewalld", 1, false)?;
    let open =
        "for port in 8080 9080; do firewall-cmd --add-port $port/tcp --add-port $port/udp; done";
    with_firewalls(
        lab.host(1)?,
        &format!("{START_FIREWALLD}\n{trusted}; {open}"),
    )?;
    check(&lab, "firewalld with the ports", 1, true)?;

    with_firewalls(
        lab.host(0)?,
        &format!(
            "{START_UFW}; ufw allow from 192.0.2.0/30; ufw limit 8080/tcp; ufw limit 9080/tcp"
        ),
    )?;
    let accepted = compare("ufw limit", |port| {
        run(
            host,
            "for list in /proc/net/xt_recent/*; do echo / >$list; done",
        )?;
        let outside = lab.outside()?;
        Ok((0..8)
            .take_while(|_| connect(outside, (addresses(0)[0], port)).is_ok())
            .count())
    })?;
    ensure!(accepted == 5, "{accepted}");
    lab.cluster.end().await
}

fn check(lab: &Lab, case: &str, at: usize, is_open: bool) -> anyhow::Result<()> {
    for address in addresses(at) {
        let case = format!("{case}, {address}");
        if is_open {
            compare(&case, |port| exchange(lab.outside()?, (address, port)))?;
        } else {
            let failed = compare(&case, |port| failures(lab.outside()?, (address, port)))?;
            ensure!(failed.iter().all(Option::is_some), "{case}: {failed:?}");
        }
    }
    Ok(())
}
