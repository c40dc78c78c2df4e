//! Processor time and memory of address allocation, compared with their limits.
#![expect(clippy::print_stdout, reason = "it is a command line tool")]

use std::{alloc::System, collections::BTreeMap, net::IpAddr, time::Duration};

use anyhow::{Context, ensure};
use benches::{corpus, processor::ProcessorTime};
use clap::Parser;
use criterion::measurement::Measurement;
use stats_alloc::{INSTRUMENTED_SYSTEM, Region, StatsAlloc};
use weft::core::{
    allocator::{
        Action, ActionResult, Allocator, NetworkSpec, Proposal, RequestedSubnet, Secret,
        SubnetSpec, TokenSecret,
    },
    ipam::{AddressBlock, Lease, LeaseOrigin, NodeAddressPool},
    model::{ClusterId, Family, Hlc, Instant, Name, NetworkId, NodeId, Prefix, Subnet},
};

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

/// The limits.
const ADDRESS_MAX: Duration = Duration::from_micros(5);
const POOLS_MAX: Duration = Duration::from_secs(1);
const SUBNET_BYTES_MAX: isize = 2 * 1024 * 1024;
const SNAPSHOT_MAX: Duration = Duration::from_millis(300);

const POOLS: usize = 16_384;
const NETWORKS: u32 = 10_000;
const NODES: u64 = 20;

/// Measures the cost of address allocation
#[derive(Parser)]
struct Args {
    /// Exit 1 if a result exceeds its limit
    #[arg(long)]
    check: bool,
}

fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    let address = address_from_a_block()?;
    let full = address_from_a_full_subnet()?;
    let pools = pools()?;
    let (in_use, quarantined) = memory_of_a_subnet()?;
    let (encoded, decoded, len) = snapshot()?;
    println!("allocate an address from a block:     {address:?} (at most {ADDRESS_MAX:?})");
    println!("allocate the last address of a /16:   {full:?} (at most {ADDRESS_MAX:?})");
    println!("create {POOLS} networks with a subnet: {pools:?} (at most {POOLS_MAX:?})");
    println!(
        "memory of a /16, used / in cool-down: {in_use} B / {quarantined} B (at most {SUBNET_BYTES_MAX} B)"
    );
    println!(
        "snapshot of {NETWORKS} networks and {} leases: {encoded:?} to encode, {decoded:?} to decode, {len} B (at most {SNAPSHOT_MAX:?})",
        u64::from(NETWORKS) * NODES
    );
    if args.check {
        ensure!(
            address <= ADDRESS_MAX && full <= ADDRESS_MAX,
            "the allocation of an address exceeds its time limit"
        );
        ensure!(
            pools <= POOLS_MAX,
            "the creation of networks exceeds its time limit"
        );
        ensure!(
            in_use.max(quarantined) <= SUBNET_BYTES_MAX,
            "the memory of a subnet exceeds its limit"
        );
        ensure!(
            encoded <= SNAPSHOT_MAX,
            "the encoding of a snapshot exceeds its time limit"
        );
    }
    Ok(())
}

fn timed<T>(work: impl FnOnce() -> anyhow::Result<T>) -> anyhow::Result<(T, Duration)> {
    let begun = ProcessorTime.start();
    let done = work()?;
    Ok((done, ProcessorTime.end(begun)))
}

/// Like a node: allocates addresses, and releases the oldest one.
fn address_from_a_block() -> anyhow::Result<Duration> {
    const ROUNDS: u32 = 100_000;
    let subnet = Subnet {
        prefix: prefix("10.0.0.0/16")?,
        gateway: "10.0.0.1".parse()?,
        vni: None,
    };
    let mut pool = NodeAddressPool::default();
    for (number, net) in (1..).zip(["10.0.1.0/28", "10.0.1.32/27", "10.0.1.64/27"]) {
        let lease = Lease {
            prefix: prefix(net)?,
            number,
        };
        pool.adopt(lease, &subnet, [], LeaseOrigin::New(Instant::default()));
    }
    let mut had: std::collections::VecDeque<IpAddr> = std::collections::VecDeque::new();
    let (_, took) = timed(|| {
        for round in 0..u64::from(ROUNDS) {
            // One container every ten seconds.
            let now = Instant::from_start(Duration::from_secs(round * 10));
            had.push_back(pool.take(Family::V4, now)?);
            if had.len() > 30 {
                let oldest = had.pop_front().context("the queue has thirty addresses")?;
                pool.release(oldest, now);
            }
        }
        Ok(())
    })?;
    Ok(took / ROUNDS)
}

