//! Typed nftables rules, as `nft` lists them and as they act on packets.

use std::{
    fs::{File, read_to_string},
    io::ErrorKind,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
};

use rtnetlink::sys::{Socket, protocols::NETLINK_NETFILTER};
use tokio::{net::UdpSocket, sync::Notify, time::timeout};

use super::{
    nft::{
        Address, Chain, Hook, InterfaceName, Map, Protocol, Rule, Set, Table, TableFamily,
        operand::{self, constant},
        queue::PacketQueue,
    },
    *,
};

const INPUT: Chain = Chain::filter("input", Hook::Input, 0);

#[test]
#[ignore = "needs root and nft"]
fn address_condition_checks_the_packet_family_in_each_table_family() {
    in_a_namespace(async |_place| {
        let ingress = Hook::Ingress("lo".to_owned());
        for (family, name, hook, hook_name) in [
            (TableFamily::Ip, "ip", Hook::Forward, "hook forward"),
            (TableFamily::Ip6, "ip6", Hook::Output, "hook output"),
            (
                TableFamily::Inet,
                "inet",
                Hook::Postrouting,
                "hook postrouting",
            ),
            (
                TableFamily::Bridge,
                "bridge",
                Hook::Prerouting,
                "hook prerouting",
            ),
            (TableFamily::Netdev, "netdev", ingress, "hook ingress"),
        ] {
            let (table, chain) = (Table::new(family, "t"), Chain::filter("c", hook, 7));
            let v4 = Rule::new().if_equal(operand::source(), Ipv4Addr::BROADCAST);
            let v6 = Rule::new().if_equal(operand::destination(), Ipv6Addr::LOCALHOST);
            // Without the check of the family, `nft` prints raw offsets.
            for (rule, text, other_family) in [
                (
                    v4.accept(),
                    "ip saddr 255.255.255.255 accept",
                    TableFamily::Ip6,
                ),
                (v6.drop(), "ip6 daddr ::1 drop", TableFamily::Ip),
            ] {
                let mut transaction = table.transaction();
                transaction.reset_table().add_chain(&chain);
                let result = transaction.add_rule(&chain, rule).commit().await;

                if family == other_family {
                    assert_eq!(result.unwrap_err().kind(), ErrorKind::InvalidInput);
                } else {
                    result.unwrap();
                    assert_lines(&nft(&["list", "table", name, "t"]), &[hook_name, text]);
                }
            }
        }
    });
}

#[test]
#[ignore = "needs root and nft"]
fn conditions_and_actions_are_listed_in_the_syntax_of_nft() {
    in_a_namespace(async |_place| {
        let table = Table::new(TableFamily::Ip, "t");
        let (ports, interfaces) = (Set::new("ports"), Set::new("interfaces"));
        let port = operand::protocol().and(operand::destination_port());
        let published = Rule::new().if_destination_is_local().if_in(port, &ports);
        let member = Rule::new().if_in(operand::input_interface(), &interfaces);
        let gateway = constant(Ipv4Addr::new(192, 0, 2, 1));

        let mut transaction = table.transaction();
        transaction.reset_table().add_chain(&INPUT);
        transaction
            .add_set(&ports)
            .add_elements(&ports, [(Protocol::TCP, 80)]);
        transaction
            .add_set(&interfaces)
            .add_elements(&interfaces, [InterfaceName::new("w0")]);
        transaction.add_rule(&INPUT, published.no_track());
        transaction.add_rule(&INPUT, member.duplicate(gateway, 1));
        transaction.commit().await.unwrap();

        assert_lines(
            &nft(&["list", "ruleset"]),
            &[
                "type inet_proto . inet_service",
                "elements = { tcp . 80 }",
                "elements = { \"w0\" }",
                "fib daddr type local meta l4proto . th dport @ports notrack",
                "iifname @interfaces dup to 192.0.2.1 device \"lo\"",
            ],
        );
    });
}

#[test]
#[ignore = "needs root and nft"]
fn nat_follows_a_map_in_another_namespace() {
    let v4 = |last| Ipv4Addr::new(192, 0, 2, last);
    let v6 = |last: u8| Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, last.into());
    in_a_namespace(async move |place| check_nat(&place, TableFamily::Ip, v4).await);
    in_a_namespace(async move |place| check_nat(&place, TableFamily::Ip6, v6).await);
    in_a_namespace(async move |place| check_nat(&place, TableFamily::Inet, v4).await);
    in_a_namespace(async move |place| check_nat(&place, TableFamily::Inet, v6).await);
}

