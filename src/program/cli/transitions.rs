//! `weft members --watch` and `weft debug member`: state changes of members, with their causes.

use tokio::signal::unix::{SignalKind, signal};
use weft_api::{
    client::{Client, ClientError},
    http::{
        members::MemberDetail,
        transitions::{
            ExtendedMemberEvent, MemberEvent, MemberEventCause, MemberEventKind, MemberLabels,
            Transition,
        },
        types::{Code, Member},
    },
};
use weft_core::model::{Name, UnixMillis};
use weft_transport::clock;

use super::{
    error::CliError,
    members::{age, show_members, show_rtt, show_state},
    output::{Listing, Output, Tone, print_notice},
    several::with_full_id,
    status::show_duration,
};

/// Prints changed states and labels of members until ctrl-C.
pub(super) async fn watch(
    client: &Client,
    output: Output,
    from: Option<u64>,
) -> Result<(), CliError> {
    let mut watch = match client.watch_members_with(from, true).await {
        Err(ClientError::Refused(failure)) if failure.code == Code::BadRequest => {
            print_notice("the daemon is older than 0.5.0, and does not report changed labels");
            client.watch_members_with(from, false).await?
        }
        watch => watch?,
    };
    let mut listed: Vec<Member> = Vec::new();
    // One receiver for all events: a new one would miss a signal that arrived while an event was printed.
    let mut interrupt = signal(SignalKind::interrupt())?;
    loop {
        let event = tokio::select! {
            event = watch.next() => event,
            _ = interrupt.recv() => return Ok(()),
        };
        let Some(event) = event else {
            return Err(anyhow::anyhow!("the daemon ended the watch").into());
        };
        let event = event?;
        if let ExtendedMemberEvent::Labels(changed) = &event {
            output.each(&event, |_| show_labels(changed))?;
        }
        let ExtendedMemberEvent::Basic(event) = event else {
            continue;
        };
        if let MemberEvent::Member(member) = &*event
            && !output.is_json()
        {
            // As text, the members are printed in one table.
            listed.push((**member).clone());
            continue;
        }
        output.each(&event, |event| {
            show_event(event, std::mem::take(&mut listed))
        })?;
    }
}

/// Shows a member with its history.
pub(super) async fn inspect(client: &Client, output: Output, which: &str) -> Result<(), CliError> {
    let request = async |which: &str| match client.member(which).await {
        Err(_) if which == "self" => {
            client
                .member(&client.status().await?.node.to_string())
                .await
        }
        found => found,
    };
    let found = with_full_id(which, request, async || super::members::ids(client).await).await?;
    let now = clock::wall();
    output.answer(&found, |found| show_detail(found, now))?;
    Ok(())
}

fn show_event(event: &MemberEvent, mut listed: Vec<Member>) -> String {
    listed.sort_by(|a, b| (&a.name, a.node).cmp(&(&b.name, b.node)));
    match event {
        MemberEvent::Synced { .. } if !listed.is_empty() => {
            let listed: Vec<_> = listed.into_iter().map(Into::into).collect();
            let table = show_members(&listed, clock::wall());
            table.trim_end().to_owned()
        }
        MemberEvent::Transition(transition) => show_transition(transition),
        MemberEvent::Lagged => Tone::Bad.paint("-- changes were missed; current members: --"),
        MemberEvent::Synced { revision } => {
            Tone::Faint.paint(&format!("-- after revision {revision}: --"))
        }
        MemberEvent::Member(member) => member.node.to_string(),
    }
}

fn show_labels(changed: &MemberLabels) -> String {
    let time = Tone::Faint.paint(&show_time(clock::wall().0));
    let labels = if changed.labels.is_empty() {
        "-".to_owned()
    } else {
        changed.labels.to_string()
    };
    format!("{time} {:<9} {}: {labels}", "labels", changed.name)
}

fn show_transition(transition: &Transition) -> String {
    let what = format!("{:<9}", transition.what.as_str());
    let name = name(transition);
    let (time, why) = (show_time(transition.at_ms), reason(transition));
    let faint = |text: &str| Tone::Faint.paint(text);
    let revision = transition.revision.map_or_else(String::new, |revision| {
        faint(&format!("  (revision {revision})"))
    });
    let what = tone(transition.what).paint(&what);
    format!("{} {what} {name}: {why}{revision}", faint(&time))
}

