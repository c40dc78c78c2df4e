//! Tests with the real kernel. Each runs in its own namespace.

mod cancellation;
mod filters;
mod link_faults;
mod nft_rules;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use nix::{
    mount::{MsFlags, mount},
    sched::{CloneFlags, unshare},
    unistd::geteuid,
};
use rtnetlink::packet_route::{
    AddressFamily, RouteNetlinkMessage,
    address::{AddressAttribute, AddressMessage},
};
use tempfile::TempDir;
use weft_core::overlay::VtepAllowlist;

use super::{
    kernel::{address, netlink::NetlinkChange},
    *,
};
use crate::{
    core::model::{EndpointId, Mac, Prefix, Vni},
    link_name, reconcile,
};

const NETWORK: NetworkId = NetworkId(1);
/// Number of peers in a small network, which already has all VTEPs of the large one.
const FEW: u32 = 200;
/// Number of peers in a large network.
const MANY: u32 = 2_000;
/// Time limit for detecting a change.
const SOON: Duration = Duration::from_secs(5);

#[test]
#[ignore = "needs root"]
fn kernel_state_can_be_changed_to_any_other_and_is_read_after_a_restart() {
    in_a_namespace(async |place| {
        let kernel = open(&place).await;
        let planes = [
            plane(3, 1450),
            plane(0, 1450),
            DataplaneState::default(),
            plane(2, 1300),
            plane(5, 1450),
        ];
        for wanted in planes {
            reconcile(&kernel, NETWORK, &wanted).await.unwrap();

            assert_eq!(kernel.list(NETWORK).await.unwrap(), wanted);
            let restarted = open(&place).await;
            assert_eq!(restarted.list(NETWORK).await.unwrap(), wanted);
        }
        reconcile(&kernel, NETWORK, &DataplaneState::default())
            .await
            .unwrap();
        assert_eq!(namespace::list(place.path()).unwrap(), []);
    });
}

#[test]
#[ignore = "needs root"]
fn feature_is_called_before_the_first_port_and_after_the_removal() {
    /// Records the links of the namespace at each call; `None` without a namespace.
    struct ListingFeature(PathBuf, std::sync::mpsc::Sender<Option<Vec<LinkId>>>);

    impl NamespaceFeature for ListingFeature {
        fn handle_bridge_change(&self) -> BoxFuture<'_, ()> {
            Box::pin(async {
                let mut ids = None;
                if let Some(space) = namespace::open(&self.0).unwrap() {
                    let netlink = namespace::inside(space, Netlink::open).await.unwrap();
                    let links = link::list(&netlink).await.unwrap();
                    ids = Some(
                        links
                            .iter()
                            .filter_map(|link| name::id_of(&link.name))
                            .collect(),
                    );
                }
                self.1.send(ids).unwrap();
            })
        }

        fn reconcile(&self) -> BoxFuture<'_, Duration> {
            Box::pin(async { SOON })
        }
    }

    in_a_namespace(async |place| {
        let kernel = open(&place).await;
        let (sender, calls) = std::sync::mpsc::channel();
        let feature = Arc::new(ListingFeature(
            namespace::place(place.path(), NETWORK),
            sender,
        ));
        kernel.features().unwrap().register(NETWORK, &feature, SOON);

        for desired in [plane(1, 1450), DataplaneState::default()] {
            reconcile(&kernel, NETWORK, &desired).await.unwrap();
        }

        let calls: Vec<_> = calls.try_iter().collect();
        assert_eq!(calls, [Some(vec![LinkId::Bridge(vni(4096))]), None]);
        assert_eq!(kernel.changed_bridge().await, NETWORK);
    });
}

#[test]
#[ignore = "needs root and nsenter"]
fn changed_setting_of_a_namespace_is_restored() {
    in_a_namespace(async |place| {
        let kernel = open(&place).await;
        reconcile(&kernel, NETWORK, &plane(1, 1450)).await.unwrap();
        let inside = format!(
            "--net={}",
            namespace::place(place.path(), NETWORK).display()
        );
        let setting = "/proc/sys/net/ipv4/ip_forward";
        run(
            "nsenter",
            &[&inside, "sh", "-c", &format!("echo 0 >{setting}")],
        );

        let due = tokio::time::Instant::now() + COMPARE_SETTINGS_EVERY;
        kernel.features().unwrap().reconcile(due).await;

        assert_eq!(run("nsenter", &[&inside, "cat", setting]).trim(), "1");
    });
}

