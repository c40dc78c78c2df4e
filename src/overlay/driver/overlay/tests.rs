//! Tests of the overlay driver with an in-memory data plane.

use std::{
    net::IpAddr,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use futures_util::FutureExt;
use weft_core::{
    model::{Mac, Name, NodeId, PeerRecord, Subnet, Vni, Vtep},
    overlay::{Link, LinkId, ProbeKey, ProbeKind, ProbeMessage, UnderlayRecord},
    wire::codec,
};
use weft_dataplane::{DataplaneError, Memory, Placement, SandboxAttachment, SandboxId, Step};

use super::*;

#[tokio::test]
async fn join_publishes_the_peer_record_and_creates_links() {
    let (driver, memory) = driver();
    driver.create_network(&network()).await.unwrap();
    driver.create_endpoint(&endpoint(1)).await.unwrap();

    let joined = driver.join(&endpoint(1)).await.unwrap();

    let [entry] = &joined.entries[..] else {
        panic!("one entry: {joined:?}")
    };
    let peer: PeerRecord = codec::decode(entry.value.as_bytes()).unwrap();
    assert_eq!(entry.table.as_str(), OVERLAY_PEERS.as_str());
    assert_eq!(
        EndpointId::from_bytes(entry.key.as_bytes()),
        Some(EndpointId(1))
    );
    assert_eq!((peer.vtep, peer.mac), (vtep(1), mac(1)));
    assert_eq!(joined.gateways, ["10.0.0.254".parse::<IpAddr>().unwrap()]);
    assert_eq!(memory.plane(NETWORK).links.len(), 3);
}

#[tokio::test]
async fn encrypted_network_sends_only_to_the_wireguard_address_of_an_owner() {
    let (plain, memory) = driver();
    plain.create_network(&network()).await.unwrap();
    plain.create_endpoint(&endpoint(1)).await.unwrap();
    plain.join(&endpoint(1)).await.unwrap();
    plain.event_notify(&[created(2)]).await.unwrap();
    let mut encrypted = network();
    set_encrypted(&mut encrypted.options);
    let of_node_4 = Vtep(overlay::wireguard_address(NodeId(4)).into());
    let events = [
        created(3),
        created_at(4, of_node_4),
        created_at(5, of_node_4),
    ];

    let restarted = Overlay::new(Underlay::assumed(vtep(1)), memory.clone());
    restarted.create_network(&encrypted).await.unwrap();
    restarted.event_notify(&events).await.unwrap();

    let entry = ((Vni::new(4096).unwrap(), mac(4)), of_node_4);
    assert_eq!(memory.plane(NETWORK).fdb, [entry].into());
}

#[tokio::test]
async fn repeated_calls_succeed() {
    let (driver, memory) = driver();
    let mut answers = Vec::new();
    for _ in 0..2 {
        driver.create_network(&network()).await.unwrap();
        driver.create_endpoint(&endpoint(1)).await.unwrap();
        answers.push(driver.join(&endpoint(1)).await.unwrap());
    }
    assert_eq!(answers[0], answers[1]);

    for _ in 0..2 {
        driver.leave(NETWORK, EndpointId(1)).await.unwrap();
        driver
            .delete_endpoint(NETWORK, EndpointId(1))
            .await
            .unwrap();
        driver.delete_network(NETWORK).await.unwrap();
    }
    assert_eq!(memory.plane(NETWORK), DataplaneState::default());
}

#[tokio::test]
async fn endpoint_without_a_bridge_port_is_rejected_with_the_limit() {
    let driver = Overlay::new(Underlay::assumed(vtep(1)), Arc::new(Refusing::default()));
    driver.create_network(&network()).await.unwrap();
    let local = LocalEndpoint {
        addresses: Vec::new(),
        mac: mac(1),
    };
    {
        let network = driver.network(NETWORK).unwrap();
        let mut state = network.state.lock().await;
        // The bridge has 1,023 ports. The tunnel uses one.
        for n in 0..1_022 {
            let id = EndpointId(1_000 + n);
            state.overlay.handle_join(id, local.clone());
        }
    }
    driver.create_endpoint(&endpoint(1)).await.unwrap();

    let refused = driver.join(&endpoint(1)).await.unwrap_err().to_string();

    let network = network().name;
    let expected = format!("1022 endpoints in network {network}, the maximum");
    assert!(refused.contains(&expected), "{refused}");
}

#[tokio::test]
async fn peers_are_programmed_at_the_first_join() {
    let (driver, memory) = driver();
    driver.create_network(&network()).await.unwrap();
    driver
        .event_notify(&[created(2), created(3)])
        .await
        .unwrap();
    assert_eq!(memory.plane(NETWORK), DataplaneState::default());

    driver.create_endpoint(&endpoint(1)).await.unwrap();
    driver.join(&endpoint(1)).await.unwrap();

    assert_eq!(memory.plane(NETWORK).fdb.len(), 2);
}

#[tokio::test]
async fn deleted_peer_record_removes_the_forwarding_entry() {
    let (driver, memory) = driver();
    driver.create_network(&network()).await.unwrap();
    driver.create_endpoint(&endpoint(1)).await.unwrap();
    driver.join(&endpoint(1)).await.unwrap();
    driver.event_notify(&[created(2)]).await.unwrap();

    let gone = TableEvent {
        previous: created(2).value,
        value: None,
        ..created(2)
    };
    driver.event_notify(&[gone]).await.unwrap();

    assert!(memory.plane(NETWORK).fdb.is_empty());
}

#[tokio::test]
async fn tunnel_that_ends_during_its_check_has_no_fault() {
    for has_ended in [false, true] {
        let (driver, _) = driver();
        let key = ProbeKey::default();
        let underlay = UnderlayRecord {
            vtep: vtep(2),
            mtu: 1_500,
            key,
        };
        driver.start_probes(NodeId(1), key);
        driver.set_underlay_of(NodeId(2), Some(underlay));
        driver.create_network(&network()).await.unwrap();
        driver.create_endpoint(&endpoint(1)).await.unwrap();
        driver.join(&endpoint(1)).await.unwrap();
        driver.event_notify(&[created(2)]).await.unwrap();
        driver.update_tunnels();
        let at = |step| weft_core::model::Instant::from_start(Duration::from_millis(100) * step);

        driver.send_probes(at(0));
        if has_ended {
            driver.leave(NETWORK, endpoint(1).id).await.unwrap();
            driver
                .delete_endpoint(NETWORK, endpoint(1).id)
                .await
                .unwrap();
        }
        (1..150).for_each(|step| driver.send_probes(at(step)));

        assert_eq!(driver.probing.faults().0.is_empty(), has_ended);
    }
}

#[tokio::test]
async fn invalid_peer_record_does_not_affect_valid_ones() {
    let (driver, memory) = driver();
    driver.create_network(&network()).await.unwrap();
    driver.create_endpoint(&endpoint(1)).await.unwrap();
    driver.join(&endpoint(1)).await.unwrap();
    let garbage = TableEvent {
        value: Some(Value::new(vec![0xff; 3]).unwrap()),
        ..created(2)
    };
    let no_key = TableEvent {
        key: Key::new(vec![1]).unwrap(),
        ..created(3)
    };

    driver
        .event_notify(&[garbage, no_key, created(4)])
        .await
        .unwrap();

    assert_eq!(memory.plane(NETWORK).fdb.len(), 1);
    assert_eq!(driver.inspect(NETWORK).await["refused_records"], 2);
}

#[tokio::test]
async fn peer_record_is_decoded_for_display() {
    let (driver, _memory) = driver();
    let event = created(2);
    let value = event.value.unwrap();

    let (endpoint, meaning) = driver
        .decode_table_entry(&event.table, &event.key, &value)
        .unwrap();

    assert_eq!(endpoint, EndpointId(2));
    assert_eq!(meaning["Host IP"], "192.0.2.2");
}

#[tokio::test]
async fn removed_forwarding_entry_is_reported_until_it_is_repaired() {
    let (driver, memory) = driver();
    driver.create_network(&network()).await.unwrap();
    driver.create_endpoint(&endpoint(1)).await.unwrap();
    driver.join(&endpoint(1)).await.unwrap();
    driver.event_notify(&[created(2)]).await.unwrap();
    let before = driver.dataplane(NETWORK).await.unwrap();
    assert!(before.is_as_desired());
    let last = before.last.unwrap();
    assert_eq!((last.why, last.outcome), (ReconcileCause::Event, Ok(3)));
    let (vni, mac) = (Vni::new(4096).unwrap(), mac(2));
    let step = Step::RemoveFdb { vni, mac };
    memory.apply(NETWORK, vec![step]).await.unwrap();

    let taken = driver.dataplane(NETWORK).await.unwrap();
    driver.repair_state(NETWORK, ReconcileCause::Changed).await;
    let repaired = driver.dataplane(NETWORK).await.unwrap();

    let differing: Vec<_> = taken.compared.iter().filter(|one| one.differs()).collect();
    assert_eq!(differing.len(), 1, "{differing:?}");
    assert_eq!(differing[0].desired.as_deref(), Some("192.0.2.2"));
    assert!(repaired.is_as_desired());
    assert_eq!(repaired.last.unwrap().outcome, Ok(1));
    assert_eq!((repaired.reconciliations, repaired.failures), (3, 0));
}

/// An event can cause a reconciliation after the sandbox is deleted and before the kernel's notification arrives.
#[tokio::test]
async fn deleted_sandbox_is_reported_after_another_reconciliation() {
    let (driver, memory) = driver();
    driver.create_network(&network()).await.unwrap();
    driver.create_endpoint(&endpoint(1)).await.unwrap();
    let joined = driver.join(&endpoint(1)).await.unwrap();
    let placed = SandboxAttachment {
        sandbox: Some(SandboxId(1)),
        ..sandbox::by_engine(&endpoint(1), &joined, "weft1".to_owned(), "/1".as_ref())
    };
    let network = driver.network(NETWORK).unwrap();
    network.state.lock().await.remember(placed);

    let gone = Step::RemoveLink(LinkId::Endpoint(EndpointId(1)));
    memory.apply(NETWORK, vec![gone]).await.unwrap();
    driver.event_notify(&[created(2)]).await.unwrap();
    driver.repair_state(NETWORK, ReconcileCause::Changed).await;

    let vanished = driver.next_lost_sandbox(NETWORK).now_or_never();
    assert_eq!(vanished, Some(EndpointId(1)));
}

#[tokio::test]
async fn recreated_interface_is_moved_to_its_sandbox_with_retries() {
    let sandboxed = Arc::new(Sandboxed::default());
    let driver = Overlay::new(Underlay::assumed(vtep(1)), sandboxed.clone());
    driver.create_network(&network()).await.unwrap();
    for n in [1, 2] {
        driver.create_endpoint(&endpoint(n)).await.unwrap();
        let joined = driver.join(&endpoint(n)).await.unwrap();
        driver
            .moved_by_engine(&endpoint(n), &joined, "/sandbox".as_ref())
            .await;
        let removed = Step::RemoveLink(LinkId::Endpoint(EndpointId(u128::from(n))));
        sandboxed.apply(NETWORK, vec![removed]).await.unwrap();
    }
    driver.event_notify(&[created(3)]).await.unwrap();

    // The data plane rejects the first call.
    driver.repair_state(NETWORK, ReconcileCause::Changed).await;
    let refused = driver.dataplane(NETWORK).await.unwrap().last.unwrap();
    driver.repair_state(NETWORK, ReconcileCause::Clock).await;
    let repaired = driver.dataplane(NETWORK).await.unwrap().last.unwrap();

    assert!(refused.outcome.is_err());
    assert_eq!(repaired.outcome, Ok(0));
    let asked = sandboxed.asked.lock().unwrap().clone();
    assert_eq!(asked, [1, 2, 1].map(EndpointId));
}

#[tokio::test]
async fn failed_reconciliation_is_shown() {
    let driver = Overlay::new(Underlay::assumed(vtep(1)), Arc::new(Broken));
    driver.create_network(&network()).await.unwrap();
    driver.create_endpoint(&endpoint(1)).await.unwrap();
    driver.join(&endpoint(1)).await.unwrap_err();

    let view = driver.dataplane(NETWORK).await.unwrap();

    let refused = view.last.unwrap().outcome.unwrap_err();
    assert!(refused.contains("another program removed it"), "{refused}");
    assert_eq!((view.reconciliations, view.failures), (1, 1));
}

#[tokio::test]
async fn health_names_networks_whose_last_reconciliation_failed() {
    let kernel = Arc::new(Refusing::default());
    let driver = Overlay::new(Underlay::assumed(vtep(1)), kernel.clone());
    driver.create_network(&network()).await.unwrap();
    let failures = || match driver.dataplane_health() {
        Some(DataplaneHealth::Active { failures, .. }) => failures,
        other => panic!("expected an active data plane: {other:?}"),
    };

    driver.repair_all(ReconcileCause::Clock).await;
    let before = failures();
    kernel.refuses.store(true, Ordering::Relaxed);
    driver.repair_all(ReconcileCause::Clock).await;
    let refused = failures();
    kernel.refuses.store(false, Ordering::Relaxed);
    driver.repair_all(ReconcileCause::Clock).await;

    assert_eq!((before.len(), failures().len()), (0, 0));
    assert!(refused[&NETWORK].contains("another program removed it"));
}

#[tokio::test]
async fn each_round_reconciles_all_networks_once_and_failed_ones_in_each_interval() {
    let kernel = Arc::new(Refusing::default());
    let driver = Overlay::new(Underlay::assumed(vtep(1)), kernel.clone());
    for n in 1..=70 {
        let id = NetworkId(n);
        let record = NetworkRecord { id, ..network() };
        driver.create_network(&record).await.unwrap();
    }
    kernel.refuses.store(true, Ordering::Relaxed);
    driver
        .repair_state(NetworkId(50), ReconcileCause::Clock)
        .await;

    let mut all = Vec::new();
    for interval in 0..repair::INTERVALS_PER_ROUND {
        let due = driver.due(interval);
        assert!(due.contains(&NetworkId(50)) && due.len() <= 4, "{due:?}");
        all.extend(due.into_iter().filter(|id| *id != NetworkId(50)));
    }

    all.sort_unstable();
    all.dedup();
    assert_eq!(all.len(), 69);
}

#[test]
fn health_distinguishes_missing_and_disabled_data_plane() {
    let overlay = || Overlay::new(Underlay::assumed(vtep(1)), Arc::new(Memory::default()));
    let missing = vec!["VXLAN links".to_owned()];

    let unavailable = overlay()
        .with_missing_features(missing.clone())
        .dataplane_health();

    assert_eq!(unavailable, Some(DataplaneHealth::Unavailable { missing }));
    let disabled = overlay().dataplane_health();
    assert_eq!(disabled, Some(DataplaneHealth::Disabled));
}

/// A debug build panics as soon as it has seen both orders, so the test needs no race.
#[tokio::test]
async fn probe_and_health_check_take_no_locks_in_opposite_order() {
    let driver = Overlay::new(Underlay::assumed(vtep(1)), Arc::new(Refusing::default()));
    driver.create_network(&network()).await.unwrap();
    let key = ProbeKey::default();
    driver.start_probes(NodeId(1), key);
    let request = ProbeMessage {
        kind: ProbeKind::Request,
        from: NodeId(2),
        to: NodeId(1),
        number: 1,
    };

    driver.handle_probe(Default::default(), NETWORK, &request.seal(&key));
    let health = driver.dataplane_health();

    assert!(matches!(health, Some(DataplaneHealth::Active { .. })));
}

#[test]
#[cfg(debug_assertions)]
#[should_panic(expected = "cycle")]
fn debug_build_detects_locks_in_opposite_order() {
    let (driver, _memory) = driver();
    let other = Mutex::new(());

    drop((driver.networks(), other.lock()));
    drop((other.lock(), driver.networks()));
}

#[tokio::test]
async fn networks_follow_a_changed_underlay_mtu() {
    let moving = Arc::new(Moving::default());
    let driver = Overlay::new(Underlay::assumed(vtep(1)), moving.clone());
    driver.create_network(&network()).await.unwrap();
    driver.create_endpoint(&endpoint(1)).await.unwrap();
    driver.join(&endpoint(1)).await.unwrap();
    let mtus = || {
        let links = moving.memory.plane(NETWORK).links;
        links.values().map(Link::mtu).collect::<Vec<_>>()
    };
    assert_eq!(mtus(), [1450; 3]);

    // An address that is missing for a moment has no effect.
    driver.follow_underlay().await;
    assert_eq!(mtus(), [1450; 3]);
    let now = Underlay {
        mtu: 9000,
        is_own: true,
        ..Underlay::assumed(vtep(1))
    };
    *moving.now.lock().unwrap() = Some(now);
    driver.follow_underlay().await;

    assert_eq!(mtus(), [8950; 3]);
    let last = driver.dataplane(NETWORK).await.unwrap().last.unwrap();
    assert_eq!(last.why, ReconcileCause::Underlay);
}

#[tokio::test]
async fn update_sets_the_mtu_and_its_removal_restores_that_of_the_underlay() {
    let (driver, memory) = driver();
    driver.create_network(&network()).await.unwrap();
    driver.create_endpoint(&endpoint(1)).await.unwrap();
    driver.join(&endpoint(1)).await.unwrap();

    for (record, mtu) in [
        (network_with(&[("mtu", "1400")]), 1400),
        (network(), 1450),
        (network_with(&[("mtu", "1400"), ("encrypted", "")]), 1370),
        (network_with(&[("mtu", "1300"), ("encrypted", "")]), 1300),
    ] {
        driver.update_network(&record).await.unwrap();
        driver.create_network(&record).await.unwrap();

        let links = memory.plane(NETWORK).links;
        assert_eq!(links.values().map(Link::mtu).collect::<Vec<_>>(), [mtu; 3]);
    }
    let decrypted = driver.update_network(&network()).await;
    assert!(matches!(decrypted, Err(DriverError::NetworkExists(_))));
}

#[tokio::test]
async fn driver_without_support_for_updates_rejects_them() {
    let changed = network_with(&[("mtu", "1400")]);

    let checked = weft_contract::Null
        .check_update(&network(), &changed.options)
        .await;
    let applied = weft_contract::Null.update_network(&changed).await;

    assert!(matches!(checked, Err(DriverError::Option { .. })));
    assert!(matches!(applied, Err(DriverError::Refused { .. })));
}

#[tokio::test]
async fn update_that_the_network_cannot_follow_is_rejected() {
    let (driver, _memory) = driver();
    driver.create_network(&network()).await.unwrap();
    driver.event_notify(&[created(2)]).await.unwrap();
    let set_underlay = |mtu| {
        let (vtep, key) = (vtep(2), ProbeKey::default());
        driver.set_underlay_of(NodeId(2), Some(UnderlayRecord { vtep, mtu, key }));
    };
    let check = async |before: &[(&str, &str)], after: &[(&str, &str)]| {
        let (mut before, after) = (network_with(before), network_with(after).options);
        before.subnets[0].gateway = "fd00::1".parse().unwrap();
        let checked = driver.check_update(&before, &after).await;
        let checked = checked.and_then(|()| {
            weft_contract::NetworkAllocator::check_update(
                &weft_contract::Agreed::OVERLAY,
                &before,
                &after,
            )
        });
        checked.map_or_else(|error| error.to_string(), |()| "accepted".to_owned())
    };
    let (mtu, encrypted) = (("mtu", "1400"), ("encrypted", "true"));
    set_underlay(1450);

    for (before, after, answer) in [
        (&[][..], &[mtu][..], "accepted"),
        (&[("of-0.1.0", "")], &[("of-0.1.0", ""), mtu], "accepted"),
        (&[mtu], &[mtu, encrypted], "accepted"),
        (&[], &[("mtu", "1401")], "host 192.0.2.2 has MTU 1450"),
        (&[], &[mtu, encrypted], "leaves 1306"),
        (&[], &[("mtu", "1279")], "from 1280"),
        (&[], &[("mut", "1400")], "unknown option"),
        (&[], &[("vxlan_port", "4790")], "cannot change"),
        (&[("vxlanid_list", "4096")], &[], "cannot change"),
        (&[encrypted], &[], "cannot be turned off"),
        (
            &[mtu],
            &[mtu, ("com.docker.network.driver.mtu", "1300")],
            "priority",
        ),
    ] {
        let checked = check(before, after).await;
        assert!(checked.contains(answer), "{after:?}: {checked}");
    }
    set_underlay(1300);
    assert!(check(&[mtu], &[]).await.contains("IPv6 needs"));
}

#[test]
fn peer_record_with_one_address_keeps_the_old_encoding() {
    let one: PeerRecord = codec::decode(created(2).value.unwrap().as_bytes()).unwrap();
    let both = PeerRecord {
        others: vec![Prefix("fd00::2/64".parse().unwrap())],
        ..one.clone()
    };

    let parts = (one.address, one.mac, one.vtep);
    assert_eq!(codec::encode(&one), codec::encode(&parts));
    let again: PeerRecord = codec::decode(&codec::encode(&both)).unwrap();
    assert_eq!(again, both);
}

#[tokio::test]
async fn endpoint_without_an_address_in_the_network_is_rejected() {
    let (driver, _memory) = driver();
    driver.create_network(&network()).await.unwrap();
    let stray = EndpointRecord {
        address: None,
        ..endpoint(1)
    };

    let refused = driver.create_endpoint(&stray).await;

    assert!(matches!(refused, Err(DriverError::Address { .. })));
}

#[tokio::test]
async fn failed_join_leaves_no_endpoint() {
    let driver = Overlay::new(Underlay::assumed(vtep(1)), Arc::new(Broken));
    driver.create_network(&network()).await.unwrap();
    driver.create_endpoint(&endpoint(1)).await.unwrap();

    let refused = driver.join(&endpoint(1)).await;

    assert!(matches!(refused, Err(DriverError::Dataplane(_))));
    let network = driver.network(NETWORK).unwrap();
    let state = network.state.lock().await;
    assert!(!state.overlay.has_joined(EndpointId(1)));
}

#[test]
fn invalid_options_and_encryption_are_rejected() {
    let (driver, _memory) = driver();
    let check = |option: &str, value: &str| {
        let options = BTreeMap::from([(option.to_owned(), value.to_owned())]);
        driver.check_options(&options).is_ok()
    };

    assert!(check("mtu", "1400"));
    assert!(!check("mtu", "70000"));
    assert!(!check("mtu", "many"));
    assert!(check("encrypted", ""));
    assert!(!check("encrypted", "no"));
    assert!(check("encrypted", "false"));
    assert!(check("vxlanid_list", "4096"));
}

const NETWORK: NetworkId = NetworkId(7);

/// A data plane that rejects every change.
struct Broken;

impl Dataplane for Broken {
    fn list(&self, _: NetworkId) -> BoxFuture<'_, Result<DataplaneState, DataplaneError>> {
        Box::pin(std::future::ready(Ok(DataplaneState::default())))
    }

    fn apply(&self, network: NetworkId, _: Vec<Step>) -> BoxFuture<'_, Result<(), DataplaneError>> {
        Box::pin(std::future::ready(Err(DataplaneError::LinkGone(network))))
    }
}

