//! The valid cells of an experiment: one for each combination of the swept values.

use std::{fmt, ops::RangeInclusive, path::PathBuf, time::Duration};

use serde::{Deserialize, Serialize, de::DeserializeOwned};
use toml::Spanned;
use weft_api::http::bench::{BenchKind, BenchPlan};
use weft_controller::check_bench_plan;
use weft_dataplane::LinkFault;

use super::{
    Target,
    description::{ClusterTable, Description, SweptKey, WorkloadTable},
    papers::Paper,
    simulated,
    workloads::halves,
};
use crate::{
    Threshold,
    faults::{
        FaultKind, FaultLimits, PartitionDirection, Victims,
        injector::largest_side,
        scenario::{FaultTable, TomlValue, value},
    },
    files::{TomlError, TomlFile},
    local::settings::{NodeSettings, NodeSettingsError, show_value},
    memory::ClusterSize,
    nat::NatLayout,
    units::{parse_millis, parse_time},
};

const CELLS_MAX: usize = 200;
/// Limit of the delays of all cells together.
const DELAYS_MAX: usize = 1_000_000;
/// The workload needs one fault of its own.
pub(super) const WORKLOAD_SLOT: usize = LinkFault::SLOTS - 1;
/// Limit of nodes that are processes or containers, and of simulated ones.
const NODES_MAX: u32 = 200;
const SIMULATED_NODES_MAX: u32 = 2_000;
/// The default of `lag`.
const LAG: Duration = Duration::from_secs(2);

pub(super) struct ExperimentPlan {
    pub(super) title: String,
    pub(super) repetitions: usize,
    pub(super) paper: Option<Paper>,
    /// Valid thresholds.
    pub(super) require: Vec<String>,
    /// The swept keys. The first changes slowest.
    pub(super) swept: Vec<String>,
    /// Never empty.
    pub(super) cells: Vec<Cell>,
}

/// One combination of values.
pub(super) struct Cell {
    /// The value of each swept key.
    pub(super) values: Vec<String>,
    /// The same for all cells.
    pub(super) seed: u32,
    pub(super) nodes: usize,
    /// The indices of the nodes that are each behind a NAT of their own, in ascending order. Never the first node.
    pub(super) nat: Vec<usize>,
    /// Whether these NATs choose a random port for each flow.
    pub(super) has_random_ports: bool,
    /// `None` for this program.
    pub(super) program: Option<PathBuf>,
    pub(super) settings: NodeSettings,
    pub(super) faults: Vec<(FaultKind, Victims)>,
    pub(super) workload: Workload,
    /// The first key that the simulator cannot execute.
    pub(super) not_simulated: Option<TomlError>,
}

/// What is measured.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum WorkloadKind {
    /// From the write of an entry until a node has it.
    Convergence,
    /// From the join of an endpoint until a node has its name.
    Endpoints,
    /// From the start of a new node until a node sees it.
    Join,
    /// From the end of a node until a node regards it as down.
    Detection,
    /// From the end of a partition until a node has an entry that the other side has written.
    CatchUp,
    /// As [`Self::Detection`], after a time in which slow members cause false reports.
    SlowMembers,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Workload {
    pub(super) kind: WorkloadKind,
    /// The changes of one repetition.
    pub(super) count: u32,
    /// Changes per second.
    pub(super) rate: u32,
    /// Bytes of a value.
    pub(super) size: u32,
    pub(super) all_write: bool,
    /// After this time, a change counts as missing.
    pub(super) timeout: Duration,
    /// The number of slow members, and how late they handle their messages.
    pub(super) slow: u32,
    pub(super) lag: Duration,
    /// Whether failure detection adapts to slow members.
    pub(super) is_protected: bool,
}