#[test]
#[ignore = "needs root"]
fn underlay_address_of_a_point_to_point_link_is_found() {
    in_a_namespace(async |place| {
        let kernel = open(&place).await;
        let [own, peer] = [1, 2].map(|last| IpAddr::from([192, 0, 2, last]));
        let loopback = 1;
        let mut address = AddressMessage::default();
        address.header.family = AddressFamily::Inet;
        address.header.index = loopback;
        address.header.prefix_len = 32;
        address.attributes = vec![
            AddressAttribute::Local(own),
            AddressAttribute::Address(peer),
        ];
        let added = NetlinkChange::create(RouteNetlinkMessage::NewAddress(address));
        kernel.host.execute(added).await.unwrap();

        let found = kernel.underlay(Vtep(own)).await.unwrap();

        assert!(found.is_some_and(|underlay| underlay.is_own));
        assert_eq!(kernel.underlay(Vtep(peer)).await.unwrap(), None);
    });
}

#[test]
#[ignore = "needs root"]
fn stale_networks_are_removed_after_a_restart() {
    in_a_namespace(async |place| {
        let kernel = open(&place).await;
        let other = NetworkId(2);
        reconcile(&kernel, NETWORK, &plane(2, 1450)).await.unwrap();
        reconcile(&kernel, other, &elsewhere()).await.unwrap();
        drop(kernel);

        let restarted = open(&place).await;
        restarted.keep_only(&BTreeSet::from([other])).await.unwrap();

        assert_eq!(
            restarted.list(NETWORK).await.unwrap(),
            DataplaneState::default()
        );
        assert_eq!(restarted.list(other).await.unwrap(), elsewhere());
        restarted.keep_only(&BTreeSet::new()).await.unwrap();
        assert_eq!(link::list(&restarted.host).await.unwrap().len(), 1);
    });
}

#[test]
#[ignore = "needs root"]
fn unfinished_veth_pair_is_removed() {
    in_a_namespace(async |place| {
        let kernel = open(&place).await;
        let wanted = plane(1, 1450);
        reconcile(&kernel, NETWORK, &wanted).await.unwrap();
        let space = kernel.find(NETWORK).await.unwrap().unwrap();
        let orphan = rtnetlink::LinkVeth::new("weft0123456789a", "peer").build();
        link::add(&space.netlink, orphan).await.unwrap();

        reconcile(&kernel, NETWORK, &wanted).await.unwrap();

        assert_eq!(
            link::find(&space.netlink, "peer")
                .await
                .unwrap()
                .map(|found| found.name),
            None
        );
        reconcile(&kernel, NETWORK, &DataplaneState::default())
            .await
            .unwrap();
    });
}

#[test]
#[ignore = "needs root"]
fn link_in_a_sandbox_still_belongs_to_the_endpoint() {
    in_a_namespace(async |place| {
        let kernel = open(&place).await;
        let wanted = plane(1, 1450);
        reconcile(&kernel, NETWORK, &wanted).await.unwrap();
        let sandbox = place.path().join("sandbox");
        namespace::create(&sandbox).await.unwrap();
        let placement = Placement {
            endpoint: EndpointId(1),
            mac: mac(1),
            addresses: vec![prefix("10.0.0.1/24"), prefix("fd00::1/64")],
            name: None,
            prefix: "eth".to_owned(),
            routes: vec![
                (prefix("192.0.2.0/24"), None),
                (prefix("0.0.0.0/0"), "192.0.2.1".parse().ok()),
            ],
        };
        let outer = link_name(EndpointId(1));

        for _again in 0..2 {
            let name = kernel.place(&outer, &sandbox, &placement).await.unwrap();

            assert_eq!(name, "eth0");
            assert_eq!(kernel.list(NETWORK).await.unwrap(), wanted);
        }
        assert!(link::find(&kernel.host, &outer).await.unwrap().is_none());
        let nowhere = kernel.place(&outer, place.path(), &placement).await;
        assert!(matches!(nowhere, Err(DataplaneError::Sandbox { .. })));
        namespace::remove(&sandbox).unwrap();
        reconcile(&kernel, NETWORK, &DataplaneState::default())
            .await
            .unwrap();
    });
}

