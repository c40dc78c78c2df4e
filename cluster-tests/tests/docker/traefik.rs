//! Traefik gets the same configuration from Weft's document as from its own provider for Docker.

use anyhow::Context;
use cluster_tests::cluster::{EngineHost, Engines, IMAGE, Observation, until};
use serde_json::Value;

use super::{WEFT, until_driver};

/// The labels of the containers, as in the examples of Traefik's users.
const CONTAINERS: [(&str, &[&str]); 4] = [
    (
        "defaults",
        &[
            "traefik.enable=true",
            "traefik.constraint-label=public",
            "traefik.port=81",
            "traefik.http.routers.defaults.middlewares=",
        ],
    ),
    (
        "site",
        &[
            "traefik.enable=true",
            "traefik.docker.network=app",
            "traefik.http.routers.site.rule=Host(`site.example`) && PathPrefix(`/shop`)",
            "traefik.http.routers.site.entryPoints=web",
            "traefik.http.routers.site.middlewares=strip, headers@docker,auth",
            "traefik.http.middlewares.strip.stripPrefix.prefixes=/shop,/store",
            "traefik.http.middlewares.headers.headers.customResponseHeaders.X-Served-By=Site – 5 €",
            "traefik.http.middlewares.headers.headers.STSSeconds=31536000",
            "traefik.http.middlewares.auth.basicauth.users=user:{SHA}W6ph5Mm5Pz8GgiULbPgzG37mj9g=",
            "traefik.http.services.site.loadBalancer.server.port=80",
            "traefik.http.services.site.loadbalancer.server.weight=3",
            "traefik.http.services.site.loadbalancer.passivehealthcheck.maxfailedattempts=3",
            "traefik.http.services.site.loadbalancer.sticky.cookie=true",
            "traefik.http.services.site.loadbalancer.sticky.cookie.name=server",
            "traefik.http.services.site.loadbalancer.healthcheck.path=/index.html",
            "traefik.http.services.site.loadbalancer.healthcheck.interval=10s",
        ],
    ),
    (
        "secure",
        &[
            "traefik.enable=True",
            "traefik.http.routers.secure.rule=Host(`secure.example`)",
            "traefik.http.routers.secure.priority=7",
            "traefik.http.routers.secure.observability.traceverbosity=detailed",
            "traefik.http.routers.secure.tls=true",
            "traefik.http.routers.secure.tls.domains[0].main=secure.example",
            "traefik.http.routers.secure.tls.domains[0].sans=*.secure.example,other.example",
            "traefik.http.routers.secure.middlewares=all",
            "traefik.http.middlewares.all.chain.middlewares=zip,limit,https",
            "traefik.http.middlewares.zip.compress=true",
            "traefik.http.middlewares.limit.ratelimit.average=100",
            "traefik.http.middlewares.https.redirectscheme.scheme=https",
            "traefik.http.middlewares.https.redirectscheme.permanent=true",
        ],
    ),
    (
        "hidden",
        &[
            "traefik.enable=false",
            "traefik.http.routers.hidden.rule=Path(`/`)",
        ],
    ),
];

/// Builds the image from the program of `.ci/tools`.
pub(super) const IMPORT_TRAEFIK: &str = r#"program=$(realpath "$(command -v traefik)")
        tar --create --dereference --directory "$(dirname "$program")" traefik --directory / lib64/ld-linux-x86-64.so.2 |
            docker import --change 'ENTRYPOINT ["/traefik"]' - traefik:v3"#;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, Docker, curl and the programs of .ci/tools"]
async fn document_has_the_configuration_of_the_docker_provider() -> anyhow::Result<()> {
    let mut engines = Engines::start(WEFT, 1).await?;
    engines
        .host(0)
        .start_weft(&["--init", "--metrics", "10.77.0.1:9341"])?;
    engines.host(0).until_up().await?;
    let host = &engines.hosts()[0];
    let create = ["network", "create", "app", "--container-labels", "traefik."];
    until("the network is created", async || {
        Ok(Observation::Satisfied(
            host.weft(&create).await?.done().map(drop)?,
        ))
    })
    .await?;
    until_driver(host, "app", "weft").await?;
    import_traefik(host).await?;
    let common = "--api.insecure --entrypoints.web.address=:80 --global.checknewversion=false";
    let script = format!(
        "docker run --detach --network app --name own --publish 1:8080 --volume $PWD/run/docker.sock:/var/run/docker.sock traefik:v3 \
            {common} --providers.docker.exposedbydefault=false
        docker run --detach --network app --name weft --publish 2:8080 --publish 80:80 traefik:v3 \
            {common} --providers.http.pollinterval=1s --providers.http.endpoint=http://10.77.0.1:9341/v1/discovery/traefik"
    );
    host.shell(&script, &[("DOCKER_HOST", &host.engine_socket())])
        .await?;

    for (name, labels) in CONTAINERS {
        let mut line = vec![
            "run",
            "--detach",
            "--network",
            "app",
            "--name",
            name,
            "--expose",
            "8000",
            "--expose",
            "80",
        ];
        line.extend(labels.iter().flat_map(|label| ["--label", label]));
        line.extend([IMAGE, "httpd", "-f", "-h", "/www"]);
        host.docker(&line).await?.done()?;
    }

    until("both have the same configuration", async || {
        let expected = configuration(host, 1, "@docker").await?;
        let actual = configuration(host, 2, "@http").await?;
        let is_complete = expected["routers"]
            .as_object()
            .is_some_and(|routers| routers.len() == 3);
        Ok(Observation::when(is_complete && actual == expected, || {
            format!("{actual}\ninstead of\n{expected}")
        }))
    })
    .await?;
    let page = curl(
        host,
        "--include --user user:password --header Host:site.example 10.77.0.1/shop/",
    )
    .await?;
    for part in ["X-Served-By: Site", "Set-Cookie: server=", "hello from web"] {
        anyhow::ensure!(page.contains(part), "{page}");
    }
    host.shell(
        "docker ps -q | xargs docker rm --force",
        &[("DOCKER_HOST", &host.engine_socket())],
    )
    .await?;
    engines.end()
}

/// Creates the image `traefik:v3` from the program of `.ci/tools`.
async fn import_traefik(host: &EngineHost) -> anyhow::Result<()> {
    host.shell(IMPORT_TRAEFIK, &[("DOCKER_HOST", &host.engine_socket())])
        .await
        .map(drop)
}

/// Returns what a Traefik has from one provider, without the name of the provider.
async fn configuration(host: &EngineHost, port: u16, provider: &str) -> anyhow::Result<Value> {
    let text = curl(host, &format!("10.77.0.1:{port}/api/rawdata")).await?;
    let mut all: Value = serde_json::from_str(&text.replace(provider, ""))?;
    for section in all.as_object_mut().context("no object")?.values_mut() {
        section
            .as_object_mut()
            .context("no object")?
            .retain(|name, _| !name.ends_with("@internal"));
    }
    Ok(all)
}

async fn curl(host: &EngineHost, arguments: &str) -> anyhow::Result<String> {
    host.shell(
        &format!("curl --silent --noproxy '*' --max-time 5 {arguments}"),
        &[],
    )
    .await
}
