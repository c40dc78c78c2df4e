//! The table "Access matrix" in `docs/reference/security.md`: each cell is tried with real packets.
//!
//! A new row needs a [`Target`], and a new socket of Weft needs a row.

mod lab;
mod probes;
mod sockets;

use std::{collections::BTreeSet, time::Duration};

use anyhow::{Context, bail, ensure};
use cluster_tests::cluster::{Observation, until};
use futures_util::future::try_join_all;
use tokio::{sync::Mutex, task::unconstrained, time::sleep};

use self::{lab::Lab, probes::Probe};

const PAGE: &str = include_str!("../../../../docs/reference/security.md");
const HEADING: &str = "## Access matrix\n";

/// A column of the table.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Role {
    SameNetwork,
    OtherNetwork,
    InternalNetwork,
    DefaultBridge,
    User,
    Root,
    OtherMachine,
}

const ROLES: [(&str, Role); 7] = [
    ("same network", Role::SameNetwork),
    ("other network", Role::OtherNetwork),
    ("internal network", Role::InternalNetwork),
    ("`docker0`", Role::DefaultBridge),
    ("user", Role::User),
    ("root", Role::Root),
    ("other machine", Role::OtherMachine),
];

/// A row of the table.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Target {
    Container,
    PermittedByPolicy,
    DeniedByPolicy,
    OtherAddresses,
    Service,
    PublishedPort,
    PlainTunnel,
    ForgedPlainTunnel,
    EncryptedTunnel,
    NamesInside,
    ContainerDns,
    NamesAtOwnNode,
    NamesAtOtherNode,
    HostDns,
    NamesAtGateway,
    ClusterStreams,
    ClusterDatagrams,
    Wireguard,
    Api,
    Metrics,
    WebPage,
    UnixSockets,
}

/// The beginning of each row.
const TARGETS: [(&str, Target); 22] = [
    ("a container", Target::Container),
    (
        "with `enforce`: a container that permits the sender",
        Target::PermittedByPolicy,
    ),
    (
        "with `enforce`: a container that permits another",
        Target::DeniedByPolicy,
    ),
    ("with `enforce`: the uplinks", Target::OtherAddresses),
    ("a service address", Target::Service),
    ("a published port", Target::PublishedPort),
    ("VXLAN, plain network: own", Target::PlainTunnel),
    ("VXLAN, plain network: forged", Target::ForgedPlainTunnel),
    ("VXLAN, encrypted network", Target::EncryptedTunnel),
    ("names, inside", Target::NamesInside),
    ("the DNS sockets in another", Target::ContainerDns),
    ("names, at `dns` of the own", Target::NamesAtOwnNode),
    ("names, at `dns` of another", Target::NamesAtOtherNode),
    ("external names", Target::HostDns),
    ("names, at the gateway", Target::NamesAtGateway),
    ("9338 TCP", Target::ClusterStreams),
    ("9338 UDP", Target::ClusterDatagrams),
    ("9339 UDP", Target::Wireguard),
    ("`api`", Target::Api),
    ("`metrics`", Target::Metrics),
    ("`weft web`", Target::WebPage),
    ("unix sockets", Target::UnixSockets),
];

/// The value of a cell.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Reach {
    No,
    /// The connection is accepted, and the request is refused.
    Refused,
    Yes,
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, Docker and openssl"]
async fn senders_reach_only_what_the_table_permits() -> anyhow::Result<()> {
    let cells = cells()?;
    let lab = Lab::start().await?;
    let sockets = sockets::list(&lab)?;
    let mut probes = Vec::new();
    for (target, role, expected) in cells {
        let of_cell = probes::of_cell(&lab, &sockets, target, role);
        ensure!(!of_cell.is_empty(), "no probe for {target:?} and {role:?}");
        probes.extend(of_cell.into_iter().map(|probe| (probe, expected)));
    }

    // The permitted paths come first. They show that the lab is complete, and that the probes are valid.
    let permitted = probes.iter().filter(|(_, expected)| *expected != Reach::No);
    staggered(permitted.map(|(probe, expected)| until_reaches(&lab, probe, *expected))).await?;
    let mut faults = Vec::new();
    let limited: Vec<_> = probes.iter().filter(|cell| cell.1 != Reach::Yes).collect();
    let results = staggered(limited.iter().map(|(probe, _)| probe.run(&lab))).await?;
    for ((probe, expected), reached) in limited.into_iter().zip(results) {
        if reached > *expected {
            faults.push(format!("{}: {reached:?}, not {expected:?}", probe.name));
        }
    }

    ensure!(faults.is_empty(), "{}", faults.join("\n"));
    lab.end().await
}

#[test]
fn table_has_a_cell_for_each_target_and_sender() -> anyhow::Result<()> {
    let cells = cells()?;

    let targets: BTreeSet<Target> = cells.iter().map(|(target, ..)| *target).collect();
    assert_eq!(targets.len(), TARGETS.len());
    assert_eq!(cells.len(), TARGETS.len() * ROLES.len());
    Ok(())
}

/// Runs probes concurrently. If all began at once, the start of the later ones would use up the time limits of the first.
async fn staggered<T>(
    probes: impl Iterator<Item = impl Future<Output = anyhow::Result<T>>>,
) -> anyhow::Result<Vec<T>> {
    let turn = Mutex::new(());
    let started = probes.map(async |probe| {
        let guard = turn.lock().await;
        sleep(Duration::from_millis(10)).await;
        drop(guard);
        probe.await
    });
    unconstrained(try_join_all(started)).await
}

async fn until_reaches(lab: &Lab, probe: &Probe, expected: Reach) -> anyhow::Result<()> {
    until(&format!("{}: {expected:?}", probe.name), async || {
        let reached = probe.run(lab).await?;
        Ok(Observation::when(reached >= expected, || {
            format!("{reached:?}")
        }))
    })
    .await
}

/// Reads the first table of the section.
fn cells() -> anyhow::Result<Vec<(Target, Role, Reach)>> {
    let (_, section) = PAGE.split_once(HEADING).context("no section")?;
    let lines = section.lines().skip_while(|line| !line.starts_with('|'));
    let lines = lines.take_while(|line| line.starts_with('|'));
    let mut rows = lines.map(|line| line.trim_matches('|').split('|').map(str::trim));
    let header = rows.next().context("no table")?.skip(1);
    let roles = header.map(|text| find(&ROLES, text));
    let roles: Vec<Role> = roles.collect::<anyhow::Result<_>>()?;
    let mut cells = Vec::new();
    for mut row in rows.skip(1) {
        let target = find(&TARGETS, row.next().unwrap_or_default())?;
        for (role, text) in roles.iter().zip(row) {
            let reach = match text.trim_matches('*') {
                "–" => Reach::No,
                "refused" => Reach::Refused,
                "yes" => Reach::Yes,
                other => bail!("unknown value {other:?} in the row {target:?}"),
            };
            cells.push((target, *role, reach));
        }
    }
    Ok(cells)
}

fn find<T: Copy>(known: &[(&str, T)], text: &str) -> anyhow::Result<T> {
    let found = known.iter().find(|(start, _)| text.starts_with(start));
    let (_, value) = found.with_context(|| format!("the test does not know {text:?}"))?;
    Ok(*value)
}