#[test]
#[ignore = "needs root"]
fn endpoints_with_the_same_id_prefix_have_separate_links_after_a_restart() {
    in_a_namespace(async |place| {
        let alike = |last: u128| EndpointId((0xabcd << 112) | last);
        let of = |network: u32, endpoints: &[u128]| {
            let mut plane = self::network(4095 + network, 1450);
            for &last in endpoints {
                let n = u8::try_from(last).unwrap();
                let link = Link::Endpoint {
                    bridge: vni(4095 + network),
                    mac: mac(n),
                    addresses: vec![prefix(&format!("10.0.0.{n}/24"))],
                    mtu: 1450,
                };
                plane.links.insert(LinkId::Endpoint(alike(last)), link);
            }
            plane
        };
        let kernel = open(&place).await;
        reconcile(&kernel, NETWORK, &of(1, &[1])).await.unwrap();
        reconcile(&kernel, NETWORK, &of(1, &[1, 2])).await.unwrap();
        reconcile(&kernel, NetworkId(2), &of(2, &[3]))
            .await
            .unwrap();

        let restarted = open(&place).await;
        let networks = BTreeSet::from([NETWORK, NetworkId(2)]);
        restarted.keep_only(&networks).await.unwrap();
        reconcile(&restarted, NETWORK, &of(1, &[2, 4]))
            .await
            .unwrap();

        for (network, wanted) in [(NETWORK, of(1, &[2, 4])), (NetworkId(2), of(2, &[3]))] {
            assert_eq!(restarted.list(network).await.unwrap(), wanted);
        }
        let mut macs = BTreeSet::new();
        for (network, last) in [(NETWORK, 2), (NETWORK, 4), (NetworkId(2), 3)] {
            let outer = restarted.link_name(network, alike(last));
            let outer = link::find(&restarted.host, &outer).await.unwrap();
            macs.insert(outer.unwrap().mac.unwrap());
        }
        assert_eq!(macs, BTreeSet::from([mac(2), mac(3), mac(4)]));
        restarted.keep_only(&BTreeSet::new()).await.unwrap();
    });
}

#[test]
#[ignore = "needs root"]
fn removal_by_another_program_is_detected() {
    in_a_namespace(async |place| {
        let kernel = open(&place).await;
        let wanted = plane(1, 1450);
        reconcile(&kernel, NETWORK, &wanted).await.unwrap();
        let space = kernel.find(NETWORK).await.unwrap().unwrap();
        let bridge = link::find(&space.netlink, "br-4096").await.unwrap();
        // Wait until there are no more notifications about our own changes.
        while tokio::time::timeout(Duration::from_millis(200), kernel.changed())
            .await
            .is_ok()
        {}

        let removed = link::remove(&space.netlink, bridge.unwrap().index).await;
        removed.unwrap();

        let changed = tokio::time::timeout(SOON, kernel.changed()).await;
        assert_eq!(changed, Ok(NETWORK));
        reconcile(&kernel, NETWORK, &wanted).await.unwrap();
        assert_eq!(kernel.list(NETWORK).await.unwrap(), wanted);
        reconcile(&kernel, NETWORK, &DataplaneState::default())
            .await
            .unwrap();
    });
}

