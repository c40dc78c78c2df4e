//! Time to add the entries of a large network to the kernel, in a separate network namespace.

use std::{collections::BTreeSet, net::IpAddr, process::Stdio};

use anyhow::{Context, ensure};
use tokio::{process::Command, time::Instant};
use weft::{
    core::{
        model::{Mac, NetworkId, Vni, Vtep},
        overlay::{DataplaneState, Link, LinkId, VtepAllowlist},
    },
    dataplane::{Dataplane, Kernel, Step, reconcile, steps},
};

use crate::report::{Distribution, Goal, Line, Report, Statistic};

const NETWORK: NetworkId = NetworkId(1);
/// Number of peers of the network.
const PEERS: u32 = 2_000;
const ROUNDS: usize = 11;
/// Limit for the forwarding entries, in milliseconds.
const ENTRIES_MAX: f64 = 60.0;

pub(crate) async fn measure(report: &mut Report) -> anyhow::Result<()> {
    let output = Command::new("unshare")
        .args(["--net", "--mount", "--propagation", "private"])
        .arg(std::env::current_exe()?)
        .arg("--entries")
        .stdin(Stdio::null())
        .stderr(Stdio::inherit())
        .output()
        .await?;
    ensure!(
        output.status.success(),
        "measurement of kernel entries failed: {}",
        output.status
    );
    let [fdb, all]: [Vec<f64>; 2] = serde_json::from_slice(&output.stdout)?;
    for (what, times, goal) in [
        (
            format!("add {PEERS} forwarding entries to the kernel"),
            fdb,
            Goal::at_most(Statistic::Median, ENTRIES_MAX),
        ),
        (
            format!("{PEERS} peers: add neighbours and VTEP filter, and list all entries"),
            all,
            None,
        ),
    ] {
        report.add(Line {
            what,
            unit: "ms",
            weft: Distribution::of(times),
            swarm: None,
            beside: None,
            goal,
        });
    }
    Ok(())
}

/// Measures in the current namespace and prints the times.
pub(crate) async fn in_this_namespace() -> anyhow::Result<()> {
    let place = tempfile::tempdir()?;
    let opened = Kernel::open(place.path().to_owned()).await;
    let kernel = opened.map_err(|missing| anyhow::anyhow!("missing: {missing:?}"))?;
    let (empty, full) = (plane(0)?, plane(PEERS)?);
    let is_entry = |step: &Step| matches!(step, Step::SetFdb { .. });
    let entries: Vec<Step> = steps(&empty, &full).into_iter().filter(is_entry).collect();
    let mut times = [Vec::new(), Vec::new()];
    for _ in 0..ROUNDS {
        reconcile(&kernel, NETWORK, &empty).await?;
        let begun = Instant::now();
        kernel.apply(NETWORK, entries.clone()).await?;
        times[0].push(begun.elapsed().as_secs_f64() * 1_000.0);
        let begun = Instant::now();
        reconcile(&kernel, NETWORK, &full).await?;
        times[1].push(begun.elapsed().as_secs_f64() * 1_000.0);
    }
    reconcile(&kernel, NETWORK, &DataplaneState::default()).await?;
    println!("{}", serde_json::to_string(&times)?);
    Ok(())
}

fn plane(peers: u32) -> anyhow::Result<DataplaneState> {
    let vni = Vni::new(4_096).context("no VNI")?;
    let (bridge, mtu, port) = (vni, 1_450, 4_789);
    let mut plane = DataplaneState::default();
    let gateways = BTreeSet::new();
    plane
        .links
        .insert(LinkId::Bridge(vni), Link::Bridge { gateways, mtu });
    let source = IpAddr::from([192, 0, 2, 1]);
    let tunnel = Link::Vxlan {
        bridge,
        port,
        source,
        mtu,
    };
    plane.links.insert(LinkId::Vxlan(vni), tunnel);
    let mut members = BTreeSet::new();
    for n in 0..peers {
        let [_, a, b, c] = n.to_be_bytes();
        let vtep = Vtep(IpAddr::from([192, 0, 2, 2 + c % 100]));
        let mac = Mac([2, 0, 1, a, b, c]);
        plane.fdb.insert((vni, mac), vtep);
        plane
            .neighbours
            .insert((vni, IpAddr::from([10, a + 1, b, c])), mac);
        members.insert(vtep);
    }
    plane.allowlists.insert(
        vni,
        VtepAllowlist {
            port,
            members,
            is_encrypted: false,
        },
    );
    Ok(plane)
}
