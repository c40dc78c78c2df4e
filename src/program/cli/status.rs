//! `weft status`, `weft token` and `weft leave`.

use std::{collections::BTreeMap, time::Duration};

use weft_api::{
    client::Client,
    http::{
        cluster::{Voter, VoterRole, Voters, WaitCondition},
        types::{
            Certificate, ClockStatus, DataplaneReadiness, DataplaneStatus, DockerEngine, Left,
            Member, MemberCounts, NameMethod, RaftSummary, Status, SyncState,
        },
    },
};
use weft_core::model::{Name, NodeId};

use super::{
    cluster::waits,
    daemon_process::DaemonProcess,
    encryption::show_encryption,
    error::CliError,
    output::{Output, Tone, print_notice},
};

/// Time limit for the answer of the leader.
pub(super) const VOTERS_WITHIN: Duration = Duration::from_secs(1);
/// A certificate from a secret is valid for longer than this, and one from a leader for ten years at most.
const NO_EXPIRY_FROM: Duration = Duration::from_hours(24 * 365 * 50);

pub(super) async fn status(client: &Client, output: Output, check: bool) -> Result<(), CliError> {
    let status = match check {
        true => client.checked_status().await?,
        false => client.status_with_host().await?,
    };
    let (names, voters) = if output.is_json() {
        (NodeNames::default(), None)
    } else {
        // The status of the voters is optional: without an answer of the leader it is omitted.
        let voters = client.clone().with_deadline(VOTERS_WITHIN).voters().await;
        (NodeNames::of(&client.members().await?), voters.ok())
    };
    output.answer(&status, |status| {
        super::service_unit::with_hint(show_status(status, &names, voters.as_ref()))
    })?;
    match status.obstacles().first().filter(|_| check) {
        Some(obstacle) => Err(CliError::Reported(obstacle.code.exit())),
        None => Ok(()),
    }
}

pub(super) async fn token(client: &Client, output: Output, rotate: bool) -> Result<(), CliError> {
    let token = if rotate {
        client.token_rotate().await?
    } else {
        client.token().await?
    };
    output.answer(&token, |token| token.token.clone())?;
    Ok(())
}

pub(super) async fn leave(client: &Client, output: Output, force: bool) -> Result<(), CliError> {
    let daemon = DaemonProcess::find(client).await;
    let status = client.status().await.ok();
    let left = client.leave(force).await?;
    let keeps_networks = status.as_ref().is_some_and(|status| {
        let is_stopped = status
            .docker
            .as_ref()
            .is_some_and(|docker| docker.version.is_none());
        is_stopped && status.networks.ready > 0
    });
    // No leader has recorded the leave of a node that was not registered.
    let is_unrecorded = status.is_some_and(|status| {
        !status.has_allocator() || (status.members.down > 0 && !left.name_in_use)
    });
    output.answer(&left, |left| show_left(left, is_unrecorded))?;
    if keeps_networks && !output.is_json() {
        print_notice(
            "Docker does not run, so Weft removes its networks when it starts. If you disable the service weft before that, start Docker and run `weft debug dataplane --clean --docker-networks`.",
        );
    }
    if let Some(daemon) = daemon {
        daemon.until_ended().await?;
    }
    Ok(())
}

/// Names of nodes, if known.
#[derive(Debug, Default)]
pub(super) struct NodeNames(BTreeMap<NodeId, Name>);

impl NodeNames {
    /// Collects the names of the members.
    pub(super) fn of(members: &[Member]) -> Self {
        let named = |member: &Member| Some((member.node, member.name.clone()?));
        Self(members.iter().filter_map(named).collect())
    }

    pub(super) fn contains(&self, node: NodeId) -> bool {
        self.0.contains_key(&node)
    }

    /// Returns the node's name, or its id.
    pub(super) fn show(&self, node: NodeId) -> String {
        self.0
            .get(&node)
            .map_or_else(|| node.to_string(), Name::to_string)
    }
}

fn show_trust(status: &Status) -> String {
    let shown = status.certificate.as_ref().map(show_certificate);
    shown.unwrap_or_else(|| "unknown".to_owned())
}