#[test]
#[ignore = "needs root"]
fn links_of_other_programs_are_not_changed() {
    in_a_namespace(async |place| {
        let kernel = open(&place).await;
        reconcile(&kernel, NETWORK, &plane(2, 1450)).await.unwrap();
        let space = kernel.find(NETWORK).await.unwrap().unwrap();
        let foreign_names = [
            rtnetlink::LinkBridge::new("br-lan").mtu(1400).build(),
            rtnetlink::LinkVeth::new("veth0", "veth1").mtu(1400).build(),
        ];
        for foreign in foreign_names {
            link::add(&space.netlink, foreign).await.unwrap();
        }
        let lan = link::find(&space.netlink, "br-lan").await.unwrap().unwrap();
        let address = prefix("10.9.9.9/24");
        address::add(&space.netlink, lan.index, address)
            .await
            .unwrap();
        let there = async || {
            let links = link::list(&space.netlink).await.unwrap();
            let not_ours = links
                .into_iter()
                .filter(|link| name::id_of(&link.name).is_none());
            let mut seen: Vec<_> = not_ours.map(|link| (link.name, link.mtu)).collect();
            seen.sort();
            seen
        };
        let before = there().await;

        for wanted in [plane(5, 1300), plane(0, 1450), plane(1, 1450)] {
            reconcile(&kernel, NETWORK, &wanted).await.unwrap();

            assert_eq!(there().await, before);
            let addresses = address::list(&space.netlink).await.unwrap();
            assert!(addresses.contains(&(lan.index, address)));
            assert_eq!(kernel.list(NETWORK).await.unwrap(), wanted);
        }
        reconcile(&kernel, NETWORK, &DataplaneState::default())
            .await
            .unwrap();
    });
}

#[test]
#[ignore = "needs root"]
fn error_names_the_conflicting_vxlan_interface() {
    in_a_namespace(async |place| {
        let kernel = open(&place).await;
        let foreign = rtnetlink::LinkVxlan::new("foreign0", 4096).port(4789);
        link::add(&kernel.host, foreign.build()).await.unwrap();

        let refused = reconcile(&kernel, NETWORK, &plane(1, 1450)).await;

        let taken = DataplaneError::Taken {
            vni: vni(4096),
            port: 4789,
            by: "device foreign0".to_owned(),
        };
        assert_eq!(refused, Err(taken));
        reconcile(&kernel, NETWORK, &DataplaneState::default())
            .await
            .unwrap();
    });
}

#[test]
#[ignore = "needs root"]
fn error_describes_a_program_that_uses_the_port() {
    in_a_namespace(async |place| {
        let kernel = open(&place).await;
        let _has_it = std::net::UdpSocket::bind("0.0.0.0:4789").unwrap();

        let refused = reconcile(&kernel, NETWORK, &plane(1, 1450)).await;

        let shown = refused.unwrap_err().to_string();
        assert!(shown.contains("a program"), "{shown}");
        assert!(shown.contains("sport = :4789"), "{shown}");
        reconcile(&kernel, NETWORK, &DataplaneState::default())
            .await
            .unwrap();
    });
}

/// Counts operations instead of time, which depends on the machine.
#[test]
#[ignore = "needs root"]
fn number_of_kernel_operations_depends_on_the_change_not_on_the_network() {
    in_a_namespace(async |place| {
        let kernel = open(&place).await;
        reconcile(&kernel, NETWORK, &plane(FEW, 1450))
            .await
            .unwrap();
        let space = kernel.find(NETWORK).await.unwrap().unwrap();
        let change_to = async |peers| {
            let before = space.netlink.count().await;
            let steps = reconcile(&kernel, NETWORK, &plane(peers, 1450)).await;
            let steps = steps.unwrap();
            let requests = usize::try_from(space.netlink.count().await - before).unwrap();
            (steps, requests)
        };

        let in_small_network = change_to(FEW + 1).await;
        let (steps, requests) = change_to(MANY).await;
        let in_large_network = change_to(MANY + 1).await;

        // A forwarding entry and a neighbour.
        assert_eq!(in_small_network.0, 2);
        assert_eq!(in_large_network, in_small_network);
        assert_eq!(steps, 2 * usize::try_from(MANY - FEW - 1).unwrap());
        assert!(requests < 2 * steps, "{requests} requests");
        assert_eq!(kernel.list(NETWORK).await.unwrap(), plane(MANY + 1, 1450));
        reconcile(&kernel, NETWORK, &DataplaneState::default())
            .await
            .unwrap();
    });
}