impl ExperimentPlan {
    pub(super) fn read(file: &TomlFile, target: Target) -> Result<Self, TomlError> {
        let (description, swept) = Description::read(&file.text)?;
        let repetitions =
            number(description.repetitions.as_ref(), "repetitions", 1..=100, 3)? as usize;
        for threshold in &description.require {
            let parsed = threshold.get_ref().parse::<Threshold>();
            parsed.map_err(|error| TomlError::new(threshold.span(), error.to_string()))?;
        }
        let paper = description.paper.as_ref();
        let paper = paper
            .map(|name| read_paper(name, &description.workload, target))
            .transpose()?;
        let cells = combinations(&swept)?.into_iter().map(|values| {
            let mut description = description.clone();
            description.set_all(&swept, &values)?;
            let values = values
                .iter()
                .map(|value| show_value(value.get_ref()))
                .collect();
            Cell::new(description, values, file, target)
        });
        let cells: Vec<Cell> = cells.collect::<Result<_, _>>()?;
        let delays: usize = cells
            .iter()
            .map(|cell| cell.nodes * cell.workload.count as usize * repetitions)
            .sum();
        if delays > DELAYS_MAX {
            let message = format!(
                "the experiment would record {delays} delays, more than {DELAYS_MAX}: lower `count` or `repetitions`"
            );
            return Err(TomlError::new(
                description
                    .repetitions
                    .map(|given| given.span())
                    .unwrap_or_default(),
                message,
            ));
        }
        let name = file.path.file_stem().unwrap_or_default().to_string_lossy();
        Ok(Self {
            title: description.title.unwrap_or_else(|| name.into_owned()),
            repetitions,
            paper,
            require: description
                .require
                .into_iter()
                .map(Spanned::into_inner)
                .collect(),
            swept: swept.into_iter().map(|swept| swept.key).collect(),
            cells,
        })
    }
}

impl Cell {
    fn new(
        mut description: Description,
        values: Vec<String>,
        file: &TomlFile,
        target: Target,
    ) -> Result<Self, TomlError> {
        let cluster = &description.cluster;
        let nodes_max = if target == Target::Sim {
            SIMULATED_NODES_MAX
        } else {
            NODES_MAX
        };
        let nodes = number(cluster.nodes.as_ref(), "nodes", 3..=nodes_max, 5)? as usize;
        let workload = Workload::read(&description.workload, nodes)?;
        if let Some(kind) = description
            .workload
            .kind
            .as_ref()
            .filter(|_| target == Target::Compose && workload.kind == WorkloadKind::Join)
        {
            let reason = "the Compose cluster cannot execute `workload.type` join: a container has no faults before it has started";
            return Err(TomlError::new(kind.span(), reason));
        }
        if let Some(kind) = &description.workload.kind
            && target != Target::Sim
            && workload.kind == WorkloadKind::SlowMembers
        {
            let reason =
                "only the simulator can execute `workload.type` slow-members: add --target sim";
            return Err(TomlError::new(kind.span(), reason));
        }
        description.fault.retain_mut(|fault| !fault.is_none());
        if let Some(fault) = description.fault.get(WORKLOAD_SLOT) {
            return Err(fault.refused(format!("an experiment has at most {WORKLOAD_SLOT} faults")));
        }
        let has_secret = description
            .cluster
            .secret
            .as_ref()
            .map_or(Ok(false), |given| {
                let refused = |message| Err(TomlError::new(given.span(), message));
                match given.get_ref().as_bool() {
                    Some(true) if workload.kind == WorkloadKind::Endpoints => {
                        refused("the experiment starts no allocator in a cluster with a secret, so that has no endpoints")
                    }
                    Some(has_secret) => Ok(has_secret),
                    None => refused("`secret` must be true or false"),
                }
            })?;
        let limits = FaultLimits {
            has_secret,
            has_allocator: !has_secret,
            nodes,
            is_local: target != Target::Compose,
            has_two_programs: false,
        };
        let faults = description
            .fault
            .iter()
            .map(|fault| read_fault(fault, limits));
        let mut settings = read_settings(&description.cluster.settings)?;
        settings.has_secret = has_secret;
        let nat = read_nat(&description.cluster, nodes, &settings, target)?;
        let mut cell = Self {
            values,
            seed: number(description.seed.as_ref(), "seed", 0..=u32::MAX, 0)?,
            nodes,
            nat: nat.nodes,
            has_random_ports: nat.has_random_ports,
            program: description
                .cluster
                .program
                .as_ref()
                .map(|program| file.program(program))
                .transpose()?,
            settings,
            faults: faults.collect::<Result<_, _>>()?,
            workload,
            not_simulated: None,
        };
        if let Some(given) = &description.cluster.nat
            && let Some([one, other]) = cell.pair_without_path()
        {
            let message = format!(
                "nodes {} and {} are measured together, but the faults or the workload leave them no common public node",
                one + 1,
                other + 1
            );
            return Err(TomlError::new(given.span(), message));
        }
        match simulated::check(&description, &cell) {
            Err(error) if target == Target::Sim => return Err(error),
            checked => cell.not_simulated = checked.err(),
        }
        Ok(cell)
    }

