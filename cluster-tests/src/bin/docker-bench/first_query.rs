//! The first DNS query of new containers, and the namespaces and descriptors that remain after them. Docker's resolver in a
//! bridge network is the reference.

use std::time::Duration;

use cluster_tests::cluster::{EngineHost, Observation, until_within};

use crate::{
    batch,
    footprint::descriptors,
    net::{self, LOCAL, WEFT},
    report::{Distribution, Goal, Line, Report, Statistic},
};

/// A second Weft network. The same name has another address there.
const SECOND: &str = "second";
/// The name that the containers query.
const ALIAS: &str = "db";
/// Time in which the engine, the daemon and the kernel must release what an ended container has used.
const RELEASED_WITHIN: Duration = Duration::from_secs(45);

/// Limit of starts in a bridge network, which takes as long as the measurement itself.
const REFERENCES_MAX: usize = 100;

/// The result for one system.
struct Starts {
    wrong: f64,
    namespaces_left: f64,
}

pub(crate) async fn measure(
    hosts: &[EngineHost],
    starts: usize,
    report: &mut Report,
) -> anyhow::Result<()> {
    let (remote, host) = (&hosts[0], &hosts[1]);
    let create = ["network", "create", SECOND, "--option", "vxlan_port=4792"];
    remote.weft(&create).await?.done()?;
    let weft = [server(remote, WEFT).await?, server(remote, SECOND).await?];
    let bridge = [server(host, LOCAL).await?];

    // The DNS process starts with the first container.
    net::until_run(host, WEFT, "first").await?;
    let open = || -> anyhow::Result<f64> { host.weft_pids()?.into_iter().map(descriptors).sum() };
    let before = open()?;
    let weft = Starts::measure(host, &weft, starts).await?;
    let descriptors_left = open()? - before;
    net::remove(host, "first").await?;
    let references = starts.min(REFERENCES_MAX);
    let bridge = Starts::measure(host, &bridge, references).await?;

    let mut add = |what: &str, weft, beside: Option<f64>, goal| {
        report.add(Line {
            what: format!("{starts} new containers, {references} in the reference: {what}"),
            unit: "",
            weft: Distribution::single(weft),
            swarm: None,
            beside: beside.and_then(Distribution::single),
            goal,
        });
    };
    let none = || Goal::at_most(Statistic::Median, 0.0);
    add(
        "wrong first answers",
        weft.wrong,
        Some(bridge.wrong),
        none(),
    );
    let left = weft.namespaces_left;
    add(
        "namespaces left",
        left,
        Some(bridge.namespaces_left),
        none(),
    );
    add(
        "descriptors left in the daemon and the DNS process",
        descriptors_left,
        None,
        None,
    );
    for (host, network) in [(remote, WEFT), (remote, SECOND), (host, LOCAL)] {
        net::remove(host, &format!("{ALIAS}-{network}")).await?;
    }
    Ok(())
}

impl Starts {
    /// Starts containers in the networks in turn. Each sends one packet, and expects only the address of the server.
    async fn measure(
        host: &EngineHost,
        servers: &[(&'static str, String)],
        starts: usize,
    ) -> anyhow::Result<Self> {
        let before = namespaces(host).await?;
        let jobs = servers
            .iter()
            .cycle()
            .take(starts)
            .map(|(network, address)| {
                let query = format!("nslookup -type=a -retry=1 {ALIAS}.");
                // The first line with an address is about the resolver.
                let found = "busybox grep ^Address | busybox tail -n +2";
                let script = format!("[ \"$({query} | {found})\" = 'Address: {address}' ]");
                batch::succeeds(host.engine_api(), network, script)
            });
        let results = batch::in_parallel(jobs).await?;
        // A timeout is a result of the measurement.
        let _ = until_within(RELEASED_WITHIN, "namespaces are released", async || {
            let is_released = namespaces(host).await? <= before;
            Ok(Observation::when(is_released, String::new))
        })
        .await;
        Ok(Self {
            wrong: results.into_iter().filter(|it| !it).count() as f64,
            namespaces_left: namespaces(host).await?.saturating_sub(before) as f64,
        })
    }
}

/// Starts the container with the alias, and returns its network and address.
async fn server(
    host: &EngineHost,
    network: &'static str,
) -> anyhow::Result<(&'static str, String)> {
    let name = format!("{ALIAS}-{network}");
    net::until_run_with(host, network, &name, &["--network-alias", ALIAS]).await?;
    let field = format!("{{{{.NetworkSettings.Networks.{network}.IPAddress}}}}");
    Ok((network, net::inspect_field(host, &name, &field).await?))
}

/// Counts the namespaces that had a link to the host's. The kernel keeps their ids as long as they exist, also if only a socket
/// refers to them.
async fn namespaces(host: &EngineHost) -> anyhow::Result<usize> {
    let ids = host.command(&["ip", "netns", "list-id"]).await?;
    Ok(ids.done()?.lines().count())
}