/// An active data plane with a `list` that can be made to fail.
#[derive(Default)]
struct Refusing {
    refuses: AtomicBool,
}

impl Dataplane for Refusing {
    fn list(&self, network: NetworkId) -> BoxFuture<'_, Result<DataplaneState, DataplaneError>> {
        let listed = match self.refuses.load(Ordering::Relaxed) {
            true => Err(DataplaneError::LinkGone(network)),
            false => Ok(DataplaneState::default()),
        };
        Box::pin(std::future::ready(listed))
    }

    fn apply(&self, _: NetworkId, _: Vec<Step>) -> BoxFuture<'_, Result<(), DataplaneError>> {
        Box::pin(std::future::ready(Ok(())))
    }

    fn has_links(&self) -> bool {
        true
    }
}

/// An in-memory data plane with an underlay that changes.
#[derive(Default)]
struct Moving {
    memory: Memory,
    now: Mutex<Option<Underlay>>,
}

impl Dataplane for Moving {
    fn list(&self, network: NetworkId) -> BoxFuture<'_, Result<DataplaneState, DataplaneError>> {
        self.memory.list(network)
    }

    fn apply(
        &self,
        network: NetworkId,
        steps: Vec<Step>,
    ) -> BoxFuture<'_, Result<(), DataplaneError>> {
        self.memory.apply(network, steps)
    }

    fn underlay(&self, _: Vtep) -> BoxFuture<'_, Result<Option<Underlay>, DataplaneError>> {
        let now = *self.now.lock().unwrap();
        Box::pin(std::future::ready(Ok(now)))
    }
}

