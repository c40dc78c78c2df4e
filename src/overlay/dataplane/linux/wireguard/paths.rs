//! The rules that redirect and relay the packets of WireGuard. They stay in the kernel when the daemon ends, and so does a file with
//! their plan, from which the next daemon continues.
//!
//! ```text
//! node   output      from WireGuard to ANCHOR:P  → from port P to the selected path
//!        prerouting  WireGuard's header, to P    → from ANCHOR:P to WireGuard
//! relay  prerouting  from one address of a pair  → a copy to the other one, from the port of gossip
//!        copies      such a copy                 → from the address to which its receiver sends, as a reply
//!        output      "too big" about a copy      → to the sender of the original
//! ```
//!
//! The host's firewall and its connection tracking lie between the two rules of a node, and see one constant flow. The relay sends a
//! copy because many hosts do not forward.

use std::{
    collections::BTreeMap,
    fs, io,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use tokio::{sync::Notify, task::JoinSet};

use super::too_big;
use crate::{
    DataplaneError,
    core::{
        paths::{BIND_PREFIX, PROBE_PREFIX, PathPlan},
        wire::codec,
    },
    linux::{
        nft::{
            Address, Chain, Hook, InterfaceName, Map, Protocol, Rule, Set, Table, TableFamily,
            Transaction, Value,
            operand::{
                self, constant, destination, destination_port, source, source_port,
                transport_header,
            },
            typed,
        },
        refused,
    },
};

const TABLE: &str = "weft-paths";
/// The name of the file beside the directory of the namespaces, and its first byte.
const PLAN_FILE: &str = "wireguard.paths";
const FORMAT: u8 = 1;

/// After reassembly, and before connection tracking.
const PREROUTING: Chain = Chain::filter("prerouting", Hook::Prerouting, -300);
/// Before connection tracking and the firewall of the host.
const COPIES: Chain = Chain::route("copies", -310);
/// After the firewall of the host.
const OUTPUT: Chain = Chain::route("output", 300);
/// After masquerading.
const POSTROUTING: Chain = Chain::filter("postrouting", Hook::Postrouting, 300);

/// The position of the payload from the start of the UDP header.
const PAYLOAD: u32 = 8;
/// The value `untracked` of `ct state`.
const UNTRACKED: u32 = 64;
/// Time without a packet from a source after which the relay forgets the address to which it sends.
const LOCAL_EXPIRES_AFTER: Duration = Duration::from_mins(10);

/// The UDP ports of this node.
#[derive(Clone, Copy, Debug)]
pub struct PathPorts {
    /// That of gossip, on which it relays.
    pub gossip: u16,
    /// That of WireGuard.
    pub wireguard: u16,
}

/// The rules of this host.
pub struct PathRules {
    file: PathBuf,
    ports: PathPorts,
    v4: FamilyTable,
    v6: FamilyTable,
    outdated: Arc<Notify>,
}

struct FamilyTable {
    table: Table,
    /// The parts that this process has written, and their number of rules.
    written: Option<(RuleParts, usize)>,
    listener: Option<JoinSet<()>>,
    /// Whether the kernel is known to have zones of connection tracking.
    has_zones: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct RuleParts {
    redirects: bool,
    relays: bool,
}

impl PathRules {
    /// Changes no state yet. `namespaces` is the directory of the data plane.
    pub fn new(namespaces: &Path, ports: PathPorts) -> Self {
        let table = |family| FamilyTable {
            table: Table::new(family, TABLE),
            written: None,
            listener: None,
            has_zones: false,
        };
        Self {
            file: plan_file(namespaces),
            ports,
            v4: table(TableFamily::Ip),
            v6: table(TableFamily::Ip6),
            outdated: Arc::default(),
        }
    }

    /// Returns the plan that an earlier run has left. It is empty after a boot.
    pub fn stored(namespaces: &Path) -> PathPlan {
        let bytes = fs::read(plan_file(namespaces)).unwrap_or_default();
        let plan = bytes.strip_prefix(&[FORMAT]).map(codec::decode);
        plan.and_then(Result::ok).unwrap_or_default()
    }

    /// Stores the plan, and corrects the rules.
    pub async fn reconcile(&mut self, plan: &PathPlan) -> Result<(), DataplaneError> {
        if !plan.needs_kernel() && !self.file.exists() {
            return Ok(());
        }
        let stored = store(&self.file, plan).map_err(refused("store the paths to other nodes"));
        let v4 = (self.v4).reconcile::<Ipv4Addr>(plan, self.ports, &self.outdated);
        let v4 = v4.await;
        let v6 = (self.v6).reconcile::<Ipv6Addr>(plan, self.ports, &self.outdated);
        let written = v4.and(v6.await);
        written.map_err(refused("write the rules of relayed paths"))?;
        if !plan.needs_kernel() {
            return fs::remove_file(&self.file).map_err(refused("remove the stored paths"));
        }
        stored
    }

    /// Waits until another program has changed the rules.
    pub async fn until_outdated(&self) {
        self.outdated.notified().await;
    }
}

/// Returns whether an earlier run has left tunnels that carry gossip.
pub(super) fn has_tunnels(namespaces: &Path) -> bool {
    !PathRules::stored(namespaces).tunnels.is_empty()
}

/// Removes the rules and the file.
pub(in crate::linux) async fn clear(namespaces: &Path) -> Result<(), DataplaneError> {
    let ports = PathPorts {
        gossip: 0,
        wireguard: 0,
    };
    let mut rules = PathRules::new(namespaces, ports);
    rules.reconcile(&PathPlan::default()).await
}

fn plan_file(namespaces: &Path) -> PathBuf {
    namespaces.with_file_name(PLAN_FILE)
}

fn store(file: &Path, plan: &PathPlan) -> io::Result<()> {
    let new = file.with_extension("paths.new");
    fs::write(&new, [&[FORMAT], &codec::encode(plan)[..]].concat())?;
    fs::rename(new, file)
}

impl FamilyTable {
    /// Returns whether the kernel accepts [`track`]. Otherwise the copies stay untracked.
    async fn has_zones(&mut self) -> bool {
        if !self.has_zones {
            let table = Table::new(self.table.family, "weft-paths-check");
            let mut trial = table.transaction();
            trial
                .reset_table()
                .add_chain(&COPIES)
                .add_rule(&COPIES, track(udp()));
            self.has_zones = trial.check().await.is_ok();
        }
        self.has_zones
    }

    async fn reconcile<A: Address + Copy>(
        &mut self,
        plan: &PathPlan,
        ports: PathPorts,
        outdated: &Arc<Notify>,
    ) -> io::Result<()> {
        let sets = PathSets::<A>::of(plan);
        let parts = RuleParts {
            redirects: !sets.anchors.elements.is_empty(),
            relays: !sets.peers.elements.is_empty(),
        };
        let written = self.written.take();
        if !parts.redirects && !parts.relays {
            self.listener = None;
            return self.table.delete().await;
        }
        if self.listener.is_none() {
            self.listener = Some(self.table.listen(outdated.clone()).await?);
        }
        let count = self.table.rule_count().await?;
        let has_rules = written == Some((parts, count));
        let has_zones = parts.relays && self.has_zones().await;
        // Replacing the table would unregister its hooks, and lose packets.
        let mut update = self.table.transaction();
        if count > 0 && sets.write(&mut update, Some(&self.table)).await.is_ok() {
            if !has_rules {
                for chain in [&PREROUTING, &COPIES, &OUTPUT, &POSTROUTING] {
                    update.add_chain(chain).flush_chain(chain);
                }
                sets.add_rules(&mut update, parts, ports, has_zones);
            }
            if update.commit().await.is_ok() {
                self.written = Some((
                    parts,
                    if has_rules {
                        count
                    } else {
                        update.rule_count()
                    },
                ));
                return Ok(());
            }
        }
        let mut reset = self.table.transaction();
        reset
            .reset_table()
            .add_chain(&PREROUTING)
            .add_chain(&COPIES)
            .add_chain(&OUTPUT)
            .add_chain(&POSTROUTING);
        sets.write(&mut reset, None).await?;
        sets.add_rules(&mut reset, parts, ports, has_zones);
        reset.commit().await?;
        self.written = Some((parts, reset.rule_count()));
        Ok(())
    }
}

/// A set or map with its desired elements.
struct FilledMap<K, V> {
    map: Map<K, V>,
    elements: Vec<(K, V)>,
}

impl<K: Value + Copy, V: Value + Copy> FilledMap<K, V> {
    fn new(name: &str) -> Self {
        Self {
            map: Map::new(name),
            elements: Vec::new(),
        }
    }

    /// Adds the differences from the `actual` table, and creates the map if it is missing.
    async fn write(
        &self,
        transaction: &mut Transaction<'_>,
        actual: Option<&Table>,
    ) -> io::Result<()> {
        let actual = match actual {
            Some(table) => table.entries(&self.map).await,
            None => Err(io::ErrorKind::NotFound.into()),
        };
        let actual = match actual {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                transaction.add_set(&self.map);
                Vec::new()
            }
            entries => entries?,
        };
        let index = |elements: &[(K, V)]| -> BTreeMap<_, _> {
            let encoded = |&(key, value): &(K, V)| ((key.encode(), value.encode()), (key, value));
            elements.iter().map(encoded).collect()
        };
        let desired = index(&self.elements);
        let actual = index(&actual);
        let stale = actual
            .iter()
            .filter(|(bytes, _)| !desired.contains_key(*bytes));
        transaction.delete_elements(&self.map, stale.map(|(_, (key, _))| *key));
        let missing = desired
            .iter()
            .filter(|(bytes, _)| !actual.contains_key(*bytes));
        transaction.add_entries(&self.map, missing.map(|(_, element)| *element));
        Ok(())
    }
}

struct PathSets<A> {
    /// The endpoints of WireGuard that are redirected.
    endpoints: FilledMap<(A, u16), ()>,
    /// The local ports of the pairs.
    ports: FilledMap<u16, ()>,
    /// For the port of each pair: its anchor, and the address and the port of its path.
    anchors: FilledMap<u16, A>,
    paths: FilledMap<u16, A>,
    path_ports: FilledMap<u16, u16>,
    /// For each source of a relayed pair: the address and the port of the other one.
    peers: FilledMap<(A, u16), A>,
    peer_ports: FilledMap<(A, u16), u16>,
    /// The keys of these two maps.
    sources: FilledMap<(A, u16), ()>,
    /// For each of them, the address of this host to which it sends. The kernel fills this map.
    locals: Map<(A, u16), A>,
}

impl<A: Address + Copy> PathSets<A> {
    fn of(plan: &PathPlan) -> Self {
        let mut sets = Self {
            endpoints: FilledMap::new("endpoints"),
            ports: FilledMap::new("ports"),
            anchors: FilledMap::new("anchors"),
            paths: FilledMap::new("paths"),
            path_ports: FilledMap::new("path_ports"),
            peers: FilledMap::new("peers"),
            peer_ports: FilledMap::new("peer_ports"),
            sources: FilledMap::new("sources"),
            locals: Map::new("locals"),
        };
        for redirect in plan.tunnels.values().filter_map(|tunnel| tunnel.redirect) {
            let port = redirect.port;
            if let Some((anchor, path)) = typed(redirect.anchor).zip(typed(redirect.path.ip())) {
                sets.endpoints.elements.push(((anchor, port), ()));
                sets.ports.elements.push((port, ()));
                sets.anchors.elements.push((port, anchor));
                sets.paths.elements.push((port, path));
                sets.path_ports.elements.push((port, redirect.path.port()));
            }
        }
        let split = |address: SocketAddr| Some((typed::<A>(address.ip())?, address.port()));
        for pair in &plan.relayed {
            let [one, other] = pair.addresses.map(split);
            for (from, (address, port)) in [one.zip(other), other.zip(one)].into_iter().flatten() {
                sets.sources.elements.push((from, ()));
                sets.peers.elements.push((from, address));
                sets.peer_ports.elements.push((from, port));
            }
        }
        sets
    }

    async fn write(
        &self,
        transaction: &mut Transaction<'_>,
        actual: Option<&Table>,
    ) -> io::Result<()> {
        self.endpoints.write(transaction, actual).await?;
        self.ports.write(transaction, actual).await?;
        self.anchors.write(transaction, actual).await?;
        self.paths.write(transaction, actual).await?;
        self.path_ports.write(transaction, actual).await?;
        self.sources.write(transaction, actual).await?;
        self.peers.write(transaction, actual).await?;
        self.peer_ports.write(transaction, actual).await
    }

    fn add_rules(
        &self,
        transaction: &mut Transaction<'_>,
        parts: RuleParts,
        ports: PathPorts,
        has_zones: bool,
    ) {
        let copies = || {
            udp()
                .if_equal(source_port(), ports.gossip)
                .if_equal(operand::connection_state(), UNTRACKED)
        };
        if parts.redirects {
            // A relay trusts the port of a pair, which is free while the daemon is away.
            let of_pair = || udp().if_in(source_port(), &self.ports.map);
            let of_user = of_pair().if_not_equal(operand::socket_user(), 0);
            // The packets of the kernel's WireGuard have its interface as their input.
            let wireguard = InterfaceName::new(super::WIREGUARD_INTERFACE);
            let forwarded = of_pair()
                .if_not_equal(operand::input_interface_index(), 0)
                .if_not_equal(operand::input_interface(), wireguard);
            transaction.add_rule(&OUTPUT, of_user.drop());
            transaction.add_rule(&POSTROUTING, forwarded.drop());
            transaction.add_rule(&OUTPUT, self.redirect_outgoing(ports));
            transaction.add_rule(&PREROUTING, self.redirect_incoming(ports));
        }
        if parts.relays {
            let to_relay = || udp().if_equal(destination_port(), ports.gossip);
            self.learn_locals(transaction, to_relay());
            let probe = to_relay().if_equal(transport_header(PAYLOAD), [PROBE_PREFIX]);
            for packets in [if_wireguard(to_relay()), probe] {
                transaction.add_rule(&PREROUTING, self.relay(packets, ports));
            }
            let receiver = || destination::<A>().and(destination_port());
            transaction.add_rule(&COPIES, copies().set_source(receiver().map(&self.locals)));
            if has_zones {
                transaction.add_rule(
                    &COPIES,
                    track(copies().if_in(receiver(), &self.sources.map)),
                );
            }
            let errors = too_big::return_to_sender(
                ports.gossip,
                &self.peers.map,
                &self.peer_ports.map,
                &self.locals,
            );
            transaction.add_rule(&OUTPUT, errors);
        }
        // A condition on the connection also makes the kernel reassemble fragments, of which only the first has ports.
        transaction.add_rule(&OUTPUT, copies().count());
    }

    fn redirect_outgoing(&self, ports: PathPorts) -> Rule {
        let endpoints: &Set<_> = &self.endpoints.map;
        udp()
            .if_equal(source_port(), ports.wireguard)
            .if_in(destination::<A>().and(destination_port()), endpoints)
            .set_udp_source_port(destination_port())
            .set_destination(source_port().map(&self.paths.map))
            .set_udp_destination_port(source_port().map(&self.path_ports.map))
    }

    fn redirect_incoming(&self, ports: PathPorts) -> Rule {
        if_wireguard(udp())
            .if_destination_is_local()
            .set_source(destination_port().map(&self.anchors.map))
            .set_udp_source_port(destination_port())
            .set_destination_port(Protocol::UDP, ports.wireguard)
    }

    /// Fills `locals`. Each packet renews an entry, and a bind replaces it.
    fn learn_locals(&self, transaction: &mut Transaction<'_>, to_relay: Rule) {
        let sender = || source::<A>().and(source_port());
        let bound = to_relay
            .if_in(sender(), &self.sources.map)
            .if_destination_is_local();
        let binds = bound
            .clone()
            .if_equal(transport_header(PAYLOAD), [BIND_PREFIX]);
        transaction
            .add_expiring_set(&self.locals, LOCAL_EXPIRES_AFTER)
            .add_rule(
                &PREROUTING,
                binds.delete_from(&self.locals, sender(), destination()),
            )
            .add_rule(
                &PREROUTING,
                bound.update_in(&self.locals, sender(), destination()),
            );
    }

    /// The first lookup ends the rule for any other source, before the packet is changed.
    fn relay(&self, packets: Rule, ports: PathPorts) -> Rule {
        packets
            .if_destination_is_local()
            .set_udp_destination_port(source::<A>().and(source_port()).map(&self.peer_ports.map))
            .swap_addresses::<A>()
            .set_destination(destination::<A>().and(source_port()).map(&self.peers.map))
            .set_source_port(Protocol::UDP, ports.gossip)
            .no_track()
            .duplicate_to_destination::<A>()
            .drop()
    }
}

/// `dup` marks a copy as untracked. Setting the default zone undoes that, so a firewall sees a reply to the receiver's bind.
fn track(copies: Rule) -> Rule {
    copies.set_original_zone(constant(0))
}

fn udp() -> Rule {
    Rule::new().if_equal(operand::protocol(), Protocol::UDP)
}

/// The type of a WireGuard message is followed by three zero bytes.
fn if_wireguard(packets: Rule) -> Rule {
    packets.if_equal(transport_header(PAYLOAD + 1), [0; 3])
}
