//! Scenario files: lists of faults in TOML. Each error names its line.

use std::{fs::File, io::Read, ops::Range, path::Path, time::Duration};

use serde::Deserialize;
use toml::Spanned;
use weft_dataplane::LinkFault;

use super::fault::{Fault, FaultKind, FaultLimits, PartitionDirection, Round, Victims};

const EXAMPLES: [(&str, &str); 3] = [
    ("loss", include_str!("scenarios/loss.toml")),
    ("leader", include_str!("scenarios/leader.toml")),
    ("wan", include_str!("scenarios/wan.toml")),
];
/// Limit of a file, in bytes.
const FILE_MAX: u64 = 1 << 20;
/// Limit of every time.
const TIME_MAX: Duration = Duration::from_hours(24);
const DELAY_MAX: Duration = Duration::from_secs(10);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ScenarioFile {
    #[serde(default)]
    fault: Vec<Spanned<FaultTable>>,
}

/// One `[[fault]]`. The values are parsed later, so that a number without a unit gets a message that names the units.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
struct FaultTable {
    #[serde(rename = "type")]
    kind: Spanned<String>,
    #[serde(rename = "for")]
    length: ScenarioValue,
    nodes: Option<ScenarioValue>,
    overlap_after: Option<ScenarioValue>,
    direction: Option<Spanned<PartitionDirection>>,
    loss: Option<ScenarioValue>,
    delay: Option<ScenarioValue>,
    jitter: Option<ScenarioValue>,
}

type ScenarioValue = Spanned<toml::Value>;
/// The position of an error in the text, and the message.
type ScenarioError = (Range<usize>, String);

/// Reads an example by its name, or a file.
pub(super) fn load(path: &Path, limits: FaultLimits) -> Result<Vec<Round>, String> {
    let text = match EXAMPLES.iter().find(|(name, _)| path.as_os_str() == *name) {
        Some((_, text)) => (*text).to_owned(),
        None => read(path)
            .map_err(|error| format!("cannot read the scenario {}: {error}", path.display()))?,
    };
    parse(&text, limits).map_err(|error| format!("{}, {error}", path.display()))
}

fn read(path: &Path) -> Result<String, String> {
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|file| file.take(FILE_MAX + 1).read_to_end(&mut bytes));
    let length = read.map_err(|error| format!("{error}; the examples are loss, leader and wan"))?;
    if length as u64 > FILE_MAX {
        return Err("it is longer than 1 MiB".to_owned());
    }
    match encoding_rs::UTF_8.decode(&bytes) {
        (text, _, false) => Ok(text.into_owned()),
        (_, _, true) => Err("it is not text in UTF-8: save it with this encoding".to_owned()),
    }
}

fn parse(text: &str, limits: FaultLimits) -> Result<Vec<Round>, String> {
    rounds(text, limits).map_err(|(span, message)| {
        let line = text
            .get(..span.start)
            .unwrap_or_default()
            .matches('\n')
            .count()
            + 1;
        format!("line {line}: {}", message.replace(char::is_control, " "))
    })
}

fn rounds(text: &str, limits: FaultLimits) -> Result<Vec<Round>, ScenarioError> {
    let file: ScenarioFile = toml::from_str(text)
        .map_err(|error| (error.span().unwrap_or_default(), error.message().to_owned()))?;
    let mut rounds: Vec<Round> = Vec::new();
    for table in file.fault.iter().map(Spanned::get_ref) {
        let kind = table.kind(limits)?;
        let mut fault = Fault {
            kind,
            victims: table.victims(kind, limits.nodes)?,
            start: Duration::ZERO,
            length: value(&table.length, parse_time)?,
        };
        let Some(after) = &table.overlap_after else {
            rounds.push(vec![fault]);
            continue;
        };
        let refused = |message: &str| (after.span(), message.to_owned());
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
        if round.iter().any(|fault| fault.kind == FaultKind::LoseDisk) {
            return Err(refused("`lose-disk` cannot overlap another fault"));
        }
    }
    match rounds.is_empty() {
        true => Err((0..0, "the scenario has no [[fault]]".to_owned())),
        false => Ok(rounds),
    }
}

impl FaultTable {
    fn kind(&self, limits: FaultLimits) -> Result<FaultKind, ScenarioError> {
        let name = self.kind.get_ref().to_ascii_lowercase();
        let refused = |message: String| (self.kind.span(), message);
        let missing = |example| {
            refused(format!(
                "this fault needs a line such as {name} = \"{example}\""
            ))
        };
        let kind = match name.as_str() {
            "kill" => FaultKind::Kill,
            "restart" => FaultKind::Restart,
            "pause" => FaultKind::Pause,
            "full-disk" | "lose-disk" if !limits.has_disks => {
                return Err(refused(format!("`{name}` is not possible with --compose")));
            }
            "full-disk" => FaultKind::FullDisk,
            "lose-disk" => FaultKind::LoseDisk,
            "partition" => FaultKind::Partition {
                direction: self
                    .direction
                    .as_ref()
                    .map_or(PartitionDirection::Both, |given| *given.get_ref()),
            },
            "loss" => FaultKind::Loss {
                permille: value(
                    self.loss.as_ref().ok_or_else(|| missing("30%"))?,
                    parse_permille,
                )?,
            },
            "delay" => self.delay(self.delay.as_ref().ok_or_else(|| missing("50ms"))?)?,
            _ => {
                let known = "kill, restart, pause, partition, loss, delay, full-disk or lose-disk";
                return Err(refused(format!(
                    "unknown type `{name:.40}`, expected {known}"
                )));
            }
        };
        let options = [
            (
                "direction",
                "partition",
                self.direction.as_ref().map(Spanned::span),
            ),
            ("loss", "loss", self.loss.as_ref().map(Spanned::span)),
            ("delay", "delay", self.delay.as_ref().map(Spanned::span)),
            ("jitter", "delay", self.jitter.as_ref().map(Spanned::span)),
        ];
        for (option, owner, span) in options {
            if let Some(span) = span.filter(|_| name != owner) {
                return Err((
                    span,
                    format!("`{option}` belongs to the type {owner}, not to {name}"),
                ));
            }
        }
        Ok(kind)
    }