/// A client in the test's namespace sends to a service address. The other namespace translates it to its own addresses.
async fn check_nat<A>(place: &TempDir, family: TableFamily, address: impl Fn(u8) -> A)
where
    A: Address + Copy + Into<IpAddr>,
{
    let [client, service, plain_service, first, second, gateway] = [1, 2, 3, 4, 5, 6].map(address);
    let others = [service, plain_service, first, second, gateway].map(Into::into);
    let other = OtherHost::connect(place, client.into(), &others).await;
    let table = other.table(family);
    let slots = Map::<(A, u32), (A, u16)>::new("slots");
    let prerouting = Chain::nat("prerouting", Hook::Prerouting, -110);
    let input = Chain::nat("input", Hook::Input, 100);
    let slot = operand::destination().and(operand::random(2));
    let udp = Rule::new().if_equal(operand::protocol(), Protocol::UDP);
    let to_plain = udp.clone().if_equal(operand::destination(), plain_service);
    let to_second = udp.clone().if_equal(operand::destination(), second);
    let entries = |backend| [0, 1].map(|slot| ((service, slot), (backend, 8080)));
    let mut transaction = table.transaction();
    transaction
        .reset_table()
        .add_chain(&prerouting)
        .add_chain(&input);
    transaction
        .add_set(&slots)
        .add_entries(&slots, entries(first));
    transaction.add_rule(&prerouting, udp.dnat_with_port(slot.map(&slots)));
    transaction.add_rule(&prerouting, to_plain.dnat(constant(first)));
    transaction.add_rule(&input, to_second.snat(constant(gateway)));
    transaction.commit().await.unwrap();
    let first_server = other.bind((first, 8080).into()).await;
    let second_server = other.bind((second, 8080).into()).await;

    let mapped = source_seen((service, 80).into(), &first_server).await;
    let plain = source_seen((plain_service, 8080).into(), &first_server).await;
    let mut transaction = table.transaction();
    transaction.delete_elements(&slots, [(service, 0), (service, 1)]);
    transaction
        .add_entries(&slots, entries(second))
        .commit()
        .await
        .unwrap();
    let changed = source_seen((service, 81).into(), &second_server).await;

    assert_eq!(
        [mapped, plain, changed],
        [client, client, gateway].map(Into::into)
    );
    assert_eq!(nft(&["list", "ruleset"]), "");
    let [first, second, gateway]: [IpAddr; 3] = [first, second, gateway].map(Into::into);
    assert_lines(
        &other.run("nft list ruleset"),
        &[
            "daddr . numgen random mod 2 map @slots",
            &format!(" . 0x00000001 : {second} . 8080"),
            &format!("to {first}"),
            &format!("to {gateway}"),
        ],
    );
}

#[test]
#[ignore = "needs root and nft"]
fn bridge_and_netdev_rules_redirect_frames_to_the_host() {
    for (family, hook) in [
        (TableFamily::Bridge, Hook::Prerouting),
        (TableFamily::Netdev, Hook::Ingress("inner".to_owned())),
    ] {
        in_a_namespace(async move |place| {
            let [client, server] = [1, 2].map(|last| Ipv4Addr::new(192, 0, 2, last));
            let other = OtherHost::connect(&place, client.into(), &[]).await;
            other.run(&format!(
                "ip link add br0 address {} up type bridge",
                mac(2)
            ));
            other.run("ip link set inner master br0");
            other.run("ip address add 192.0.2.2/24 dev br0");
            // No interface has this MAC address, so only the rule can deliver the frame.
            run_words(&format!(
                "ip neighbour add {server} lladdr {} dev outer",
                mac(9)
            ));
            let (table, chain) = (other.table(family), Chain::filter("c", hook, -300));
            let macs = Map::new("macs");
            let key = operand::source_mac().and(operand::destination());
            let rule = Rule::new().set_destination_mac(key.map(&macs));

            let mut transaction = table.transaction();
            transaction.reset_table().add_chain(&chain).add_set(&macs);
            transaction.add_entries(&macs, [((mac(1), server), mac(2))]);
            transaction.add_rule(&chain, rule.set_packet_type_host());
            transaction.commit().await.unwrap();

            let socket = other.bind((server, 80).into()).await;
            assert_eq!(source_seen((server, 80).into(), &socket).await, client);
            let rule = "ether daddr set ether saddr . ip daddr map @macs meta pkttype set host";
            assert_lines(&other.run("nft list ruleset"), &[rule]);
        });
    }
}

