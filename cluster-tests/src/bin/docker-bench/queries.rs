//! The time of a DNS query inside a container, beside that with release 0.3.0.

use std::{net::Ipv4Addr, path::PathBuf};

use cluster_tests::cluster::{Engines, PublicDns, Release, udp_in};

use crate::{
    external::query,
    net::{self, WEFT},
    probe::RESOLVER,
    report::{Distribution, Goal, Line, Report, Statistic},
};

const CONTAINER: &str = "client";

/// A host with one container.
struct QueryLab {
    engines: Engines,
    namespace: PathBuf,
    _dns: PublicDns,
}

pub(crate) async fn measure(
    program: &str,
    queries: usize,
    report: &mut Report,
) -> anyhow::Result<()> {
    let labs = [
        QueryLab::start(program).await?,
        QueryLab::start(&Release("0.3.0").program()?).await?,
    ];
    for (what, name) in [
        ("a container", CONTAINER),
        ("an external name", "www.example.com"),
    ] {
        let mut times = [Vec::new(), Vec::new()];
        for _ in 0..queries {
            // As the C libraries do, each query has a socket of its own.
            let mut sockets = Vec::new();
            for lab in &labs {
                sockets.push(udp_in(
                    lab.namespace.clone(),
                    (Ipv4Addr::UNSPECIFIED, 0).into(),
                )?);
            }
            let first = usize::from(rand::random::<bool>());
            for at in [first, 1 - first] {
                sockets[at].connect(RESOLVER).await?;
                times[at].push(query(&sockets[at], name).await?.0);
            }
        }
        let [weft, beside] = times.map(|times| Distribution::of_times(&times));
        let limit = beside.as_ref().map_or(0.0, |previous| previous.median);
        report.add(Line {
            what: format!("query for {what}"),
            unit: "ms",
            weft,
            swarm: None,
            beside,
            goal: Goal::at_most(Statistic::Median, limit),
        });
    }
    labs.into_iter().try_for_each(|lab| lab.engines.end())
}

impl QueryLab {
    async fn start(program: &str) -> anyhow::Result<Self> {
        let mut engines = Engines::start(program, 1).await?;
        let dns = PublicDns::start(&engines).await?;
        engines.start_weft().await?;
        let host = &engines.hosts()[0];
        host.weft(&["network", "create", WEFT]).await?.done()?;
        net::until_run(host, WEFT, CONTAINER).await?;
        let namespace = net::namespace(host, CONTAINER).await?;
        Ok(Self {
            engines,
            namespace,
            _dns: dns,
        })
    }
}