/// Describes the issuer and the remaining lifetime of a certificate.
pub(super) fn show_certificate(certificate: &Certificate) -> String {
    let authority: String = certificate.authority.chars().take(16).collect();
    let Ok(left) = u64::try_from(certificate.left_s) else {
        let run_out = Tone::Bad.paint("has expired: start the node with --join and --token");
        return format!("certificate of CA {authority} {run_out}");
    };
    if left > NO_EXPIRY_FROM.as_secs() {
        return format!("certificate of CA {authority}, does not expire");
    }
    let left = show_duration(Duration::from_secs(left));
    format!("certificate of CA {authority}, valid for {left}")
}

fn show_status(status: &Status, names: &NodeNames, voters: Option<&Voters>) -> String {
    let readiness = if status.ready {
        Tone::Good.paint("ready")
    } else {
        Tone::Warning.paint("not ready")
    };
    let leader = match status.leader {
        Some(leader) => names.show(leader),
        None => Tone::Bad.paint("none: networks and registered members cannot be changed"),
    };
    let up = show_duration(Duration::from_millis(status.uptime_ms));
    let docker = status.docker.as_ref().map(show_docker);
    let docker = docker.map(|docker| ("docker", docker));
    let dataplane = status.dataplane.as_ref().map(show_dataplane);
    let dataplane = dataplane.map(|dataplane| ("dataplane", dataplane));
    let encryption = status
        .encryption
        .as_ref()
        .filter(|_| status.has_allocator())
        .map(show_encryption);
    let full = status.disk.full.then(|| {
        let file = status.disk.file.display();
        let text = format!("no space left for {file}: free some space");
        ("disk", Tone::Bad.paint(&text))
    });
    let mut lines = vec![
        (
            "node",
            format!("{} {}, {readiness}, up {up}", status.name, status.node),
        ),
        ("cluster", show_cluster(status)),
        ("address", status.address.to_string()),
        ("version", status.version.clone()),
    ];
    if status.has_allocator() {
        lines.extend([
            ("leader", leader),
            ("raft", show_raft(status)),
            ("voters", show_voters(&status.raft, names, voters)),
            ("members", show_members(&status.members)),
            ("networks", show_networks(status)),
            ("endpoints", status.endpoints.to_string()),
        ]);
    } else {
        lines.extend([
            (
                "allocator",
                "none: only the tables of _cluster; `weft cluster start-allocator` adds networks"
                    .to_owned(),
            ),
            ("members", show_members(&status.members)),
        ]);
    }
    lines.push(("trust", show_trust(status)));
    let clock = status.clock.as_ref().and_then(show_clock);
    let clock = clock.map(|clock| ("clock", clock));
    let problems = status.problems.iter();
    let problems: Vec<_> = problems
        .map(|problem| ("problem", Tone::Bad.paint(problem)))
        .collect();
    let warnings = status.warnings.iter();
    let warnings: Vec<_> = warnings
        .map(|warning| ("warning", Tone::Warning.paint(warning)))
        .collect();
    lines
        .iter()
        .chain(&clock)
        .chain(&dataplane)
        .chain(&encryption.map(|text| ("wireguard", text)))
        .chain(&show_names(status).map(|text| ("names", text)))
        .chain(&full)
        .chain(&docker)
        .chain(&problems)
        .chain(&warnings)
        .map(|(what, text)| format!("{}  {text}\n", Tone::Heading.paint(&format!("{what:<9}"))))
        .collect()
}

fn show_raft(status: &Status) -> String {
    let (role, term) = (status.raft.role.to_string(), status.raft.term);
    match status.leader.is_none() && role == "leader" {
        true => format!("former leader, without a majority, term {term}"),
        false => format!("{role}, term {term}"),
    }
}

/// Shows how containers resolve the names of other hosts.
fn show_names(status: &Status) -> Option<String> {
    let names = status.names.as_ref()?;
    let reason = names.reason.as_deref().unwrap_or_default();
    let others = match names.method {
        NameMethod::Inside => {
            return Some(format!("answered inside each container ({})", names.inside));
        }
        NameMethod::Server => format!("by the DNS server on {}: {reason}", status.dns?),
        NameMethod::Disabled => format!("not answered: {reason}"),
        NameMethod::Unavailable => Tone::Bad.paint("not answered"),
    };
    Some(match names.inside {
        0 => others,
        inside => format!("answered inside {inside} containers; in the others {others}"),
    })
}