#[test]
#[ignore = "needs root and nft"]
fn changes_of_a_table_leave_other_tables_alone() {
    in_a_namespace(async |_place| {
        nft(&["table inet other { set s { type ipv4_addr; }; chain c { counter; }; }"]);
        nft(&["table ip own { set s { type ipv4_addr; }; chain c { counter; }; }"]);
        let before = nft(&["--handle", "list", "ruleset"]);
        let table = Table::new(TableFamily::Inet, "own");
        let mut transaction = table.transaction();
        transaction
            .reset_table()
            .add_chain(&INPUT)
            .add_set(&Set::<u16>::new("ports"));
        transaction.add_rule(&INPUT, Rule::new().count());

        transaction.commit().await.unwrap();
        assert_eq!(table.rule_count().await.unwrap(), 1);
        table
            .transaction()
            .flush_chain(&INPUT)
            .commit()
            .await
            .unwrap();
        assert_eq!(table.rule_count().await.unwrap(), 0);
        assert_eq!(table.set_names().await.unwrap(), ["ports"]);
        table.transaction().delete_table().commit().await.unwrap();

        assert_eq!(table.set_names().await.unwrap(), [""; 0]);
        assert_eq!(nft(&["--handle", "list", "ruleset"]), before);
    });
}

#[test]
#[ignore = "needs root"]
fn single_entries_of_a_large_map_change_atomically() {
    in_a_namespace(async |_place| {
        let table = Table::new(TableFamily::Inet, "t");
        let map = Map::<(Ipv6Addr, u16), Mac>::new("m");
        let key = |port| (Ipv6Addr::LOCALHOST, port);
        let mut expected: BTreeMap<_, _> = (0..5_000).map(|port| (key(port), mac(1))).collect();
        let mut transaction = table.transaction();
        transaction
            .reset_table()
            .add_set(&map)
            .add_entries(&map, expected.clone());
        transaction.commit().await.unwrap();

        let mut failing = table.transaction();
        failing
            .delete_elements(&map, [key(1), key(6_000)])
            .add_entries(&map, [(key(7_000), mac(2))]);
        let error = failing.commit().await.unwrap_err();
        table
            .transaction()
            .delete_elements(&map, [key(2)])
            .check()
            .await
            .unwrap();
        table
            .transaction()
            .delete_elements(&map, [key(3)])
            .commit()
            .await
            .unwrap();

        assert_eq!(error.kind(), ErrorKind::NotFound);
        expected.remove(&key(3));
        let entries = table.entries(&map).await.unwrap();
        assert_eq!(BTreeMap::from_iter(entries), expected);
        let mistyped = table.entries(&Set::<Ipv6Addr>::new("m")).await;
        assert_eq!(mistyped.unwrap_err().kind(), ErrorKind::InvalidData);
    });
}

#[test]
#[ignore = "needs root and nft"]
fn only_foreign_changes_of_the_table_are_notified() {
    in_a_namespace(async |place| {
        let other = OtherHost::connect(&place, [192, 0, 2, 1].into(), &[]).await;
        let table = other.table(TableFamily::Bridge);
        let changed = Arc::<Notify>::default();
        let _listener = table.listen(changed.clone()).await.unwrap();

        table.transaction().reset_table().commit().await.unwrap();
        other.run("nft add table bridge other; add table ip t");
        nft(&["add table bridge t"]);
        let unrelated = timeout(Duration::from_millis(200), changed.notified()).await;
        other.run("nft add chain bridge t c");

        assert!(unrelated.is_err());
        timeout(SOON, changed.notified()).await.unwrap();
    });
}