/// Bridges that release 0.1.0 created have no link-local address.
#[test]
#[ignore = "needs root"]
fn bridge_with_ipv6_gateway_gets_a_missing_link_local_address() {
    in_a_namespace(async |place| {
        let kernel = open(&place).await;
        reconcile(&kernel, NETWORK, &plane(1, 1450)).await.unwrap();
        let space = kernel.find(NETWORK).await.unwrap().unwrap();
        let bridge = link::find(&space.netlink, "br-4096").await.unwrap();
        let bridge = bridge.unwrap().index;
        let has_it = async || {
            let addresses = address::list(&space.netlink).await.unwrap();
            addresses.contains(&(bridge, address::LINK_LOCAL))
        };
        assert!(has_it().await);
        let removed = address::remove(&space.netlink, bridge, address::LINK_LOCAL).await;
        removed.unwrap();

        reconcile(&kernel, NETWORK, &plane(1, 1450)).await.unwrap();

        assert!(has_it().await);
        reconcile(&kernel, NETWORK, &DataplaneState::default())
            .await
            .unwrap();
    });
}

#[test]
#[ignore = "needs root"]
fn tunnel_without_isolation_is_complete_on_an_old_kernel() {
    in_a_namespace(async |place| {
        let mut kernel = open(&place).await;
        assert!(kernel.features.isolates);
        // Linux before 4.18 ignores the attribute.
        kernel.features.isolates = false;

        let made = reconcile(&kernel, NETWORK, &plane(1, 1450)).await.unwrap();
        let again = reconcile(&kernel, NETWORK, &plane(1, 1450)).await.unwrap();

        assert!(made > 0);
        assert_eq!(again, 0);
        reconcile(&kernel, NETWORK, &DataplaneState::default())
            .await
            .unwrap();
    });
}

fn mount_read_only(path: &str) {
    let nothing = None::<&str>;
    mount(Some(path), path, nothing, MsFlags::MS_BIND, nothing).unwrap();
    let read_only = MsFlags::MS_REMOUNT | MsFlags::MS_BIND | MsFlags::MS_RDONLY;
    mount(nothing, path, nothing, read_only, nothing).unwrap();
}

#[test]
#[ignore = "needs root"]
fn read_only_settings_of_a_container_are_writable_only_in_own_namespaces() {
    in_a_namespace(async |place| {
        mount_read_only("/proc/sys");

        let kernel = open(&place).await;
        reconcile(&kernel, NETWORK, &plane(1, 1450)).await.unwrap();

        assert!(kernel.can_route(true));
        let refused = std::fs::write("/proc/sys/net/ipv4/ip_forward", "1").unwrap_err();
        assert_eq!(refused.kind(), std::io::ErrorKind::ReadOnlyFilesystem);
        reconcile(&kernel, NETWORK, &DataplaneState::default())
            .await
            .unwrap();
    });
}

#[test]
#[ignore = "needs root"]
fn missing_routing_is_detected_if_settings_are_read_only() {
    in_a_namespace(async |place| {
        // Weft remounts only `/proc/sys`.
        mount_read_only("/proc/sys/net");

        let kernel = open(&place).await;

        // New namespaces inherit this setting for IPv4 only.
        assert!(!kernel.can_route(true));
        reconcile(&kernel, NETWORK, &plane(1, 1450)).await.unwrap();
        assert_eq!(kernel.list(NETWORK).await.unwrap(), plane(1, 1450));
        reconcile(&kernel, NETWORK, &DataplaneState::default())
            .await
            .unwrap();
    });
}

#[test]
#[ignore = "needs root"]
fn routes_of_all_tables_are_listed() {
    in_a_namespace(async |_place| {
        let netlink = Netlink::open().unwrap();
        let lan = rtnetlink::LinkBridge::new("lan0").up().build();
        link::add(&netlink, lan).await.unwrap();
        let lan = link::find(&netlink, "lan0").await.unwrap().unwrap().index;
        address::add(&netlink, lan, prefix("10.20.0.5/16"))
            .await
            .unwrap();
        for (destination, table) in [("10.99.0.0/16", 52), ("0.0.0.0/1", 254)] {
            let destination = prefix(destination).0;
            let route = rtnetlink::RouteMessageBuilder::<IpAddr>::new()
                .destination_prefix(destination.addr(), destination.prefix_len())
                .unwrap()
                .output_interface(lan)
                .table_id(table)
                .build();
            let added = NetlinkChange::create(RouteNetlinkMessage::NewRoute(route));
            netlink.execute(added).await.unwrap();
        }

        let routes = host_routes().await.unwrap();

        let route = |destination: &str, is_connected| HostRoute {
            destination: prefix(destination),
            interface: Some("lan0".to_owned()),
            is_connected,
        };
        for expected in [
            route("10.20.0.0/16", true),
            route("10.99.0.0/16", false),
            route("0.0.0.0/1", false),
        ] {
            assert!(routes.contains(&expected), "{expected:?}: {routes:?}");
        }
    });
}