fn tone(what: MemberEventKind) -> Tone {
    match what {
        MemberEventKind::Joined | MemberEventKind::Refuted | MemberEventKind::Returned => {
            Tone::Good
        }
        MemberEventKind::Suspected | MemberEventKind::Restarted => Tone::Warning,
        MemberEventKind::Down => Tone::Bad,
        MemberEventKind::Left | MemberEventKind::Forgotten => Tone::Faint,
    }
}

fn name(transition: &Transition) -> String {
    let name = transition.name.as_ref();
    name.map_or_else(|| transition.node.to_string(), Name::to_string)
}

/// Describes the cause of a change, and a change of the address.
fn reason(transition: &Transition) -> String {
    let by = match (&transition.by_name, transition.by) {
        (Some(name), _) => name.to_string(),
        (None, Some(node)) => node.to_string(),
        (None, None) => "a member list".to_owned(),
    };
    let is_end = transition.what == MemberEventKind::Down;
    let why = match transition.why {
        MemberEventCause::Started => "this node started".to_owned(),
        MemberEventCause::SaidOfUs if transition.what == MemberEventKind::Returned => {
            format!("{by} reported it down")
        }
        MemberEventCause::SaidOfUs => format!("{by} suspected it"),
        MemberEventCause::SaidItself => "reported by the node itself".to_owned(),
        MemberEventCause::Told | MemberEventCause::Listed => format!("reported by {by}"),
        MemberEventCause::NoAck => format!("{by} received no ack to a probe"),
        MemberEventCause::NoAnswer => {
            format!("{by} received no ack to a probe, and no response on a stream")
        }
        MemberEventCause::NotRefuted => format!("{by} suspected it, and it did not refute"),
        MemberEventCause::Accused if is_end => {
            format!("{by} reported it down, and it did not refute")
        }
        MemberEventCause::Accused => format!("{by} reported it down"),
        MemberEventCause::Removed => "removed from the cluster".to_owned(),
        MemberEventCause::Outlived => {
            "expired, or evicted because too many members were gone".to_owned()
        }
    };
    let moved = transition.moved_from.map_or_else(String::new, |from| {
        format!("; moved from {from} to {}", transition.address)
    });
    format!("{why}{moved}")
}

/// Formats the time of day in UTC.
pub(super) fn show_time(at_ms: u64) -> String {
    let (seconds, millis) = (at_ms / 1_000, at_ms % 1_000);
    let (hours, minutes) = (seconds / 3_600 % 24, seconds / 60 % 60);
    format!("{hours:02}:{minutes:02}:{:02}.{millis:03}Z", seconds % 60)
}

fn show_detail(found: &MemberDetail, now: UnixMillis) -> String {
    let member = &found.member;
    let since = show_duration(age(member.since_ms, now));
    let lines = [
        ("node", member.node.to_string()),
        ("address", member.address.to_string()),
        ("state", format!("{}, for {since}", show_state(member))),
        ("answers", show_answers(member)),
        (
            "life",
            format!(
                "boot {}, rejoin {}, incarnation {}",
                member.boot, member.rejoin, member.incarnation
            ),
        ),
        (
            "version",
            member.version.clone().unwrap_or_else(|| "-".to_owned()),
        ),
        (
            "labels",
            match member.labels.is_empty() {
                true => "-".to_owned(),
                false => member.labels.to_string(),
            },
        ),
    ];
    let lines: String = lines
        .iter()
        .map(|(what, text)| format!("{}  {text}\n", Tone::Heading.paint(&format!("{what:<7}"))))
        .collect();
    let mut listing = Listing::new(&["AGO", "TIME", "WHAT", "LIFE", "WHY"]);
    for transition in &found.history {
        let life = (transition.boot, transition.rejoin, transition.incarnation);
        listing.row(
            tone(transition.what),
            vec![
                show_duration(age(transition.at_ms, now)),
                show_time(transition.at_ms),
                transition.what.as_str().to_owned(),
                format!("{}.{}.{}", life.0, life.1, life.2),
                reason(transition),
            ],
        );
    }
    let dropped = match found.dropped {
        0 => String::new(),
        count => format!("{count} earlier changes are not stored\n"),
    };
    let name = member.name.as_ref();
    let name = name.map_or_else(|| member.node.to_string(), Name::to_string);
    let heading = Tone::Heading.paint(&name);
    format!("{heading}\n{lines}\n{}{dropped}", listing.render())
}

