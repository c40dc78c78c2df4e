//! Properties of stale entries, while daemons and hosts fail and endpoints end at random. The test plays the kernels.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use rand::{RngExt, SeedableRng, rngs::StdRng};
use weft_core::{
    model::{
        EndpointId, Hlc, Instant, Key, Mac, NetworkId, OwnedLogEntry, PeerRecord, Prefix,
        TableEntry, TableName, Value, Vtep,
    },
    node::Node,
    stale::{EarlierEntry, EchoReply, is_kept},
    tables::{ENDPOINTS, NETWORKS, NODES, OVERLAY_PEERS},
    watch::{EntryScope, WatchFilter},
};
use weft_sim::{
    NoObserver, Simulation,
    world::{id_of, machine_of},
};

const APP: NetworkId = NetworkId(1);
const HOSTS: usize = 4;
const ENDPOINTS_PER_HOST: u8 = 3;
const STEP: Duration = Duration::from_millis(20);
/// Time for which a name may outlive its endpoint or host. A restarted node needs the longest: it waits before its first echo.
const NAME_GONE_WITHIN: Duration = Duration::from_secs(12);

type Place = (NetworkId, TableName, Key);

#[test]
fn running_endpoints_keep_their_names_and_others_lose_them() {
    let mut kept = 0;
    for seed in 0..4 {
        let mut hosts = Hosts::new(seed);
        for _ in 0..12 {
            hosts.disturb();
            for _ in 0..hosts.rng.random_range(1..400) {
                hosts.step();
                kept += hosts.check(seed);
            }
        }
    }
    assert!(kept > 10_000, "{kept}");
}

#[test]
fn no_echo_is_sent_while_all_members_are_alive() {
    let mut hosts = Hosts::new(1);

    (0..500).for_each(|_| hosts.step());

    assert_eq!(hosts.echoes, 0);
}

#[test]
fn removed_member_has_no_stale_entries() {
    let mut hosts = Hosts::new(2);
    hosts.world.crash(1);
    (0..500).for_each(|_| hosts.step());
    let stale = |node: &mut Node, _| node.stale().list(&WatchFilter::default()).count();
    assert_eq!(hosts.world.with(0, stale), Some(6));

    hosts
        .world
        .with(0, |node, now| node.remove_member(now, id_of(1)));

    assert_eq!(hosts.world.with(0, stale), Some(0));
}

struct Hosts {
    world: Simulation<NoObserver>,
    rng: StdRng,
    /// The time at which each endpoint has ended, by host and number.
    ended: BTreeMap<(usize, u8), Instant>,
    readers: Vec<Reader>,
    echoes: usize,
}

/// What the data plane and the DNS server of a host know. Its journal has the same entries.
#[derive(Default)]
struct Reader {
    entries: BTreeMap<Place, EarlierEntry>,
    revision: u64,
    replies: Vec<EchoReply>,
    /// The last time at which the node had just started, or took a stopped daemon for alive, as it may after it was alone.
    misled: Instant,
}

impl Hosts {
    fn new(seed: u64) -> Self {
        let mut hosts = Self {
            world: simulation::settled(seed, HOSTS, APP, NoObserver),
            rng: StdRng::seed_from_u64(seed),
            ended: BTreeMap::new(),
            readers: (0..HOSTS).map(|_| Reader::default()).collect(),
            echoes: 0,
        };
        for at in 0..HOSTS {
            hosts.keep_stale_entries(at);
            let ready = TableEntry {
                table: NODES.name(),
                key: NODES.key(&id_of(at)),
                value: Value::new(b"ready").unwrap(),
            };
            let entries = (0..ENDPOINTS_PER_HOST).flat_map(|number| entries(at, number));
            let entries = entries.map(|entry| (APP, entry));
            for (network, TableEntry { table, key, value }) in
                entries.chain([(NetworkId::CLUSTER, ready)])
            {
                hosts.world.put(at, (network, table, key), value).unwrap();
            }
        }
        (0..50).for_each(|_| hosts.step());
        hosts
    }

    fn keep_stale_entries(&mut self, at: usize) {
        let earlier = self.readers[at].entries.values().cloned().collect();
        let listed = self.world.with(at, |node, now| {
            node.keep_stale_entries(now, Duration::from_secs(3600), earlier);
            (list(node), node.history().revision())
        });
        let (entries, revision) = listed.unwrap();
        let (replies, misled) = (Vec::new(), self.world.now());
        self.readers[at] = Reader {
            entries,
            revision,
            replies,
            misled,
        };
    }

    fn disturb(&mut self) {
        let at = self.rng.random_range(0..HOSTS);
        let is_running = self.world.machines[at].node.is_some();
        match self.rng.random_range(0..8) {
            // The last host is the one that fails, for good.
            0 if !self.has_failed(HOSTS - 1) => {
                self.world.crash(HOSTS - 1);
                (0..ENDPOINTS_PER_HOST).for_each(|number| self.end(HOSTS - 1, number));
            }
            // Each other host keeps its first endpoint.
            1 => {
                let number = self.rng.random_range(1..ENDPOINTS_PER_HOST);
                self.end(at, number);
            }
            _ if is_running => self.world.crash(at),
            _ if self.has_failed(at) => {}
            _ => {
                self.world.start(at);
                self.keep_stale_entries(at);
                // A daemon knows the networks from the cluster log.
                let entry = OwnedLogEntry {
                    seq: 1,
                    written: Hlc(1),
                    table: NETWORKS.name(),
                    key: NETWORKS.key(&APP),
                    value: Some(Value::new(b"app").unwrap()),
                };
                self.world
                    .with(at, |node, now| node.handle_cluster_log(now, &[entry], 0, 1));
            }
        }
    }

