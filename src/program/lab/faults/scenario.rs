//! Scenario files: lists of faults in TOML. Each error names its line.

use std::{path::Path, time::Duration};

use serde::Deserialize;
use toml::Spanned;
use weft_dataplane::LinkFault;

use super::{Fault, FaultKind, FaultLimits, PartitionDirection, Round, Victims, replace_secret};
use crate::{
    LabError,
    files::{TomlError, TomlFile},
    units::{
        self, Milliseconds, UnitError, parse_bandwidth, parse_permille, parse_step, parse_time,
    },
};

const EXAMPLES: [(&str, &str); 4] = [
    ("loss", include_str!("scenarios/loss.toml")),
    ("leader", include_str!("scenarios/leader.toml")),
    ("wan", include_str!("scenarios/wan.toml")),
    ("secret", include_str!("scenarios/secret.toml")),
];
const DELAY_MAX: Duration = Duration::from_secs(10);
/// The minimum of IPv4 (RFC 791).
const MTU_MIN: u16 = 68;

/// The delay of reordered packets without the key `delay`.
const REORDER_MS: Milliseconds = Milliseconds::new(20);
/// The types with a main value, which has the key of that name.
pub(crate) const VALUED_TYPES: [&str; 6] =
    ["loss", "delay", "bandwidth", "duplicate", "reorder", "mtu"];

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ScenarioFile {
    #[serde(default)]
    fault: Vec<FaultTable>,
}

/// One `[[fault]]`. The values are parsed later, so that a number without a unit gets a message that names the units.
#[derive(Clone, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct FaultTable {
    #[serde(rename = "type")]
    pub(crate) kind: Spanned<String>,
    #[serde(rename = "for")]
    pub(crate) length: Option<TomlValue>,
    pub(crate) nodes: Option<TomlValue>,
    pub(crate) overlap_after: Option<TomlValue>,
    direction: Option<Spanned<PartitionDirection>>,
    loss: Option<TomlValue>,
    delay: Option<TomlValue>,
    pub(crate) jitter: Option<TomlValue>,
    bandwidth: Option<TomlValue>,
    duplicate: Option<TomlValue>,
    reorder: Option<TomlValue>,
    mtu: Option<TomlValue>,
    step: Option<TomlValue>,
    program: Option<TomlValue>,
}

pub(crate) type TomlValue = Spanned<toml::Value>;

/// Reads an example by its name, or a file.
pub(crate) fn load(path: &Path, limits: FaultLimits) -> Result<Vec<Round>, LabError> {
    let file = TomlFile::read(path, "scenario", &EXAMPLES)?;
    rounds(&file, limits).map_err(|error| file.error(&error))
}

fn rounds(file: &TomlFile, limits: FaultLimits) -> Result<Vec<Round>, TomlError> {
    let scenario: ScenarioFile = toml::from_str(&file.text)?;
    let mut rounds: Vec<Round> = Vec::new();
    for table in &scenario.fault {
        let kind = table.kind(limits)?;
        let length = table
            .length
            .as_ref()
            .ok_or_else(|| table.refused("this fault needs a line such as for = \"5s\""))?;
        let mut fault = Fault {
            kind,
            victims: table.victims(kind, limits)?,
            start: Duration::ZERO,
            length: value(length, parse_time)?,
            program: table
                .program
                .as_ref()
                .map(|program| file.program(program))
                .transpose()?,
        };
        let changes_program = matches!(kind, FaultKind::Upgrade | FaultKind::Rollback);
        if changes_program && fault.program.is_none() && !limits.has_two_programs {
            return Err(table.refused("this fault needs a line such as program = \"./other-weft\", or the option --program"));
        }
        let Some(after) = &table.overlap_after else {
            if kind == FaultKind::NextSecret {
                rounds.extend(replace_secret(limits.nodes, fault.length));
            } else {
                rounds.push(vec![fault]);
            }
            continue;
        };
        let refused = |message: &str| TomlError::new(after.span(), message);
        let round = rounds.last_mut();
        let round = round.ok_or_else(|| refused("the first fault cannot have `overlap-after`"))?;
        fault.start = round[round.len() - 1].start + value(after, parse_time)?;
        round.push(fault);
        if round.len() > LinkFault::SLOTS {
            return Err(refused(&format!(
                "at most {} faults can overlap",
                LinkFault::SLOTS
            )));
        }
        if round
            .iter()
            .any(|fault| fault.kind == FaultKind::NextSecret)
        {
            return Err(refused("`replace-secret` cannot overlap another fault"));
        }
        if limits.has_allocator && round.iter().any(|fault| fault.kind == FaultKind::LoseDisk) {
            return Err(refused("`lose-disk` cannot overlap another fault"));
        }
    }
    if rounds.is_empty() {
        return Err(TomlError::new(0..0, "the scenario has no [[fault]]"));
    }
    Ok(rounds)
}

