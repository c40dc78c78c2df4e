//! The cost of applying the leader's allocator commands, which every voter does.

use std::collections::BTreeMap;

use benches::processor::ProcessorTime;
use criterion::{BatchSize, Criterion, Throughput};
use weft::core::{
    allocator::{
        Action, ActionResult, Allocator, NetworkSpec, Proposal, RequestedSubnet, Secret,
        SubnetSpec, TokenSecret,
    },
    model::{ClusterId, Family, Hlc, Name, NetworkId, NodeId, Prefix},
};

/// Number of existing networks and nodes.
const NETWORKS: u32 = 1_000;
const NODES: u64 = 1_000;
/// Number of commands per measured run.
const COMMANDS: u32 = 100;

fn main() {
    let mut criterion = ProcessorTime::criterion();
    let mut state = State::founded();
    for n in 0..NETWORKS {
        state.create(n);
    }
    let wide = state.create_wide();
    for node in 2..=NODES {
        state.admit(node);
        state.lease(wide, node);
    }
    apply(&mut criterion, &state, wide);
    snapshot(&mut criterion, &state.allocator);
    criterion.final_summary();
}

fn apply(criterion: &mut Criterion<ProcessorTime>, state: &State, wide: NetworkId) {
    let mut group = criterion.benchmark_group("allocator");
    group.throughput(Throughput::Elements(u64::from(COMMANDS)));
    group.bench_function("create 100 networks beside 1000", |bencher| {
        let create = |state: &mut State| {
            for n in NETWORKS..NETWORKS + COMMANDS {
                state.create(n);
            }
        };
        bencher.iter_batched_ref(|| state.clone(), create, BatchSize::LargeInput);
    });
    group.bench_function("lease 100 blocks beside 1000", |bencher| {
        let lease = |state: &mut State| {
            for node in 1..=u64::from(COMMANDS) {
                state.lease(wide, node);
            }
        };
        bencher.iter_batched_ref(|| state.clone(), lease, BatchSize::LargeInput);
    });
    group.finish();
}

fn snapshot(criterion: &mut Criterion<ProcessorTime>, allocator: &Allocator) {
    let mut group = criterion.benchmark_group("allocator snapshot");
    let bytes = allocator.snapshot();
    group.throughput(Throughput::Bytes(bytes.len() as u64));
    group.bench_function("encode", |bencher| {
        bencher.iter_with_large_drop(|| allocator.snapshot());
    });
    group.bench_function("decode", |bencher| {
        bencher
            .iter_with_large_drop(|| Allocator::restore(&bytes).expect("a new snapshot is valid"));
    });
    group.finish();
}

/// An allocator with a request counter, so that each command has a new request id.
#[derive(Clone, Default)]
struct State {
    allocator: Allocator,
    requests: u64,
}

impl State {
    fn founded() -> Self {
        let mut state = Self::default();
        state.apply(Action::Genesis {
            cluster: ClusterId(1),
            ca_cert_der: vec![1; 400],
            ca_key_der: Secret(vec![2; 120]),
            keyring: benches::corpus::keyring(),
            token_secret: TokenSecret([3; 16]),
            founder: NodeId(1),
            name: name("n1"),
        });
        state
    }

    fn create(&mut self, n: u32) {
        self.create_with(name(&format!("network{n}")), Vec::new());
    }

    fn create_wide(&mut self) -> NetworkId {
        let prefix = "172.16.0.0/12".parse().expect("a prefix");
        let wide = RequestedSubnet {
            prefix: Some(Prefix(prefix)),
            gateway: None,
        };
        self.create_with(name("wide"), vec![wide])
    }

    fn create_with(&mut self, name: Name, subnets: Vec<RequestedSubnet>) -> NetworkId {
        let outcome = self.apply(Action::AllocateNetwork(NetworkSpec {
            name,
            driver: Name::new("overlay").expect("within the limits"),
            options: BTreeMap::new(),
            subnets: subnets.into_iter().map(SubnetSpec::from).collect(),
            vxlan: true,
            v6: false,
            avoid: Vec::new(),
        }));
        match outcome {
            ActionResult::Network(record) => record.id,
            ActionResult::Done
            | ActionResult::Block(_)
            | ActionResult::Key(_)
            | ActionResult::Leased(..)
            | ActionResult::Leases { .. } => {
                unreachable!("the action creates a network")
            }
        }
    }

    fn admit(&mut self, node: u64) {
        let name = name(&format!("n{node}"));
        let node = NodeId(node);
        let key = [7; 32];
        self.apply(Action::AdmitNode { node, name, key });
    }

    fn lease(&mut self, network: NetworkId, node: u64) {
        let node = NodeId(node);
        let family = Family::V4;
        self.apply(Action::LeaseBlock {
            network,
            node,
            family,
        });
    }

    fn apply(&mut self, action: Action) -> ActionResult {
        self.requests += 1;
        let command = Proposal {
            at: Hlc(self.requests),
            request: u128::from(self.requests),
            action,
        };
        let outcome = self
            .allocator
            .apply(&command)
            .expect("the command is valid");
        self.allocator.take_new_entries();
        outcome
    }
}

fn name(text: &str) -> Name {
    Name::new(text).expect("within the limits")
}
