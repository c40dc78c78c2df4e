//! `weft members`, `weft node add` and `weft node label`.

use std::time::Duration;

use weft_api::{
    client::{Client, ClientError},
    http::{
        paths::{ListedMember, MemberPath},
        types::{Member, MemberState},
    },
};
use weft_core::model::{LabelChange, Labels, Name, UnixMillis};
use weft_daemon::config::Seed;
use weft_transport::clock;

use super::{
    error::CliError,
    output::{Listing, Output, Tone},
    status::{VOTERS_WITHIN, is_voting, show_duration},
};

pub(super) async fn list(client: &Client, output: Output) -> Result<(), CliError> {
    let mut members = client.members_with_paths().await?;
    members.sort_by_key(|listed| (listed.member.name.clone(), listed.member.node));
    add_voters(client, &mut members).await;
    let now = clock::wall();
    output.answer(&members, |members| show_members(members, now))?;
    Ok(())
}

/// Asks the leader for the voters if this node is none, and so does not know them.
async fn add_voters(client: &Client, members: &mut [ListedMember]) {
    let is_own_voter = |listed: &ListedMember| listed.member.ours && listed.member.voter;
    if members.iter().any(is_own_voter) {
        return;
    }
    // The list must also work without a leader.
    let Ok(voters) = client.clone().with_deadline(VOTERS_WITHIN).voters().await else {
        return;
    };
    for ListedMember { member, .. } in members {
        let mut voting = voters.nodes.iter().filter(|voter| is_voting(voter));
        member.voter = voting.any(|voter| voter.node == member.node);
    }
}

/// Returns the ids of the members that have not left.
pub(super) async fn ids(client: &Client) -> Result<Vec<String>, ClientError> {
    let members = client.members().await?.into_iter();
    let present = members.filter(|member| member.state != MemberState::Left);
    Ok(present.map(|member| member.node.to_string()).collect())
}

pub(super) async fn label(
    client: &Client,
    output: Output,
    changes: Vec<LabelChange>,
) -> Result<(), CliError> {
    let labels = if changes.is_empty() {
        client.labels().await?
    } else {
        client.labels_change(changes).await?
    };
    output.answer(&labels, show_labels)?;
    Ok(())
}

fn show_labels(labels: &Labels) -> String {
    if labels.is_empty() {
        return "no labels".to_owned();
    }
    let lines = labels.iter();
    lines
        .map(|(key, value)| format!("{key}={value}\n"))
        .collect()
}

/// Shows the column PATH only if a path is not direct.
pub(super) fn show_members(members: &[ListedMember], now: UnixMillis) -> String {
    let mut paths = members.iter().filter_map(|listed| listed.path);
    let has_tunnels = paths.any(|path| path != MemberPath::Direct);
    let mut columns = vec![
        "NAME", "NODE", "ADDRESS", "STATE", "SINCE", "RTT", "HEALTH", "ROLE", "LABELS", "VERSION",
    ];
    columns.extend(has_tunnels.then_some("PATH"));
    let mut listing = Listing::new(&columns);
    for listed in members {
        let member = &listed.member;
        let tone = match member.state {
            MemberState::Alive => Tone::Plain,
            MemberState::Suspect => Tone::Warning,
            MemberState::Down => Tone::Bad,
            MemberState::Left => Tone::Faint,
        };
        let name = member.name.as_ref().map_or("-", Name::as_str);
        let here = if member.ours { " *" } else { "" };
        let role = match (member.leader, member.voter) {
            (true, _) => "leader",
            (false, true) => "voter",
            (false, false) => "-",
        };
        let mut cells = vec![
            format!("{name}{here}"),
            member.node.to_string(),
            member.address.to_string(),
            show_state(member),
            show_duration(age(member.since_ms, now)),
            member.rtt_us.map_or_else(none, show_rtt),
            member
                .health
                .percent
                .filter(|_| matches!(member.state, MemberState::Alive | MemberState::Suspect))
                .map_or_else(none, |share| format!("{share} %")),
            role.to_owned(),
            member.labels.to_string(),
            member.version.clone().unwrap_or_else(none),
        ];
        cells.extend(has_tunnels.then(|| show_path(listed)));
        listing.row(tone, cells);
    }
    let notes = members.iter().filter_map(|ListedMember { member, .. }| {
        let away = member.away?;
        let (count, left) = (away.endpoints, show_duration(Duration::from_secs(away.kept_for_s)));
        let name = show_name(member);
        Some(format!("{name}: daemon away; endpoints that answer: {count}; their routes and names are kept for {left}\n"))
    });
    let table = listing.render();
    match notes.collect::<String>().as_str() {
        "" => table,
        notes => format!("{}\n\n{notes}", table.trim_end()),
    }
}