/// Runs a test in a thread with its own network and mount namespaces.
fn in_a_namespace(test: impl AsyncFnOnce(TempDir) + Send + 'static) {
    assert!(geteuid().is_root(), "namespaces need root");
    let own = std::thread::spawn(move || {
        unshare(CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWNS).unwrap();
        let nothing = None::<&str>;
        let private = MsFlags::MS_REC | MsFlags::MS_PRIVATE;
        mount(nothing, "/", nothing, private, nothing).unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        runtime.block_on(test(tempfile::tempdir().unwrap()));
    });
    own.join().unwrap();
}

fn nft(arguments: &[&str]) -> String {
    run("nft", arguments)
}

fn run(program: &str, arguments: &[&str]) -> String {
    let output = std::process::Command::new(program).args(arguments).output();
    let output = output.unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{program} {arguments:?}: {error}");
    String::from_utf8(output.stdout).unwrap()
}

async fn open(place: &TempDir) -> Kernel {
    Kernel::open(place.path().to_owned())
        .await
        .unwrap_or_else(|missing| panic!("{missing:?}"))
}

/// Returns the state of a network with this number of peers, and with one local endpoint unless it is 0.
fn plane(peers: u32, mtu: u32) -> DataplaneState {
    let mut plane = network(4096, mtu);
    let endpoint = Link::Endpoint {
        bridge: vni(4096),
        mac: mac(1),
        addresses: vec![prefix("10.0.0.1/24"), prefix("fd00::1/64")],
        mtu,
    };
    if peers > 0 {
        plane
            .links
            .insert(LinkId::Endpoint(EndpointId(1)), endpoint);
    }
    let mut members = BTreeSet::new();
    for n in 0..peers {
        let [_, a, b, c] = n.to_be_bytes();
        let vtep = Vtep(IpAddr::from([192, 0, 2, 1 + c % 100]));
        let mac = Mac([2, 0, 1, a, b, c]);
        plane.fdb.insert((vni(4096), mac), vtep);
        let address = match n % 2 {
            0 => IpAddr::from([10, a + 1, b, c]),
            _ => format!("fd00::{n:x}").parse().unwrap(),
        };
        plane.neighbours.insert((vni(4096), address), mac);
        members.insert(vtep);
    }
    plane.allowlists = BTreeMap::from([(
        vni(4096),
        VtepAllowlist {
            port: 4789,
            members,
            is_encrypted: false,
        },
    )]);
    plane
}

fn elsewhere() -> DataplaneState {
    let mut plane = network(4097, 1450);
    let members = BTreeSet::from([Vtep("2001:db8::7".parse().unwrap())]);
    plane.allowlists = BTreeMap::from([(
        vni(4097),
        VtepAllowlist {
            port: 4789,
            members,
            is_encrypted: false,
        },
    )]);
    plane
}

fn network(id: u32, mtu: u32) -> DataplaneState {
    let mut plane = DataplaneState::default();
    let gateways = BTreeSet::from([prefix("10.0.0.254/24"), prefix("fd00::ff/64")]);
    let bridge = Link::Bridge { gateways, mtu };
    let tunnel = Link::Vxlan {
        bridge: vni(id),
        port: 4789,
        source: IpAddr::from([192, 0, 2, 1]),
        mtu,
    };
    plane.links.insert(LinkId::Bridge(vni(id)), bridge);
    plane.links.insert(LinkId::Vxlan(vni(id)), tunnel);
    plane
}

fn vni(n: u32) -> Vni {
    Vni::new(n).unwrap()
}

fn mac(n: u8) -> Mac {
    Mac([2, 0, 0, 0, 0, n])
}

fn prefix(text: &str) -> Prefix {
    Prefix(text.parse().unwrap())
}