    /// Returns the seed of a repetition. Different seeds of experiments share none.
    pub(super) fn seed_of(&self, repetition: usize) -> u64 {
        (u64::from(self.seed) << 32) + repetition as u64
    }

    pub(super) fn size(&self, target: Target) -> ClusterSize {
        let Workload {
            kind, count, size, ..
        } = self.workload;
        let has_entries = kind.keys().contains(&"size");
        ClusterSize {
            nodes: self.nodes,
            is_simulated: target == Target::Sim,
            entries: if has_entries { count.into() } else { 0 },
            shared_entries: 0,
            value_len: size,
        }
    }

    pub(super) fn nat_layout(&self) -> NatLayout {
        NatLayout {
            nodes: self.nat.clone(),
            has_random_ports: self.has_random_ports,
        }
    }

    /// Returns two nodes that must see each other during the measurement, and cannot because of NAT.
    fn pair_without_path(&self) -> Option<[usize; 2]> {
        let nat = self.nat_layout();
        if nat.is_empty() {
            return None;
        }
        // The first node is the leader of a new cluster.
        let mut faults = self.faults_with_leader(0);
        let measured = largest_side(self.nodes, &faults);
        let mut groups = vec![&measured[..]];
        if self.workload.kind == WorkloadKind::CatchUp {
            let (first, second) = halves(&measured);
            let direction = PartitionDirection::Both;
            faults.push((FaultKind::Partition { direction }, second.to_vec()));
            groups = vec![first, second];
        }
        let is_cut = |one, other| {
            let mut faults = faults.iter();
            faults.any(|(kind, victims)| kind.cuts(victims, one, other))
        };
        let mut pairs = groups.into_iter().flat_map(|group| {
            let with_later = |(at, one): (usize, &usize)| {
                Vec::from_iter(group[at + 1..].iter().map(|other| [*one, *other]))
            };
            group.iter().enumerate().flat_map(with_later)
        });
        pairs.find(|pair| !nat.has_path(self.nodes, *pair, is_cut))
    }

    /// Returns the faults with the indices of their nodes.
    pub(super) fn faults_with_leader(&self, leader: usize) -> Vec<(FaultKind, Vec<usize>)> {
        let resolve = |(kind, victims): &(FaultKind, Victims)| match victims {
            Victims::Leader => (*kind, vec![leader]),
            Victims::Nodes(nodes) => (*kind, nodes.clone()),
        };
        self.faults.iter().map(resolve).collect()
    }

    pub(super) fn describe_faults(&self) -> String {
        let describe = |(kind, victims): &(FaultKind, Victims)| match victims {
            Victims::Leader => format!("{kind} (leader)"),
            Victims::Nodes(nodes) if nodes.len() == self.nodes => kind.to_string(),
            Victims::Nodes(nodes) => format!(
                "{kind} (nodes {})",
                Vec::from_iter(nodes.iter().map(|node| (node + 1).to_string())).join(" ")
            ),
        };
        if self.faults.is_empty() {
            return "none".to_owned();
        }
        Vec::from_iter(self.faults.iter().map(describe)).join(", ")
    }
}

