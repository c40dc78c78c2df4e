//! `weft cluster voters`.

use std::time::Duration;

use weft_api::{
    client::Client,
    http::cluster::{RoleReason, Voter, VoterRole, VoterWait, Voters, WaitCondition},
};
use weft_core::model::Name;

use crate::{
    error::CliError,
    output::{Listing, Output, Tone},
    status::show_duration,
};

pub(super) async fn run(client: &Client, output: Output) -> Result<(), CliError> {
    let mut voters = client.voters().await?;
    let place = |voter: &Voter| match voter.role {
        VoterRole::Leader => 0,
        VoterRole::Voter => 1,
        VoterRole::Learner => 2,
        VoterRole::None => 3,
    };
    voters
        .nodes
        .sort_by_key(|voter| (place(voter), voter.name.clone(), voter.node));
    output.answer(&voters, show)?;
    Ok(())
}

fn show(voters: &Voters) -> String {
    let has_zones = voters.nodes.iter().any(|voter| voter.zone.is_some());
    let mut columns = vec!["NAME", "NODE", "ROLE", "SINCE", "STATE", "BEHIND"];
    columns.extend(has_zones.then_some("ZONE"));
    columns.push("WHY");
    let mut listing = Listing::new(&columns);
    for voter in &voters.nodes {
        let name = voter.name.as_ref().map_or("-", Name::as_str);
        let state = if voter.up { "up" } else { "down" };
        let mut cells = vec![
            name.to_owned(),
            voter.node.to_string(),
            role(voter.role).to_owned(),
            show_millis(voter.role_for_ms),
            match voter.state_for_ms {
                None => state.to_owned(),
                since => format!("{state} {}", show_millis(since)),
            },
            voter
                .behind
                .map_or("-".to_owned(), |entries| entries.to_string()),
        ];
        if has_zones {
            cells.push(voter.zone.clone().unwrap_or_else(|| "-".to_owned()));
        }
        cells.push(why(voter.why).to_owned());
        listing.row(tone(voter), cells);
    }
    let votes = voters
        .nodes
        .iter()
        .filter(|voter| matches!(voter.role, VoterRole::Leader | VoterRole::Voter));
    format!(
        "{}\n{} of {} voters in term {}; {}\n",
        listing.render(),
        votes.count(),
        voters.wanted,
        voters.term,
        waits(&voters.waits)
    )
}

fn tone(voter: &Voter) -> Tone {
    let votes = matches!(voter.role, VoterRole::Leader | VoterRole::Voter);
    match (votes, voter.up) {
        (true, false) => Tone::Bad,
        (true, true) => Tone::Plain,
        (false, _) => Tone::Faint,
    }
}

fn role(role: VoterRole) -> &'static str {
    match role {
        VoterRole::Leader => "leader",
        VoterRole::Voter => "voter",
        VoterRole::Learner => "learner",
        VoterRole::None => "-",
    }
}

fn show_millis(millis: Option<u64>) -> String {
    millis.map_or("-".to_owned(), |millis| {
        show_duration(Duration::from_millis(millis))
    })
}

/// Describes the condition for the next change of the voters.
pub(crate) fn waits(waits: &VoterWait) -> String {
    let node = match (&waits.name, waits.node) {
        (Some(name), _) => name.to_string(),
        (None, Some(node)) => node.to_string(),
        (None, None) => String::new(),
    };
    match waits.what {
        WaitCondition::Nothing => "healthy".to_owned(),
        WaitCondition::Change => "the voters are being changed".to_owned(),
        WaitCondition::Log => format!("waiting until {node} has the log"),
        WaitCondition::Settled => format!("waiting until {node} has been up for a while"),
        WaitCondition::Majority => "most voters are down: the voters cannot be changed".to_owned(),
        WaitCondition::Return => format!("{node} is down: it is replaced unless it returns"),
        WaitCondition::Replacement => format!("{node} is lost: add a node to replace it"),
        WaitCondition::Nodes => "no fault tolerance: add nodes".to_owned(),
        WaitCondition::Leader => "no leader: the voters cannot be changed".to_owned(),
        WaitCondition::Other => "waiting for a condition that only newer versions know".to_owned(),
    }
}

fn why(why: RoleReason) -> &'static str {
    match why {
        RoleReason::Leads => "leader",
        RoleReason::Votes => "voter",
        RoleReason::Down => "voter; replaced after a minute",
        RoleReason::Gone => "voter; lost, replaced once another node can vote",
        RoleReason::Removed => "removed; stops voting once that is safe",
        RoleReason::Leaving => "voter; another node replaces it",
        RoleReason::CatchingUp => "becomes a voter once it has the log",
        RoleReason::Settling => "becomes a voter once it has been up for a while",
        RoleReason::Chosen => "becomes a voter once a majority is up",
        RoleReason::Standby => "has the log; an even number of voters is no safer",
        RoleReason::Spare => "enough other voters",
        RoleReason::Absent => "down",
        RoleReason::Unknown => "unknown: no leader",
    }
}

#[cfg(test)]
mod tests {
    use weft_core::model::NodeId;

    use super::*;

    #[test]
    fn table_shows_each_role_with_its_reason_and_the_pending_change() {
        let voter = |node, name: &str, role, why| Voter {
            node: NodeId(node),
            name: Some(Name::new(name).unwrap()),
            role,
            role_for_ms: Some(65_000),
            up: why != RoleReason::Down,
            state_for_ms: Some(5_000),
            behind: (role != VoterRole::None).then_some(0),
            zone: Some("a".to_owned()),
            why,
        };
        let down = NodeId(2);
        let voters = Voters {
            leader: Some(NodeId(1)),
            term: 7,
            wanted: 3,
            waits: VoterWait {
                what: WaitCondition::Return,
                node: Some(down),
                name: Some(Name::new("n2").unwrap()),
            },
            nodes: vec![
                voter(1, "n1", VoterRole::Leader, RoleReason::Leads),
                voter(2, "n2", VoterRole::Voter, RoleReason::Down),
                voter(3, "n3", VoterRole::None, RoleReason::Spare),
            ],
        };

        let shown = show(&voters);

        insta::assert_snapshot!(anstream::adapter::strip_str(&shown).to_string(), @"
        NAME  NODE              ROLE    SINCE      STATE     BEHIND  ZONE  WHY
        n1    0000000000000001  leader  1 min 5 s  up 5 s    0       a     leader
        n2    0000000000000002  voter   1 min 5 s  down 5 s  0       a     voter; replaced after a minute
        n3    0000000000000003  -       1 min 5 s  up 5 s    -       a     enough other voters

        2 of 3 voters in term 7; n2 is down: it is replaced unless it returns
        ");
    }
}
