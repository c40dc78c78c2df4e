//! The resolvers of glibc, musl and Go find a container of another host, with each kind of DNS option.

use cluster_tests::cluster::{Engines, IMAGE, PublicDns};

use super::{WEFT, images, until_driver};

/// The Go program is Docker's command line client.
const RECIPE: &str = "cc -o ../lookup $SOURCES/lookup.c && add ../lookup glibc
musl-gcc -static -o bin/musl $SOURCES/lookup.c
add docker go";
/// The server responds to `docker info` with its name.
const SERVER: &str = r#"busybox mkdir /www/v1.44 && echo '{"Name": "web"}' > /www/v1.44/info && exec httpd -f -h /www"#;
/// Resolves a name with each client, then again with the option for TCP. musl has no such option, and stays with UDP.
const CLIENT: &str = "export GODEBUG=netdns=go DOCKER_API_VERSION=1.44
for protocol in UDP TCP; do
    for client in glibc musl; do echo $protocol $client $($client web) $($client web.app) $($client www.example.com); done
    for name in web web.app; do echo $protocol go $(go -H tcp://$name:80 info --format '{{.Name}}'); done
    echo options use-vc >> /etc/resolv.conf
done";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, Docker and musl-gcc"]
async fn glibc_musl_and_go_resolve_names_with_any_dns_option() -> anyhow::Result<()> {
    let mut engines = Engines::start(WEFT, 2).await?;
    let _dns = PublicDns::start(&engines)?;
    engines.start_weft().await?;
    let (first, second) = (&engines.hosts()[0], &engines.hosts()[1]);
    images::import(&engines.hosts()[1..], "clients", RECIPE).await?;
    first.weft(&["network", "create", "app"]).await?.done()?;
    for host in [first, second] {
        until_driver(host, "app", "weft").await?;
    }
    let run = ["run", "--detach", "--network", "app", "--name", "web"];
    let command = ["--stop-signal", "KILL", IMAGE, "sh", "-c", SERVER];
    first.docker(&[&run[..], &command].concat()).await?.done()?;
    let field = "{{.NetworkSettings.Networks.app.IPAddress}}";
    let web = first.docker(&["inspect", "--format", field, "web"]).await?;
    let web = format!("{}=web.app", web.done()?.trim());

    let other_server = format!("--dns={}", PublicDns::OTHER_SERVER);
    let search = ["--dns-option=ndots:5", "--dns-search=corp.test"];
    for (options, public) in [
        (&["--dns-option=ndots:0"][..], PublicDns::ANSWER),
        (&search, PublicDns::ANSWER),
        (&[&other_server], PublicDns::OTHER_ANSWER),
    ] {
        let run = ["run", "--rm", "--network", "app"];
        let run = [&run[..], options, &["clients", "sh", "-c", CLIENT]].concat();
        let seen = second.docker(&run).await?;

        let found = format!("{web} {web} {public}=");
        let expected = ["UDP", "TCP"].map(|over| {
            format!("{over} glibc {found}\n{over} musl {found}\n{over} go web\n{over} go web\n")
        });
        assert_eq!(seen.done()?, expected.concat(), "{seen:?}");
    }
    engines.end()
}