impl Workload {
    fn read(table: &WorkloadTable, nodes: usize) -> Result<Self, TomlError> {
        let type_span = table.kind.as_ref().map(Spanned::span).unwrap_or_default();
        let kind = WorkloadKind::read(table)?;
        for (key, given) in [
            ("rate", &table.rate),
            ("size", &table.size),
            ("writers", &table.writers),
            ("slow", &table.slow),
            ("lag", &table.lag),
            ("protection", &table.protection),
        ] {
            if let Some(given) = given.as_ref().filter(|_| !kind.keys().contains(&key)) {
                return Err(TomlError::new(
                    given.span(),
                    format!("the workload {} has no `{key}`", kind.as_str()),
                ));
            }
        }
        let (count, count_max, rate, seconds) = match kind {
            WorkloadKind::Convergence => (50, 10_000, 25, 10),
            WorkloadKind::Endpoints => (10, 200, 5, 10),
            WorkloadKind::Join | WorkloadKind::Detection => (1, 100, 0, 60),
            WorkloadKind::CatchUp => (20, 10_000, 0, 60),
            WorkloadKind::SlowMembers => (1, 1, 0, 60),
        };
        let all_write = table.writers.as_ref().map_or(Ok(true), |given| {
            match given
                .get_ref()
                .as_str()
                .map(str::to_ascii_lowercase)
                .as_deref()
            {
                Some("all") => Ok(true),
                Some("one") => Ok(false),
                Some(_) | None => Err(TomlError::new(
                    given.span(),
                    "`writers` must be \"all\" or \"one\"",
                )),
            }
        })?;
        let workload = Self {
            kind,
            count: number(table.count.as_ref(), "count", 1..=count_max, count)?,
            rate: number(table.rate.as_ref(), "rate", 1..=1_000, rate)?,
            size: number(table.size.as_ref(), "size", 0..=65_536, 100)?,
            all_write,
            timeout: table
                .timeout
                .as_ref()
                .map_or(Ok(Duration::from_secs(seconds)), |given| {
                    value(given, parse_millis)
                })?,
            slow: number(table.slow.as_ref(), "slow", 0..=nodes as u32 - 2, 1)?,
            lag: (table.lag.as_ref()).map_or(Ok(LAG), |given| value(given, parse_time))?,
            is_protected: table.protection.as_ref().map_or(Ok(true), |given| {
                let invalid = || TomlError::new(given.span(), "`protection` must be true or false");
                given.get_ref().as_bool().ok_or_else(invalid)
            })?,
        };
        let given = [&table.count, &table.rate, &table.size, &table.timeout]
            .into_iter()
            .flatten()
            .next();
        let checked = workload
            .bench_plan()
            .map_or(Ok(()), |plan| check_bench_plan(&plan, nodes));
        checked.map_err(|error| {
            TomlError::new(
                given.map_or(type_span, Spanned::span),
                format!("invalid workload: {error}"),
            )
        })?;
        Ok(workload)
    }

    /// Returns the benchmark with which the daemons measure this workload themselves, if there is one.
    pub(super) fn bench_plan(&self) -> Option<BenchPlan> {
        let (kind, size) = match self.kind {
            WorkloadKind::Convergence => (BenchKind::Convergence, self.size),
            WorkloadKind::Endpoints => (BenchKind::Endpoints, 0),
            WorkloadKind::Join
            | WorkloadKind::Detection
            | WorkloadKind::CatchUp
            | WorkloadKind::SlowMembers => return None,
        };
        Some(BenchPlan {
            kind,
            count: self.count,
            rate: self.rate,
            size,
            all_nodes: self.all_write,
            timeout_ms: u32::try_from(self.timeout.as_millis()).unwrap_or(u32::MAX),
        })
    }
}