fn address_from_a_full_subnet() -> anyhow::Result<Duration> {
    const ROUNDS: u32 = 10_000;
    let mut block = full()?;
    let address = "10.0.77.77".parse()?;
    let now = Instant::default();
    let (_, took) = timed(|| {
        for _ in 0..ROUNDS {
            block.release(address, now);
            block.take(now)?;
        }
        Ok(())
    })?;
    Ok(took / ROUNDS)
}

fn pools() -> anyhow::Result<Duration> {
    let mut state = State::founded()?;
    let specs: Vec<Action> = (0..POOLS)
        .map(|n| network(n, None))
        .collect::<anyhow::Result<_>>()?;
    let (_, took) = timed(|| {
        for requested in specs {
            state.apply(requested)?;
        }
        Ok(())
    })?;
    Ok(took)
}

fn memory_of_a_subnet() -> anyhow::Result<(isize, isize)> {
    let region = Region::new(ALLOCATOR);
    let mut block = full()?;
    let allocated = |region: &Region<'_, System>| {
        let change = region.change();
        let (more, less) = (change.bytes_allocated, change.bytes_deallocated);
        isize::try_from(more).and_then(|more| Ok(more - isize::try_from(less)?))
    };
    let in_use = allocated(&region)?;
    let all: Vec<IpAddr> = block.prefix().0.hosts().collect();
    let list = isize::try_from(all.capacity() * size_of::<IpAddr>())?;
    for address in &all {
        block.release(*address, Instant::default());
    }
    Ok((in_use, allocated(&region)? - list))
}

fn full() -> anyhow::Result<AddressBlock> {
    let net = prefix("10.0.0.0/16")?;
    let mut block = AddressBlock::new(net, net, None);
    while block.take(Instant::default()).is_ok() {}
    Ok(block)
}

fn snapshot() -> anyhow::Result<(Duration, Duration, usize)> {
    let mut state = State::founded()?;
    for node in 2..=NODES {
        state.apply(Action::AdmitNode {
            name: Name::new(&format!("n{node}"))?,
            node: NodeId(node),
            key: [7; 32],
        })?;
    }
    for n in 0..NETWORKS {
        let requested = network(n as usize, Some(prefix("0.0.0.0/22")?))?;
        let ActionResult::Network(record) = state.apply(requested)? else {
            continue;
        };
        for node in 1..=NODES {
            let (network, node): (NetworkId, NodeId) = (record.id, NodeId(node));
            let family = Family::V4;
            state.apply(Action::LeaseBlock {
                network,
                node,
                family,
            })?;
        }
    }
    let (bytes, encoded) = timed(|| Ok(state.allocator.snapshot()))?;
    let (again, decoded) = timed(|| Ok(Allocator::restore(&bytes)?))?;
    ensure!(
        again == state.allocator,
        "the snapshot does not restore the same state"
    );
    Ok((encoded, decoded, bytes.len()))
}

#[derive(Default)]
struct State {
    allocator: Allocator,
    requests: u64,
}

impl State {
    fn founded() -> anyhow::Result<Self> {
        let mut state = Self::default();
        state.apply(Action::Genesis {
            cluster: ClusterId(1),
            ca_cert_der: vec![1; 400],
            ca_key_der: Secret(vec![2; 120]),
            keyring: corpus::keyring(),
            token_secret: TokenSecret([3; 16]),
            founder: NodeId(1),
            name: Name::new("n1")?,
        })?;
        Ok(state)
    }

    fn apply(&mut self, action: Action) -> anyhow::Result<ActionResult> {
        self.requests += 1;
        let outcome = self.allocator.apply(&Proposal {
            at: Hlc(self.requests),
            request: u128::from(self.requests),
            action,
        });
        self.allocator.take_new_entries();
        Ok(outcome?)
    }
}

/// Returns the request for a network with one subnet, of the given size or the default pool's.
fn network(n: usize, size: Option<Prefix>) -> anyhow::Result<Action> {
    let subnet = RequestedSubnet {
        prefix: size,
        gateway: None,
    };
    Ok(Action::AllocateNetwork(NetworkSpec {
        name: Name::new(&format!("network{n}"))?,
        driver: Name::new("overlay")?,
        options: BTreeMap::new(),
        subnets: vec![SubnetSpec::from(subnet)],
        vxlan: true,
        v6: false,
        avoid: Vec::new(),
    }))
}

fn prefix(text: &str) -> anyhow::Result<Prefix> {
    Ok(Prefix(text.parse()?))
}