fn show_path(listed: &ListedMember) -> String {
    match (&listed.relay, listed.path) {
        (Some(relay), _) => format!("via {relay}"),
        (None, Some(path)) => weft_core::diagnosis::label(path),
        (None, None) => none(),
    }
}

/// Lets the host that waits at this name or address join.
pub(super) async fn add(client: &Client, output: Output, host: &Seed) -> Result<(), CliError> {
    let addresses = weft_daemon::lookup_seed(host).await;
    let addresses = addresses.map_err(|error| anyhow::anyhow!("cannot resolve {host}: {error}"))?;
    let added = client.member_add(addresses).await?;
    output.answer(&added, |added| {
        format!(
            "{} has joined: node {}, reached at {}",
            added.name, added.node, added.address
        )
    })?;
    Ok(())
}

/// Returns the name of a member, or its id.
pub(super) fn show_name(member: &Member) -> String {
    let name = member.name.as_ref();
    name.map_or_else(|| member.node.to_string(), Name::to_string)
}

fn none() -> String {
    "-".to_owned()
}

/// Returns the state of a member; for a suspected or down member with the reporting node.
pub(super) fn show_state(member: &Member) -> String {
    let state = member.state.as_str();
    let last = member.last.as_ref();
    let by = last.and_then(|last| {
        Some(
            last.by_name
                .as_ref()
                .map_or(last.by?.to_string(), Name::to_string),
        )
    });
    match (member.state, by) {
        (MemberState::Suspect | MemberState::Down, Some(by)) => format!("{state} by {by}"),
        (MemberState::Alive | MemberState::Left, Some(_)) | (_, None) => state.to_owned(),
    }
}

/// Returns the time since `at_ms`.
pub(super) fn age(at_ms: u64, now: UnixMillis) -> Duration {
    Duration::from_millis(now.0.saturating_sub(at_ms))
}

pub(super) fn show_rtt(micros: u64) -> String {
    format!(
        "{:.2} ms",
        Duration::from_micros(micros).as_secs_f64() * 1_000.0
    )
}

#[cfg(test)]
mod tests {
    use weft_api::http::{
        members::ProbeHealth,
        transitions::{MemberEventCause, MemberEventKind, Transition},
    };
    use weft_core::model::NodeId;

    use super::*;

    #[test]
    fn members_table_shows_latency_role_and_reporting_node() {
        let member = |node, name: &str, leader: bool, labels: &[&str]| Member {
            node: NodeId(node),
            name: Some(Name::new(name).unwrap()),
            address: "127.0.0.1:9338".parse().unwrap(),
            state: MemberState::Alive,
            since_ms: 1_000,
            last: None,
            rtt_us: leader.then_some(421),
            health: ProbeHealth {
                percent: leader.then_some(93),
                ..ProbeHealth::default()
            },
            boot: 1,
            rejoin: 0,
            incarnation: 0,
            version: Some("0.1.0".to_owned()),
            leader,
            voter: true,
            ours: !leader,
            labels: Labels::new(labels.iter().map(|label| label.parse().unwrap())).unwrap(),
            capabilities: Vec::new(),
            away: None,
        };

        let mut members = [
            member(1, "n1", true, &["zone=a", "rack=7"]),
            member(2, "n2", false, &[]),
        ]
        .map(ListedMember::from);

        let shown = show_members(&members, UnixMillis(66_000));

        insta::assert_snapshot!(anstream::adapter::strip_str(&shown).to_string(), @r"
        NAME  NODE              ADDRESS         STATE  SINCE      RTT      HEALTH  ROLE    LABELS         VERSION
        n1    0000000000000001  127.0.0.1:9338  alive  1 min 5 s  0.42 ms  93 %    leader  rack=7,zone=a  0.1.0
        n2 *  0000000000000002  127.0.0.1:9338  alive  1 min 5 s  -        -       voter                  0.1.0
        ");

        members[0].member.state = MemberState::Down;
        members[0].member.last = Some(down_transition(Name::new("n2").ok()));
        assert!(show_members(&members, UnixMillis(0)).contains(" down by n2 "));
        members[0].member.last = Some(down_transition(None));
        assert!(show_members(&members, UnixMillis(0)).contains(" down by 0000000000000002 "));
    }

    fn down_transition(by_name: Option<Name>) -> Transition {
        Transition {
            revision: None,
            at_ms: 1_000,
            node: NodeId(1),
            name: None,
            what: MemberEventKind::Down,
            why: MemberEventCause::NotRefuted,
            by: Some(NodeId(2)),
            by_name,
            state: Some(MemberState::Down),
            address: "127.0.0.1:9338".parse().unwrap(),
            moved_from: None,
            boot: 1,
            rejoin: 0,
            incarnation: 0,
        }
    }
}