fn show_networks(status: &Status) -> String {
    format!(
        "{}, {}",
        show_counts(&[
            (status.networks.ready, "ready"),
            (status.networks.pending, "pending"),
            (status.networks.removing, "removing"),
        ]),
        show_counts(&[
            (status.sync.synced, "synced"),
            (status.sync.syncing, "syncing"),
            (status.sync.degraded, "degraded"),
        ])
    )
}

/// Shows the difference from the clocks of other members; `None` if it is not known.
fn show_clock(clock: &ClockStatus) -> Option<String> {
    let ahead = clock.ahead_ms?;
    let difference = show_duration(Duration::from_millis(ahead.unsigned_abs()));
    Some(match ahead {
        -999..=999 => "agrees with the other members".to_owned(),
        1_000.. => format!("{difference} ahead of the other members"),
        _ => format!("{difference} behind the other members"),
    })
}

/// Shows the state of the data plane, and each problem on its own line.
pub(super) fn show_dataplane(dataplane: &DataplaneStatus) -> String {
    let state = match dataplane.state {
        DataplaneReadiness::Ready => Tone::Good.paint("ready"),
        DataplaneReadiness::Degraded => Tone::Bad.paint("failing, retried"),
        DataplaneReadiness::Unavailable => {
            Tone::Bad.paint("unavailable: containers have no connectivity; missing on this host:")
        }
        DataplaneReadiness::Disabled => "disabled by --dataplane none".to_owned(),
    };
    let problems = dataplane.problems.iter().cloned();
    let warnings = dataplane.warnings.iter();
    let warnings = warnings.map(|warning| Tone::Warning.paint(warning));
    let lines = std::iter::once(state).chain(problems).chain(warnings);
    let lines: Vec<String> = lines.collect();
    lines.join("\n           ")
}

/// Shows the version of the engine, and each problem on its own line.
pub(super) fn show_docker(docker: &DockerEngine) -> String {
    let engine = match &docker.version {
        Some(version) => format!("engine {version}"),
        None => Tone::Warning.paint("not running"),
    };
    let untested = docker.untested.iter().map(|what| format!("note: {what}"));
    let problems = docker.problems.iter();
    let problems = problems.map(|what| Tone::Bad.paint(what));
    let mut all = vec![engine];
    all.extend(untested.chain(problems));
    all.join("\n           ")
}

pub(super) fn is_voting(voter: &Voter) -> bool {
    matches!(voter.role, VoterRole::Leader | VoterRole::Voter)
}

/// Shows the voters as the leader reports them; without a leader, as this node knows them.
fn show_voters(raft: &RaftSummary, names: &NodeNames, voters: Option<&Voters>) -> String {
    let nodes: Vec<String> = match voters {
        Some(voters) => {
            let voting = voters.nodes.iter().filter(|voter| is_voting(voter));
            voting.map(|voter| names.show(voter.node)).collect()
        }
        None => raft.voters.iter().map(|node| names.show(*node)).collect(),
    };
    let waits = match voters {
        Some(voters) if voters.waits.what != WaitCondition::Nothing => {
            format!("; {}", waits(&voters.waits))
        }
        Some(_) | None => String::new(),
    };
    let count = match voters {
        Some(voters) => format!("{} of {}: ", nodes.len(), voters.wanted),
        None => String::new(),
    };
    format!("{count}{}{waits}", or_none(&nodes))
}

fn show_cluster(status: &Status) -> String {
    let state = match status.cluster_sync {
        Some(state @ SyncState::Synced) => Tone::Good.paint(state.as_str()),
        Some(state @ SyncState::Syncing) => Tone::Warning.paint(state.as_str()),
        Some(state @ SyncState::Degraded) => Tone::Bad.paint(state.as_str()),
        None => return status.cluster.to_string(),
    };
    format!("{}, {state}", status.cluster)
}

fn show_members(members: &MemberCounts) -> String {
    let counts = show_counts(&[
        (members.alive, "alive"),
        (members.suspect, "suspect"),
        (members.down, "down"),
    ]);
    let counts = match members.away {
        0 => counts,
        away => format!("{counts} (daemon away: {away})"),
    };
    if members.doubted == 0 {
        return counts;
    }
    let text = format!(
        "this node was isolated: {} of the down members may be alive; check its network",
        members.doubted
    );
    format!("{counts}; {}", Tone::Warning.paint(&text))
}