/// An in-memory data plane whose sandbox rejects the first interface.
#[derive(Default)]
struct Sandboxed {
    memory: Memory,
    asked: Mutex<Vec<EndpointId>>,
}

impl Dataplane for Sandboxed {
    fn list(&self, network: NetworkId) -> BoxFuture<'_, Result<DataplaneState, DataplaneError>> {
        self.memory.list(network)
    }

    fn apply(
        &self,
        network: NetworkId,
        steps: Vec<Step>,
    ) -> BoxFuture<'_, Result<(), DataplaneError>> {
        self.memory.apply(network, steps)
    }

    fn sandbox(&self, _: &Path) -> Result<Option<SandboxId>, DataplaneError> {
        Ok(Some(SandboxId(1)))
    }

    fn place<'a>(
        &'a self,
        link: &'a str,
        _: &'a Path,
        placement: &'a Placement,
    ) -> BoxFuture<'a, Result<String, DataplaneError>> {
        let mut asked = self.asked.lock().unwrap();
        asked.push(placement.endpoint);
        let outcome = match asked.len() {
            1 => Err(DataplaneError::LinkGone(NETWORK)),
            _ => Ok(link.to_owned()),
        };
        Box::pin(std::future::ready(outcome))
    }
}

fn driver() -> (Overlay, Arc<Memory>) {
    let memory = Arc::new(Memory::default());
    (
        Overlay::new(Underlay::assumed(vtep(1)), memory.clone()),
        memory,
    )
}