fn show_answers(member: &Member) -> String {
    let health = &member.health;
    if member.ours {
        return "this is the local node".to_owned();
    }
    if health.probes == 0 {
        return "not probed yet".to_owned();
    }
    let rtt = member.rtt_us.map_or_else(String::new, |rtt| {
        format!(
            "; RTT {}, varies by {}",
            show_rtt(rtt),
            show_rtt(health.rtt_variation_us)
        )
    });
    format!(
        "{} of the last {} probes directly, {} through other members, {} on a stream, {} unanswered{rtt}",
        health.direct, health.probes, health.through, health.stream, health.missed
    )
}

#[cfg(test)]
mod tests {
    use weft_api::http::{members::ProbeHealth, types::MemberState};
    use weft_core::model::{Labels, NodeId};

    use super::*;

    fn transition(what: MemberEventKind, why: MemberEventCause) -> Transition {
        Transition {
            revision: Some(7),
            at_ms: 1_764_445_311_042,
            node: NodeId(3),
            name: Name::new("n3").ok(),
            what,
            why,
            by: Some(NodeId(1)),
            by_name: Name::new("n1").ok(),
            state: Some(MemberState::Alive),
            address: "10.0.0.3:9338".parse().unwrap(),
            moved_from: None,
            boot: 1_764_445_300,
            rejoin: 0,
            incarnation: 1,
        }
    }

    #[test]
    fn transition_is_one_line_with_event_and_cause() {
        let moved = Transition {
            moved_from: "10.0.0.9:9338".parse().ok(),
            ..transition(MemberEventKind::Returned, MemberEventCause::SaidItself)
        };
        let listed = Transition {
            by: None,
            by_name: None,
            ..transition(MemberEventKind::Joined, MemberEventCause::Listed)
        };
        for (transition, reported) in [
            (
                transition(MemberEventKind::Suspected, MemberEventCause::NoAnswer),
                "suspected n3: n1 received no ack to a probe, and no response on a stream",
            ),
            (
                transition(MemberEventKind::Down, MemberEventCause::Accused),
                "down      n3: n1 reported it down, and it did not refute",
            ),
            (
                transition(MemberEventKind::Refuted, MemberEventCause::SaidOfUs),
                "refuted   n3: n1 suspected it",
            ),
            (
                moved,
                "returned  n3: reported by the node itself; moved from 10.0.0.9:9338 to 10.0.0.3:9338",
            ),
            (listed, "joined    n3: reported by a member list"),
        ] {
            let shown = show_event(&MemberEvent::Transition(transition), Vec::new());

            let shown = anstream::adapter::strip_str(&shown).to_string();
            assert_eq!(shown, format!("19:41:51.042Z {reported}  (revision 7)"));
        }
    }

    #[test]
    fn member_is_shown_with_its_history() {
        let found = MemberDetail {
            member: Member {
                away: None,
                node: NodeId(3),
                name: Name::new("n3").ok(),
                address: "10.0.0.3:9338".parse().unwrap(),
                state: MemberState::Down,
                since_ms: 1_764_445_311_042,
                last: Some(transition(
                    MemberEventKind::Down,
                    MemberEventCause::NotRefuted,
                )),
                rtt_us: Some(421),
                health: ProbeHealth {
                    percent: Some(87),
                    rtt_variation_us: 90,
                    probes: 16,
                    direct: 14,
                    through: 1,
                    stream: 0,
                    missed: 1,
                },
                boot: 1_764_445_300,
                rejoin: 0,
                incarnation: 1,
                version: None,
                leader: false,
                voter: false,
                ours: false,
                labels: Labels::new(["zone=a".parse().unwrap()]).unwrap(),
                capabilities: Vec::new(),
            },
            history: vec![
                transition(MemberEventKind::Suspected, MemberEventCause::NoAck),
                transition(MemberEventKind::Down, MemberEventCause::NotRefuted),
            ],
            dropped: 2,
        };

        let shown = show_detail(&found, UnixMillis(1_764_445_314_042));

        insta::assert_snapshot!(anstream::adapter::strip_str(&shown).to_string(), @r"
        n3
        node     0000000000000003
        address  10.0.0.3:9338
        state    down by n1, for 3 s
        answers  14 of the last 16 probes directly, 1 through other members, 0 on a stream, 1 unanswered; RTT 0.42 ms, varies by 0.09 ms
        life     boot 1764445300, rejoin 0, incarnation 1
        version  -
        labels   zone=a

        AGO  TIME           WHAT       LIFE            WHY
        3 s  19:41:51.042Z  suspected  1764445300.0.1  n1 received no ack to a probe
        3 s  19:41:51.042Z  down       1764445300.0.1  n1 suspected it, and it did not refute
        2 earlier changes are not stored
        ");
    }
}