    fn delay(&self, given: &ScenarioValue) -> Result<FaultKind, ScenarioError> {
        let millis =
            |given: &ScenarioValue, limit: Duration, name: &str| match value(given, parse_time)? {
                time if time <= limit => Ok(time.as_millis() as u64),
                _ => Err((given.span(), format!("the time must not exceed {name}"))),
            };
        let delay_ms = millis(given, DELAY_MAX, "10s")?;
        let jitter = |given| millis(given, Duration::from_millis(delay_ms), "the delay");
        Ok(FaultKind::Delay {
            delay_ms,
            jitter_ms: self.jitter.as_ref().map_or(Ok(0), jitter)?,
        })
    }

    fn victims(&self, kind: FaultKind, count: usize) -> Result<Victims, ScenarioError> {
        let expected =
            format!("\"leader\", \"half\", \"all\", or numbers from 1 to {count} such as [1, 3]");
        let all = Victims::Nodes((0..count).collect());
        let Some(given) = &self.nodes else {
            return match kind.is_of_links() && !kind.is_detectable() {
                true => Ok(all),
                false => Err((
                    self.kind.span(),
                    format!("this fault needs `nodes`: {expected}"),
                )),
            };
        };
        let refused = |message: &str| (given.span(), message.to_owned());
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
            2.. if kind == FaultKind::LoseDisk => Err(refused("only one node can lose its disk")),
            all if all == count && matches!(kind, FaultKind::Partition { .. }) => {
                Err(refused("a partition needs nodes on both sides"))
            }
            _ => Ok(Victims::Nodes(nodes)),
        }
    }
}

fn value<T>(
    given: &ScenarioValue,
    parse: fn(&str) -> Result<T, String>,
) -> Result<T, ScenarioError> {
    parse(given.get_ref().as_str().unwrap_or_default()).map_err(|message| (given.span(), message))
}

/// Parses a number with the unit ms, s, m or h.
pub fn parse_time(text: &str) -> Result<Duration, String> {
    let (number, unit) = split_unit(text);
    let unit = match unit {
        "ms" => Some(0.001),
        "s" => Some(1.0),
        "m" => Some(60.0),
        "h" => Some(3_600.0),
        _ => None,
    };
    let time = number
        .zip(unit)
        .and_then(|(number, unit)| Duration::try_from_secs_f64(number * unit).ok());
    let expected =
        "expected a time of at most 24 hours with the unit ms, s, m or h, such as \"5s\"";
    time.filter(|time| *time <= TIME_MAX)
        .ok_or_else(|| expected.to_owned())
}

fn parse_permille(text: &str) -> Result<u16, String> {
    match split_unit(text) {
        (Some(percent), "%") if (0.1..=99.9).contains(&percent) => {
            Ok((percent * 10.0).round() as u16)
        }
        _ => Err("expected a percentage from \"0.1%\" to \"99.9%\"".to_owned()),
    }
}

fn split_unit(text: &str) -> (Option<f64>, &str) {
    let text = text.trim();
    let unit = text.trim_start_matches(|c: char| c.is_ascii_digit() || c == '.');
    (
        text[..text.len() - unit.len()].parse().ok(),
        unit.trim_start(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: FaultLimits = FaultLimits {
        nodes: 5,
        has_disks: true,
    };

    #[test]
    fn examples_are_valid_for_three_nodes_in_containers() {
        let limits = FaultLimits {
            nodes: 3,
            has_disks: false,
        };

        let rounds = EXAMPLES.map(|(name, _)| load(Path::new(name), limits).unwrap().len());

        assert_eq!(rounds, [1, 4, 1]);
    }

    #[test]
    fn overlapping_fault_starts_after_the_start_of_the_previous_one() {
        let round = load(Path::new("wan"), LIMITS).unwrap().remove(0);

        let starts: Vec<u64> = round.iter().map(|fault| fault.start.as_secs()).collect();
        assert_eq!(starts, [0, 0, 3, 16]);
        assert_eq!(
            round[0].kind,
            FaultKind::Delay {
                delay_ms: 40,
                jitter_ms: 20
            }
        );
        assert_eq!(round[1].kind, FaultKind::Loss { permille: 20 });
        assert_eq!(round[2].victims, Victims::Nodes(vec![3, 4]));
        assert_eq!(round[3].victims, Victims::Nodes(vec![1]));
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
            assert_eq!(load(file.path(), LIMITS), load(Path::new("wan"), LIMITS));
        }
        assert!(
            load(Path::new("/dev/zero"), LIMITS)
                .unwrap_err()
                .contains("1 MiB")
        );
    }
}