impl WorkloadKind {
    fn read(table: &WorkloadTable) -> Result<Self, TomlError> {
        table.kind.as_ref().map_or(Ok(Self::Convergence), variant)
    }

    pub(super) fn as_str(self) -> &'static str {
        match self {
            Self::Convergence => "convergence",
            Self::Endpoints => "endpoints",
            Self::Join => "join",
            Self::Detection => "detection",
            Self::CatchUp => "catch-up",
            Self::SlowMembers => "slow-members",
        }
    }

    /// Returns what the delay of a change is.
    pub(super) fn meaning(self) -> &'static str {
        match self {
            Self::Convergence => "from the write of an entry until all other nodes have it",
            Self::Endpoints => {
                "from the join of an endpoint until all other nodes have its route and its name"
            }
            Self::Join => "from the start of a new node until it is ready and all nodes see it",
            Self::Detection => "from the end of a killed node until all others regard it as down",
            Self::SlowMembers => {
                "from the end of a killed node until all healthy nodes regard it as down"
            }
            Self::CatchUp => {
                "from the end of a partition until all nodes have an entry that the other side has written during it"
            }
        }
    }

    /// Returns its keys besides `count` and `timeout`.
    fn keys(self) -> &'static [&'static str] {
        match self {
            Self::Convergence => &["rate", "size", "writers"],
            Self::Endpoints => &["rate", "writers"],
            Self::Join | Self::Detection => &[],
            Self::CatchUp => &["size"],
            Self::SlowMembers => &["slow", "lag", "protection"],
        }
    }
}

impl fmt::Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, count={}", self.kind.as_str(), self.count)?;
        let writers = if self.all_write { "all" } else { "one" };
        let lag = format!("{}s", self.lag.as_secs_f64());
        let values: [(&str, &dyn fmt::Display); 6] = [
            ("rate", &self.rate),
            ("size", &self.size),
            ("writers", &writers),
            ("slow", &self.slow),
            ("lag", &lag),
            ("protection", &self.is_protected),
        ];
        for (key, value) in values
            .into_iter()
            .filter(|(key, _)| self.kind.keys().contains(key))
        {
            write!(f, ", {key}={value}")?;
        }
        write!(f, ", timeout={}s", self.timeout.as_secs_f64())
    }
}

fn combinations(swept: &[SweptKey]) -> Result<Vec<Vec<&TomlValue>>, TomlError> {
    let mut all = vec![Vec::new()];
    for SweptKey { key, values } in swept {
        if all.len() * values.len() > CELLS_MAX {
            return Err(TomlError::new(
                values[0].span(),
                format!("with `{key}`, the sweep has more than {CELLS_MAX} cells"),
            ));
        }
        if (0..values.len()).any(|at| values[..at].contains(&values[at])) {
            return Err(TomlError::new(
                values[0].span(),
                format!("`{key}` has a value twice"),
            ));
        }
        all = all
            .iter()
            .flat_map(|earlier| {
                values
                    .iter()
                    .map(move |value| [&earlier[..], &[value]].concat())
            })
            .collect();
    }
    Ok(all)
}

fn read_paper(
    name: &Spanned<String>,
    workload: &WorkloadTable,
    target: Target,
) -> Result<Paper, TomlError> {
    let paper: Paper = variant(name)?;
    let refused = |message| Err(TomlError::new(name.span(), message));
    if WorkloadKind::read(workload)? != paper.workload() {
        return refused(format!(
            "this paper needs the workload {}",
            paper.workload().as_str()
        ));
    }
    if target != Target::Sim {
        return refused("only the simulator can repeat a `paper`: add --target sim".to_owned());
    }
    Ok(paper)
}