impl FaultTable {
    /// Returns a fault of all nodes, without values.
    pub(crate) fn new(kind: Spanned<String>) -> Self {
        Self {
            kind,
            length: None,
            nodes: None,
            overlap_after: None,
            direction: None,
            loss: None,
            delay: None,
            jitter: None,
            bandwidth: None,
            duplicate: None,
            reorder: None,
            mtu: None,
            step: None,
            program: None,
        }
    }

    pub(crate) fn name(&self) -> String {
        self.kind.get_ref().to_ascii_lowercase()
    }

    /// Returns the main value of a fault of [`VALUED_TYPES`].
    pub(crate) fn main_value(&mut self) -> Option<&mut Option<TomlValue>> {
        let name = self.name();
        let values = [
            &mut self.loss,
            &mut self.delay,
            &mut self.bandwidth,
            &mut self.duplicate,
            &mut self.reorder,
            &mut self.mtu,
        ];
        VALUED_TYPES
            .into_iter()
            .zip(values)
            .find_map(|(kind, value)| (kind == name).then_some(value))
    }

    /// Returns whether its main value means that there is no fault, as `0%` does.
    pub(crate) fn is_none(&mut self) -> bool {
        let text = self
            .main_value()
            .and_then(|value| value.as_ref()?.get_ref().as_str());
        text.is_some_and(units::is_none)
    }

    /// Returns an error in the line of the type.
    pub(crate) fn refused(&self, message: impl Into<String>) -> TomlError {
        TomlError::new(self.kind.span(), message)
    }

    pub(crate) fn kind(&self, limits: FaultLimits) -> Result<FaultKind, TomlError> {
        let name = self.name();
        let needed = |given: &Option<TomlValue>, key: &str, example: &str| {
            given.clone().ok_or_else(|| {
                self.refused(format!(
                    "this fault needs a line such as {key} = \"{example}\""
                ))
            })
        };
        let kind = match name.as_str() {
            "kill" => FaultKind::Kill,
            "restart" => FaultKind::Restart,
            "pause" => FaultKind::Pause,
            "full-disk" | "lose-disk" | "upgrade" | "rollback" | "replace-secret" | "no-seeds"
            | "stale-seeds"
                if !limits.is_local =>
            {
                return Err(
                    self.refused(format!("`{name}` is not possible in the Compose cluster"))
                );
            }
            "replace-secret" | "no-seeds" | "stale-seeds" if !limits.has_secret => {
                return Err(self.refused(format!(
                    "`{name}` needs a cluster with a secret: add --secret"
                )));
            }
            "replace-secret" => FaultKind::NextSecret,
            "no-seeds" => FaultKind::Seeds { is_stale: false },
            "stale-seeds" => FaultKind::Seeds { is_stale: true },
            "full-disk" => FaultKind::FullDisk,
            "lose-disk" => FaultKind::LoseDisk,
            "upgrade" => FaultKind::Upgrade,
            "rollback" => FaultKind::Rollback,
            "link" => FaultKind::Link,
            "partition" => FaultKind::Partition {
                direction: self
                    .direction
                    .as_ref()
                    .map_or(PartitionDirection::Both, |given| *given.get_ref()),
            },
            "loss" => FaultKind::Loss {
                permille: value(&needed(&self.loss, "loss", "30%")?, parse_permille)?,
            },
            "delay" => {
                let delay_ms = millis(&needed(&self.delay, "delay", "50ms")?, DELAY_MAX, "10s")?;
                let jitter =
                    |given| millis(given, delay_ms.0, &format!("the delay of {delay_ms} ms"));
                FaultKind::Delay {
                    delay_ms,
                    jitter_ms: self
                        .jitter
                        .as_ref()
                        .map_or(Ok(Milliseconds::default()), jitter)?,
                }
            }
            "bandwidth" => FaultKind::Bandwidth {
                kbit_per_second: value(
                    &needed(&self.bandwidth, "bandwidth", "2Mbit")?,
                    parse_bandwidth,
                )?,
            },
            "duplicate" => FaultKind::Duplicate {
                permille: value(
                    &needed(&self.duplicate, "duplicate", "10%")?,
                    parse_permille,
                )?,
            },
            "reorder" => FaultKind::Reorder {
                permille: value(&needed(&self.reorder, "reorder", "25%")?, parse_permille)?,
                delay_ms: self
                    .delay
                    .as_ref()
                    .map_or(Ok(REORDER_MS), |given| millis(given, DELAY_MAX, "10s"))?,
            },
            "mtu" => FaultKind::Mtu {
                bytes: packet_size(&needed(&self.mtu, "mtu", "1400")?)?,
            },
            "clock" => FaultKind::Clock {
                step_ms: value(&needed(&self.step, "step", "-30s")?, parse_step)?,
            },
            _ => {
                let known = "kill, restart, pause, partition, link, loss, delay, bandwidth, duplicate, reorder, mtu, clock, upgrade, rollback, replace-secret, no-seeds, stale-seeds, full-disk or lose-disk";
                return Err(self.refused(format!("unknown type `{name:.40}`, expected {known}")));
            }
        };
        self.check_keys(&name)?;
        Ok(kind)
    }