fn network() -> NetworkRecord {
    NetworkRecord {
        id: NETWORK,
        name: Name::new("app").unwrap(),
        driver: Name::new("overlay").unwrap(),
        options: BTreeMap::new(),
        subnets: vec![Subnet {
            prefix: Prefix("10.0.0.0/24".parse().unwrap()),
            gateway: "10.0.0.254".parse().unwrap(),
            vni: Vni::new(4096),
        }],
    }
}

fn network_with(options: &[(&str, &str)]) -> NetworkRecord {
    let owned = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
    NetworkRecord {
        options: options.iter().map(owned).collect(),
        ..network()
    }
}

fn endpoint(n: u8) -> EndpointRecord {
    EndpointRecord {
        id: EndpointId(u128::from(n)),
        network: NETWORK,
        name: Name::new(&format!("e{n}")).unwrap(),
        address: Some(Prefix(format!("10.0.0.{n}/24").parse().unwrap())),
        second: None,
        mac: mac(n),
    }
}

/// Returns the event for endpoint `n` of another node.
fn created(n: u8) -> TableEvent {
    created_at(n, vtep(n))
}

fn created_at(n: u8, vtep: Vtep) -> TableEvent {
    let peer = PeerRecord {
        address: endpoint(n).address.unwrap(),
        mac: mac(n),
        vtep,
        others: Vec::new(),
    };
    TableEvent {
        network: NETWORK,
        table: OVERLAY_PEERS.name(),
        key: OVERLAY_PEERS.key(&EndpointId(u128::from(n))),
        previous: None,
        value: Some(Value::new(codec::encode(&peer)).unwrap()),
        owner: NodeId(u64::from(n)),
    }
}

fn vtep(n: u8) -> Vtep {
    Vtep(IpAddr::from([192, 0, 2, n]))
}

fn mac(n: u8) -> Mac {
    Mac([2, 0, 0, 0, 0, n])
}