/// Reads the name of a variant, in any case.
fn variant<T: DeserializeOwned>(name: &Spanned<String>) -> Result<T, TomlError> {
    let text = toml::Value::String(name.get_ref().to_ascii_lowercase());
    T::deserialize(text).map_err(|error| TomlError::new(name.span(), error.message()))
}

fn read_fault(table: &FaultTable, limits: FaultLimits) -> Result<(FaultKind, Victims), TomlError> {
    for (key, given) in [
        ("for", &table.length),
        ("overlap-after", &table.overlap_after),
    ] {
        if let Some(given) = given {
            let message = format!(
                "an experiment has no `{key}`: all its faults last for the whole measurement"
            );
            return Err(TomlError::new(given.span(), message));
        }
    }
    let kind = table.kind(limits)?;
    if matches!(
        kind,
        FaultKind::LoseDisk
            | FaultKind::Upgrade
            | FaultKind::Rollback
            | FaultKind::NextSecret
            | FaultKind::Seeds { .. }
    ) {
        return Err(table.refused(format!(
            "`{}` takes effect when it ends, so only `weft chaos` has it",
            table.name()
        )));
    }
    Ok((kind, table.victims(kind, limits)?))
}

fn read_nat(
    cluster: &ClusterTable,
    nodes: usize,
    settings: &NodeSettings,
    target: Target,
) -> Result<NatLayout, TomlError> {
    let has_random_ports = cluster.random_ports.as_ref().map_or(Ok(false), |given| {
        let refused = |message| Err(TomlError::new(given.span(), message));
        match given.get_ref().as_bool() {
            Some(true) if cluster.nat.is_none() => {
                refused("`random-ports` needs a line such as nat = [2, 3]")
            }
            Some(has_random_ports) => Ok(has_random_ports),
            None => refused("`random-ports` must be true or false"),
        }
    })?;
    let Some(given) = &cluster.nat else {
        return Ok(NatLayout::default());
    };
    let refused = |message: &str| TomlError::new(given.span(), message);
    let numbers: Option<Vec<i64>> = given
        .get_ref()
        .as_array()
        .and_then(|list| list.iter().map(toml::Value::as_integer).collect());
    let numbers =
        numbers.ok_or_else(|| refused("`nat` must be a list of nodes, such as [2, 3]"))?;
    if target == Target::Compose && !numbers.is_empty() {
        return Err(refused(
            "the Compose cluster cannot execute `nat`: its containers share one network",
        ));
    }
    NatLayout::new(numbers, has_random_ports, nodes, Some(settings))
        .map_err(|error| refused(&error.to_string()))
}

fn read_settings(settings: &[(String, TomlValue)]) -> Result<NodeSettings, TomlError> {
    let values = settings
        .iter()
        .map(|(key, value)| (key.clone(), value.get_ref().clone()));
    NodeSettings::new(values.collect()).map_err(|error| {
        let blamed = match &error {
            NodeSettingsError::Reserved(key) | NodeSettingsError::Invalid { key, .. } => {
                settings.iter().find(|(other, _)| other == key)
            }
            NodeSettingsError::Combination(_) => settings.last(),
        };
        TomlError::new(
            blamed.map(|(_, value)| value.span()).unwrap_or_default(),
            error.to_string(),
        )
    })
}

fn number(
    given: Option<&TomlValue>,
    key: &str,
    range: RangeInclusive<u32>,
    default: u32,
) -> Result<u32, TomlError> {
    let Some(given) = given else {
        return Ok(default);
    };
    let number = given
        .get_ref()
        .as_integer()
        .and_then(|number| u32::try_from(number).ok());
    let hint = if given.get_ref().is_array() {
        "; a list belongs into [sweep]"
    } else {
        ""
    };
    let expected = || {
        format!(
            "`{key}` must be a number from {} to {}{hint}",
            range.start(),
            range.end()
        )
    };
    number
        .filter(|number| range.contains(number))
        .ok_or_else(|| TomlError::new(given.span(), expected()))
}