    fn has_failed(&self, at: usize) -> bool {
        self.ended.contains_key(&(at, 0))
    }

    fn end(&mut self, at: usize, number: u8) {
        self.ended.entry((at, number)).or_insert(self.world.now());
        for TableEntry { table, key, .. } in entries(at, number) {
            let address = (APP, table, key);
            self.world.delete(at, &address);
            self.world.machines[at].disk.entries.remove(&address);
        }
    }

    fn step(&mut self) {
        self.world.run_for(STEP);
        let running = self.world.running();
        for (at, reader) in self.readers.iter_mut().enumerate() {
            let echoes = self.world.with(at, |node, now| {
                let echoes = node.exchange_echoes(now, std::mem::take(&mut reader.replies));
                reader.follow(node);
                if (node.membership().alive()).any(|it| !running.contains(&machine_of(it))) {
                    reader.misled = now.instant;
                }
                echoes
            });
            for echo in echoes.into_iter().flatten() {
                self.echoes += 1;
                let [.., host, number] = echo.to.mac.0;
                // One in twenty is lost, but not twice in a row.
                if !self.ended.contains_key(&(host.into(), number))
                    && !self.echoes.is_multiple_of(20)
                {
                    let (from, to) = (echo.to.mac, echo.from.mac);
                    reader.replies.push(EchoReply {
                        network: APP,
                        from,
                        to,
                    });
                }
            }
        }
    }

    /// Checks all nodes that run. Returns the number of their stale entries.
    fn check(&self, seed: u64) -> usize {
        let (now, mut stale) = (self.world.now(), 0);
        for (at, reader) in self.readers.iter().enumerate() {
            let Some(node) = &self.world.machines[at].node else {
                continue;
            };
            let context = format!("seed {seed}, node {at}, {now:?}");
            assert_eq!(
                reader.entries,
                list(node),
                "changes and list differ: {context}"
            );
            for (host, number) in
                (0..HOSTS).flat_map(|host| (0..ENDPOINTS_PER_HOST).map(move |it| (host, it)))
            {
                let [name, route] = entries(host, number)
                    .map(|it| reader.entries.contains_key(&(APP, it.table, it.key)));
                match self.ended.get(&(host, number)) {
                    None => assert!(
                        name && route,
                        "endpoint {number} of {host} is lost: {context}"
                    ),
                    Some(ended) if now > reader.misled.max(*ended) + NAME_GONE_WITHIN => {
                        assert!(
                            !name,
                            "endpoint {number} of {host} keeps its name: {context}"
                        );
                        assert!(
                            !route || !self.has_failed(host),
                            "host {host} keeps its routes: {context}"
                        );
                    }
                    Some(_) => {}
                }
            }
            let owners: BTreeSet<_> = node
                .list(&ENDPOINTS.filter())
                .0
                .iter()
                .map(|it| it.owner)
                .collect();
            let alive: BTreeSet<_> = node.membership().alive().chain([id_of(at)]).collect();
            assert!(
                owners.is_subset(&alive),
                "a member that is down has visible entries: {context}"
            );
            stale += node.stale().list(&ENDPOINTS.filter()).count();
        }
        stale
    }
}

impl Reader {
    fn follow(&mut self, node: &Node) {
        let (history, all) = (node.history(), WatchFilter::default());
        let batch = history
            .since_in(EntryScope::WithStale, self.revision, &all, usize::MAX)
            .unwrap();
        self.revision = batch.next;
        let changes = batch.changes.into_iter().map(|revised| revised.change);
        for it in changes.filter(|it| is_kept(it.network, &it.table)) {
            let (table, key) = (it.table.clone(), it.key.clone());
            let place = (it.network, it.table, it.key);
            match it.value {
                Some(value) => self.entries.insert(
                    place,
                    (it.network, it.owner, TableEntry { table, key, value }),
                ),
                None => self.entries.remove(&place),
            };
        }
    }
}

fn list(node: &Node) -> BTreeMap<Place, EarlierEntry> {
    let all = WatchFilter::default();
    let entries = node.list(&all).0.into_iter().chain(node.stale().list(&all));
    let entries = entries
        .filter(|it| is_kept(it.network, &it.table))
        .map(|it| {
            let (table, key, value) = (it.table.clone(), it.key.clone(), it.value);
            (
                (it.network, it.table, it.key),
                (it.network, it.owner, TableEntry { table, key, value }),
            )
        });
    entries.collect()
}

/// Returns the entries with the name and the route of an endpoint.
fn entries(host: usize, number: u8) -> [TableEntry; 2] {
    let host = u8::try_from(host).unwrap();
    let record = PeerRecord {
        address: Prefix(format!("10.0.{host}.{number}/16").parse().unwrap()),
        mac: Mac([2, 0, 0, 0, host, number]),
        vtep: Vtep([192, 0, 2, host].into()),
        others: Vec::new(),
    };
    let id = EndpointId(u16::from_be_bytes([host, number]).into());
    let (route, table) = (OVERLAY_PEERS.entry(&id, &record), ENDPOINTS.name());
    [
        TableEntry {
            table,
            ..route.clone()
        },
        route,
    ]
}