    /// Returns an error for a key of another type.
    fn check_keys(&self, name: &str) -> Result<(), TomlError> {
        let span = |value: &Option<TomlValue>| value.as_ref().map(Spanned::span);
        let keys: [(&str, &[&str], _); 10] = [
            (
                "direction",
                &["partition"],
                self.direction.as_ref().map(Spanned::span),
            ),
            ("loss", &["loss"], span(&self.loss)),
            ("delay", &["delay", "reorder"], span(&self.delay)),
            ("jitter", &["delay"], span(&self.jitter)),
            ("bandwidth", &["bandwidth"], span(&self.bandwidth)),
            ("duplicate", &["duplicate"], span(&self.duplicate)),
            ("reorder", &["reorder"], span(&self.reorder)),
            ("mtu", &["mtu"], span(&self.mtu)),
            ("step", &["clock"], span(&self.step)),
            ("program", &["upgrade", "rollback"], span(&self.program)),
        ];
        for (key, types, span) in keys {
            if let Some(span) = span.filter(|_| !types.contains(&name)) {
                return Err(TomlError::new(
                    span,
                    format!("`{key}` belongs to the type {}, not to {name}", types[0]),
                ));
            }
        }
        Ok(())
    }

    pub(crate) fn victims(
        &self,
        kind: FaultKind,
        limits: FaultLimits,
    ) -> Result<Victims, TomlError> {
        let count = limits.nodes;
        let expected =
            format!("\"leader\", \"half\", \"all\", or numbers from 1 to {count} such as [1, 3]");
        let all = Victims::Nodes((0..count).collect());
        if matches!(kind, FaultKind::NextSecret | FaultKind::Seeds { .. }) {
            return match &self.nodes {
                Some(given) => Err(TomlError::new(
                    given.span(),
                    "this fault affects all nodes: remove `nodes`",
                )),
                None => Ok(all),
            };
        }
        let Some(given) = &self.nodes else {
            if kind.is_of_links() && !kind.is_detectable() && kind != FaultKind::Link {
                return Ok(all);
            }
            return Err(self.refused(format!("this fault needs `nodes`: {expected}")));
        };
        let refused = |message: &str| TomlError::new(given.span(), message);
        let invalid = || refused(&format!("invalid `nodes`, expected {expected}"));
        let index = |number: &toml::Value| {
            let number = number.as_integer().ok_or_else(invalid)?;
            let index = usize::try_from(number)
                .ok()
                .filter(|number| (1..=count).contains(number));
            let missing = || {
                refused(&format!(
                    "there is no node {number}: the cluster has nodes 1 to {count}"
                ))
            };
            index.map(|number| number - 1).ok_or_else(missing)
        };
        let given = given.get_ref();
        let mut nodes = match (
            given.as_str().map(str::to_ascii_lowercase).as_deref(),
            given.as_array(),
        ) {
            (Some("leader"), _) if !limits.has_allocator => {
                return Err(refused("a cluster without an allocator has no leader"));
            }
            (Some("leader"), _) if kind == FaultKind::Link => vec![0],
            (Some("leader"), _) => return Ok(Victims::Leader),
            (Some("half"), _) => (count - count / 2..count).collect(),
            (Some("all"), _) => (0..count).collect(),
            (_, Some(numbers)) => numbers.iter().map(index).collect::<Result<_, _>>()?,
            _ => vec![index(given)?],
        };
        nodes.sort_unstable();
        nodes.dedup();
        match nodes.len() {
            0 => Err(invalid()),
            1 | 3.. if kind == FaultKind::Link => {
                Err(refused("a link needs two nodes, such as [1, 3]"))
            }
            2.. if kind == FaultKind::LoseDisk && limits.has_allocator => {
                Err(refused("only one node can lose its disk"))
            }
            all if all == count && matches!(kind, FaultKind::Partition { .. }) => {
                Err(refused("a partition needs nodes on both sides"))
            }
            _ => Ok(Victims::Nodes(nodes)),
        }
    }
}

