//! Hosts go back to the previous release after containers were started and removed.

use cluster_tests::cluster::{EngineHost, Engines, IMAGE, Observation, Release, until};

use super::{WEFT, run_once, run_web, until_driver, until_joined};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, Docker and the program of the previous release"]
async fn previous_release_takes_over_the_containers_of_the_current_version() -> anyhow::Result<()> {
    let previous = Release::PREVIOUS.program()?;
    let mut engines = Engines::start_with_dns_servers(&previous, 2).await?;
    engines.start_weft().await?;
    engines.hosts()[0]
        .weft(&["network", "create", "app"])
        .await?
        .done()?;
    for host in engines.hosts() {
        until_driver(host, "app", "weft").await?;
    }
    run_web(&engines.hosts()[0]).await?;

    replace_programs(&mut engines, WEFT).await?;
    let second = &engines.hosts()[1];
    until_page(second, "web").await?;
    serve(second, "--name removed").await?;
    serve(second, "--name fixed --ip 10.0.0.7").await?;
    second.docker(&["rm", "--force", "removed"]).await?.done()?;
    replace_programs(&mut engines, &previous).await?;

    let (first, second) = (&engines.hosts()[0], &engines.hosts()[1]);
    until_joined(first, &["fixed", "web"]).await?;
    until_page(first, "fixed").await?;
    until_page(second, "web").await?;
    second.docker(&["rm", "--force", "fixed"]).await?.done()?;
    until_joined(first, &["web"]).await?;
    serve(second, "--name again --ip 10.0.0.7").await?;
    until_page(first, "again").await?;
    engines.end()
}

async fn replace_programs(engines: &mut Engines, program: &str) -> anyhow::Result<()> {
    for at in 0..engines.hosts().len() {
        let host = engines.host(at);
        host.stop_weft()?;
        host.set_program(program.into());
        host.start_weft(&[])?;
        host.until_up().await?;
    }
    Ok(())
}

/// Starts a web server in the network `app`.
async fn serve(host: &EngineHost, options: &str) -> anyhow::Result<()> {
    let line =
        format!("run --detach --network app --stop-signal KILL {options} {IMAGE} httpd -f -h /www");
    host.docker(&line.split(' ').collect::<Vec<_>>())
        .await?
        .done()?;
    Ok(())
}

/// Waits until a new container on this host gets the page of a server.
async fn until_page(host: &EngineHost, server: &str) -> anyhow::Result<()> {
    until(&format!("{server} responds"), async || {
        let page = run_once(host, &format!("timeout 5 wget -qO- http://{server}/")).await?;
        Ok(Observation::when(page.contains("hello"), || page))
    })
    .await
}