/// Returns the first count, and the others that are not zero.
fn show_counts(counts: &[(u64, &str)]) -> String {
    let shown = counts
        .iter()
        .enumerate()
        .filter(|(place, (count, _))| *place == 0 || *count > 0);
    let words: Vec<String> = shown
        .map(|(_, (count, word))| format!("{count} {word}"))
        .collect();
    words.join(", ")
}

fn or_none(words: &[String]) -> String {
    if words.is_empty() {
        "unknown".to_owned()
    } else {
        words.join(", ")
    }
}

fn show_left(left: &Left, is_unrecorded: bool) -> String {
    if is_unrecorded && left.remaining == 0 {
        return format!(
            "node {} has left cluster {}. It reached no other member: any that run list it as down for ten minutes. The daemon stops.",
            left.node, left.cluster
        );
    }
    let rest = match left.remaining {
        0 if left.name_in_use => "all other members are down".to_owned(),
        0 => "it was the last member, so the cluster no longer exists".to_owned(),
        1 => "1 member remains".to_owned(),
        more => format!("{more} members remain"),
    };
    let advice = match left.name_in_use {
        true => format!(
            "\nNo leader confirmed the removal. To release the node's name, run on another host: weft node rm {}",
            left.node
        ),
        false => String::new(),
    };
    format!(
        "node {} has left cluster {}: {rest}. The daemon stops, and does not join again by itself.{advice}",
        left.node, left.cluster
    )
}

pub(super) fn show_duration(duration: Duration) -> String {
    let seconds = duration.as_secs();
    match seconds {
        0..60 => format!("{seconds} s"),
        60..3_600 => format!("{} min {} s", seconds / 60, seconds % 60),
        3_600..86_400 => format!("{} h {} min", seconds / 3_600, seconds / 60 % 60),
        _ => format!("{} d {} h", seconds / 86_400, seconds / 3_600 % 24),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_problem_of_an_engine_has_its_own_line() {
        let docker = DockerEngine {
            version: Some("20.10.24".to_owned()),
            untested: Some("it is newer".to_owned()),
            problems: vec!["network db: another".to_owned(), "a swarm".to_owned()],
        };
        let plain =
            |docker: &DockerEngine| anstream::adapter::strip_str(&show_docker(docker)).to_string();

        let lines: Vec<String> = plain(&docker)
            .lines()
            .map(|line| line.trim().to_owned())
            .collect();

        let expected = [
            "engine 20.10.24",
            "note: it is newer",
            "network db: another",
            "a swarm",
        ];
        assert_eq!(lines, expected);
        assert_eq!(plain(&DockerEngine::default()), "not running");
    }

    #[test]
    fn state_of_the_data_plane_is_shown_with_its_problems() {
        let plain = |state, problems: &[&str]| {
            let problems = problems.iter().map(ToString::to_string).collect();
            let shown = show_dataplane(&DataplaneStatus {
                state,
                problems,
                warnings: vec!["a route overlaps".to_owned()],
            });
            anstream::adapter::strip_str(&shown).to_string()
        };

        let ready = plain(DataplaneReadiness::Ready, &[]);
        assert_eq!(ready, "ready\n           a route overlaps");
        let missing = plain(
            DataplaneReadiness::Unavailable,
            &["VXLAN links (EOPNOTSUPP)"],
        );
        assert!(missing.contains("\n           VXLAN links (EOPNOTSUPP)\n"));
    }

    #[test]
    fn isolated_node_shows_that_down_members_may_be_alive() {
        let shown = |doubted| {
            let members = MemberCounts {
                alive: 1,
                down: 4,
                doubted,
                ..MemberCounts::default()
            };
            anstream::adapter::strip_str(&show_members(&members)).to_string()
        };

        assert_eq!(shown(0), "1 alive, 4 down");
        assert_eq!(
            shown(4),
            "1 alive, 4 down; this node was isolated: 4 of the down members may be alive; check its network"
        );
    }

    #[test]
    fn duration_is_shown_in_its_two_largest_units() {
        for (seconds, shown) in [
            (5, "5 s"),
            (65, "1 min 5 s"),
            (3_700, "1 h 1 min"),
            (200_000, "2 d 7 h"),
        ] {
            assert_eq!(show_duration(Duration::from_secs(seconds)), shown);
        }
    }
}