/// Parses a text with a unit.
pub(crate) fn value<T>(
    given: &TomlValue,
    parse: fn(&str) -> Result<T, UnitError>,
) -> Result<T, TomlError> {
    let parsed = parse(given.get_ref().as_str().unwrap_or_default());
    parsed.map_err(|error| TomlError::new(given.span(), error.to_string()))
}

/// Parses a number of bytes, with or without quotes.
fn packet_size(given: &TomlValue) -> Result<u16, TomlError> {
    let written = given.get_ref();
    let number = (written.as_integer()).or_else(|| written.as_str()?.trim().parse().ok());
    let bytes = number.and_then(|number| u16::try_from(number).ok());
    bytes.filter(|bytes| *bytes >= MTU_MIN).ok_or_else(|| {
        TomlError::new(
            given.span(),
            format!("expected a number of bytes from {MTU_MIN} to {}", u16::MAX),
        )
    })
}

fn millis(given: &TomlValue, limit: Duration, name: &str) -> Result<Milliseconds, TomlError> {
    match value(given, parse_time)? {
        time if time <= limit => Ok(Milliseconds(time)),
        _ => Err(TomlError::new(
            given.span(),
            format!("the time must not exceed {name}"),
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: FaultLimits = FaultLimits {
        has_secret: false,
        has_allocator: true,
        nodes: 5,
        is_local: true,
        has_two_programs: false,
    };

    #[test]
    fn examples_are_valid_for_three_nodes_in_containers() {
        let limits = FaultLimits {
            nodes: 3,
            is_local: false,
            has_two_programs: false,
            has_secret: false,
            has_allocator: true,
        };

        let rounds =
            ["loss", "leader", "wan"].map(|name| load(Path::new(name), limits).unwrap().len());

        assert_eq!(rounds, [1, 4, 1]);
    }

    #[test]
    fn example_for_secrets_needs_a_cluster_with_one() {
        let load = |has_secret: bool| {
            load(
                Path::new("secret"),
                FaultLimits {
                    has_secret,
                    has_allocator: !has_secret,
                    ..LIMITS
                },
            )
        };

        assert_eq!(load(true).unwrap().len(), 10);
        assert!(load(false).is_err());
    }

    #[test]
    fn overlapping_fault_starts_after_the_start_of_the_previous_one() {
        let round = load(Path::new("wan"), LIMITS).unwrap().remove(0);

        let starts: Vec<u64> = round.iter().map(|fault| fault.start.as_secs()).collect();
        assert_eq!(starts, [0, 0, 3, 16]);
        assert_eq!(
            round[0].kind,
            FaultKind::Delay {
                delay_ms: Milliseconds::new(40),
                jitter_ms: Milliseconds::new(20)
            }
        );
        assert_eq!(round[1].kind, FaultKind::Loss { permille: 20 });
        assert_eq!(round[2].victims, Victims::Nodes(vec![3, 4]));
        assert_eq!(round[3].victims, Victims::Nodes(vec![1]));
    }

    #[test]
    fn delay_keeps_its_fraction() {
        let text = "[[fault]]\ntype = 'delay'\ndelay = '1.4ms'\njitter = '1ms'\nfor = '1s'";

        let kind = parse(text, LIMITS).unwrap()[0][0].kind;

        assert_eq!(kind.to_string(), "delay 1.4 ± 1 ms");
        assert_eq!(
            serde_json::to_string(&kind).unwrap(),
            r#"{"type":"delay","delay_ms":1.4,"jitter_ms":1}"#
        );
    }

    #[test]
    fn error_names_the_line_and_the_cause() {
        let cases = [
            ("type = 'kil'", "line 3: unknown type `kil`"),
            ("type = 'kill'", "line 3: this fault needs `nodes`"),
            ("type = 'kill'\nnode = 1", "line 4: unknown field `node`"),
            (
                "type = 'kill'\nnodes = [1, 6]",
                "line 4: there is no node 6",
            ),
            ("type = 'kill'\nnodes = 0", "line 4: there is no node 0"),
            ("type = 'kill'\nnodes = []", "line 4: invalid `nodes`"),
            ("type = 'kill'\nnodes = 'n1'", "line 4: invalid `nodes`"),
            (
                "type = 'kill'\nloss = '5%'",
                "line 4: `loss` belongs to the type loss",
            ),
            (
                "type = 'kill'\nnodes = 1\noverlap-after = '1s'",
                "line 5: the first fault",
            ),
            (
                "type = 'loss'",
                "line 3: this fault needs a line such as loss =",
            ),
            ("type = 'loss'\nloss = 30", "line 4: expected a percentage"),
            (
                "type = 'loss'\nloss = '130%'",
                "line 4: expected a percentage",
            ),
            (
                "type = 'loss'\nloss = '0.25%'",
                "line 4: expected a percentage",
            ),
            (
                "type = 'bandwidth'\nbandwidth = '8.5kbit'",
                "line 4: expected a bandwidth in whole kbit",
            ),
            (
                "type = 'clock'\nstep = '1.5ms'",
                "line 4: expected a whole number of milliseconds",
            ),
            ("type = 'delay'\ndelay = 5", "line 4: expected a time"),
            ("type = 'delay'\ndelay = '5 sec'", "line 4: expected a time"),
            (
                "type = 'delay'\ndelay = '99999999999999999999999h'",
                "line 4: expected a time",
            ),
            ("type = 'delay'\ndelay = 5ms", "line 4: "),
            (
                "type = 'delay'\ndelay = '5ms'\njitter = '6ms'",
                "line 5: the time must not exceed the delay",
            ),
            (
                "type = 'partition'\nnodes = 'all'",
                "line 4: a partition needs nodes on both",
            ),
            (
                "type = 'partition'\ndirection = 'up'",
                "line 4: unknown variant `up`",
            ),
            (
                "type = 'link'\nnodes = 'leader'",
                "line 4: a link needs two nodes",
            ),
            (
                "type = 'bandwidth'\nbandwidth = '2MB'",
                "line 4: expected a bandwidth",
            ),
            (
                "type = 'clock'\nnodes = 1",
                "line 3: this fault needs a line such as step",
            ),
            (
                "type = 'upgrade'\nnodes = 1",
                "line 3: this fault needs a line such as program",
            ),
            (
                "type = 'rollback'\nnodes = 1\nprogram = '/'",
                "line 5: cannot run the program",
            ),
            (
                "type = 'lose-disk'\nnodes = 'half'",
                "line 4: only one node",
            ),
        ];

        for (lines, expected) in cases {
            let error = parse(&format!("[[fault]]\nfor = '1s'\n{lines}"), LIMITS).unwrap_err();
            assert!(error.starts_with(expected), "{lines}: {error}");
        }
        assert_eq!(
            parse("", LIMITS).unwrap_err(),
            "line 1: the scenario has no [[fault]]"
        );
    }

    #[test]
    fn files_of_other_systems_are_read_and_endless_ones_refused() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let text = format!("\u{feff}{}", EXAMPLES[2].1.replace('\n', "\r\n"));
        let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();

        for bytes in [text.as_bytes(), &utf16] {
            std::fs::write(&file, bytes).unwrap();
            assert_eq!(
                load(file.path(), LIMITS).unwrap(),
                load(Path::new("wan"), LIMITS).unwrap()
            );
        }
        assert!(
            load(Path::new("/dev/zero"), LIMITS)
                .unwrap_err()
                .to_string()
                .contains("1 MiB")
        );
    }

    fn parse(text: &str, limits: FaultLimits) -> Result<Vec<Round>, String> {
        let file = TomlFile {
            path: "s.toml".into(),
            text: text.to_owned(),
        };
        rounds(&file, limits).map_err(|error| error.with_line(text))
    }
}