#[test]
#[ignore = "needs root"]
fn owned_table_stays_while_other_sockets_close() {
    in_a_namespace(async |_place| {
        let _closing = keep_closing_sockets();

        for round in 0..100 {
            let table = Table::new(TableFamily::Inet, "t");
            let mut transaction = table.transaction();
            transaction.add_owned_table().add_chain(&INPUT);
            transaction.add_rule(&INPUT, Rule::new().drop());
            transaction.commit().await.unwrap();
            // Lets the other threads finish closing.
            tokio::time::sleep(Duration::from_millis(5)).await;

            assert_eq!(table.rule_count().await.unwrap(), 1, "round {round}");
        }
    });
}

#[test]
#[ignore = "needs root"]
fn packet_queue_stays_while_other_sockets_close() {
    in_a_namespace(async |_place| {
        let _closing = keep_closing_sockets();

        for number in 0..500 {
            let namespace = File::open("/proc/thread-self/ns/net").unwrap();
            let _queue = PacketQueue::bind(namespace, number).await.unwrap();

            let queues = read_to_string("/proc/thread-self/net/netfilter/nfnetlink_queue").unwrap();
            let is_own = |line: &str| line.trim_start().starts_with(&format!("{number} "));
            assert!(queues.lines().any(is_own), "round {number}: {queues}");
        }
    });
}

/// Opens and closes sockets with the ports that the kernel chooses, until the result is dropped.
fn keep_closing_sockets() -> Arc<()> {
    let running = Arc::new(());
    for _ in 0..3 {
        let running = Arc::downgrade(&running);
        std::thread::spawn(move || {
            while running.strong_count() > 0 {
                Socket::new(NETLINK_NETFILTER).unwrap().bind_auto().unwrap();
            }
        });
    }
    running
}

/// A namespace whose interface `inner` is connected to `outer` in the namespace of the test.
struct OtherHost(PathBuf);

impl OtherHost {
    async fn connect(place: &TempDir, outer: IpAddr, inner: &[IpAddr]) -> Self {
        let other = Self(place.path().join("other"));
        namespace::create(&other.0).await.unwrap();
        let (path, mac) = (other.0.display(), mac(1));
        run_words(&format!(
            "ip link add outer address {mac} up type veth peer name inner netns {path}"
        ));
        other.run("ip link set inner up");
        let add = |ip: &IpAddr| match ip {
            IpAddr::V4(_) => format!("ip address add {ip}/24"),
            IpAddr::V6(_) => format!("ip address add {ip}/64 nodad"),
        };
        run_words(&format!("{} dev outer", add(&outer)));
        for address in inner {
            other.run(&format!("{} dev inner", add(address)));
        }
        other
    }

    fn table(&self, family: TableFamily) -> Table {
        Table::in_namespace(File::open(&self.0).unwrap(), family, "t")
    }

    async fn bind(&self, address: SocketAddr) -> UdpSocket {
        let bind = move || {
            let socket = std::net::UdpSocket::bind(address)?;
            socket.set_nonblocking(true)?;
            UdpSocket::from_std(socket)
        };
        run_in_namespace(File::open(&self.0).unwrap(), bind)
            .await
            .unwrap()
    }

    fn run(&self, command: &str) -> String {
        run_words(&format!("nsenter --net={} {command}", self.0.display()))
    }
}

/// Sends datagrams of a new flow until the server receives one. Returns its source address.
async fn source_seen(destination: SocketAddr, server: &UdpSocket) -> IpAddr {
    let any = if destination.is_ipv4() {
        "0.0.0.0:0"
    } else {
        "[::]:0"
    };
    let client = UdpSocket::bind(any).await.unwrap();
    let sent = destination.to_string();
    let mut resend = tokio::time::interval(Duration::from_millis(100));
    let mut buffer = [0; 64];
    let received = async {
        loop {
            tokio::select! {
                _ = resend.tick() => {
                    client.send_to(sent.as_bytes(), destination).await.unwrap();
                }
                received = server.recv_from(&mut buffer) => {
                    let (length, source) = received.unwrap();
                    if buffer[..length] == *sent.as_bytes() {
                        return source.ip();
                    }
                }
            }
        }
    };
    timeout(SOON, received).await.expect(&sent)
}

/// Runs a command whose words are separated by spaces.
fn run_words(command: &str) -> String {
    let words: Vec<&str> = command.split(' ').collect();
    run(words[0], &words[1..])
}

fn assert_lines(listed: &str, expected: &[&str]) {
    for line in expected {
        assert!(listed.contains(line), "{line}: {listed}");
    }
}
