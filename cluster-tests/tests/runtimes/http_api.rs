//! The control API on TCP, with certificates from OpenSSL, and curl and Schemathesis as clients.

use std::fs;

use anyhow::ensure;
use cluster_tests::cluster::{Cluster, Profile, run};
use weft::api::http::types::Status;

use super::{WEFT, code_block, logged_url, require, shell};

const PAGE: &str = include_str!("../../../docs/reference/http-api.md");
const CLIENT: &str = "--cert client.pem --key client.key";

#[tokio::test]
#[ignore = "needs openssl and schemathesis"]
async fn responses_conform_to_the_openapi_document() -> anyhow::Result<()> {
    require(&["openssl", "schemathesis"])?;
    let mut cluster = configured().await?;
    cluster.init_at(0).await?;
    cluster.create_network(0, "app").await?;
    cluster.create_endpoint(0, "app", "web").await?;
    let put = ["table", "put", "app", "notes", "note", "text"];
    cluster[0].run(&put).await?.done()?;
    let settings = include_str!("schemathesis.toml");
    fs::write(cluster.place().join("schemathesis.toml"), settings)?;

    let url = logged_url(&cluster[0])?;
    // Only each request has a time limit: the generation of the requests is slow on a busy machine.
    let ran = tokio::process::Command::new("schemathesis")
        .args(["run", "--phases", "fuzzing"])
        .arg(format!("{url}/v1/openapi.json"))
        .current_dir(cluster.place())
        .env("no_proxy", "*")
        .output()
        .await?;

    let report = [ran.stdout, ran.stderr].concat();
    ensure!(ran.status.success(), "{}", String::from_utf8_lossy(&report));
    cluster.end().await
}

#[tokio::test]
#[ignore = "needs openssl and curl"]
async fn only_clients_of_the_current_ca_are_served() -> anyhow::Result<()> {
    require(&["openssl", "curl"])?;
    let mut cluster = configured().await?;
    cluster.init_at(0).await?;
    let (place, url) = (cluster.place(), logged_url(&cluster[0])?);
    let get = async |options: &str| {
        let script = format!("curl -sS --cacert ca.pem {options} {url}/v1/status");
        shell(place, &script).await
    };
    let former = "--cert former/client.pem --key former/client.key";

    get(CLIENT).await?.json::<Status>()?;
    shell(place, "mkdir former; mv client.* former")
        .await?
        .done()?;
    create_certificates(&cluster).await?;
    // As PowerShell writes it.
    let text = fs::read_to_string(place.join("server.pem"))?;
    let text = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    fs::write(place.join("server-utf16.pem"), utf16)?;

    for options in ["", former, "--cert server.pem --key server.key"] {
        let ran = get(options).await?;
        ensure!(ran.code != Some(0) && ran.stdout.is_empty(), "{ran:?}");
    }
    fs::remove_file(place.join("server.pem"))?;
    ensure!(get(CLIENT).await?.code != Some(0));
    fs::rename(place.join("server-utf16.pem"), place.join("server.pem"))?;
    get(CLIENT).await?.json::<Status>()?;
    cluster.end().await
}

#[tokio::test]
#[ignore = "needs openssl"]
async fn daemon_does_not_start_without_valid_tls_files() -> anyhow::Result<()> {
    require(&["openssl"])?;
    let cluster = configured().await?;
    let convert = "openssl x509 -in ca.pem -outform der -out ca.der";
    shell(cluster.place(), convert).await?.done()?;

    for (option, file, reason) in [
        ("--api-key", "client.key", "certificate for the key"),
        ("--api-key", "server.pem", "expected a private key"),
        ("--api-cert", "server.key", "expected certificates"),
        ("--api-cert", "absent.pem", "No such file"),
        ("--api-cert", ".", "regular file"),
        ("--api-client-ca", "ca.der", "convert it to PEM"),
    ] {
        let mut up = cluster[0].up();
        up.args(["--init", option]).arg(cluster.place().join(file));
        run(up.into(), b"").await?.refused(2, &[file, reason])?;
    }
    let mut up = cluster[0].up();
    up.arg("--init").env_remove("WEFT_API_CLIENT_CA");
    run(up.into(), b"")
        .await?
        .refused(2, &["--api-client-ca"])?;
    cluster.end().await
}

/// Returns a cluster with one node that is not started yet.
async fn configured() -> anyhow::Result<Cluster> {
    let mut cluster = Cluster::empty(WEFT, Profile::Lan)?;
    cluster.add()?;
    create_certificates(&cluster).await?;
    let address = cluster[0].address().to_string();
    cluster[0].set("WEFT_API", &address);
    for (variable, file) in [
        ("WEFT_API_CERT", "server.pem"),
        ("WEFT_API_KEY", "server.key"),
        ("WEFT_API_CLIENT_CA", "ca.pem"),
    ] {
        let path = cluster.place().join(file);
        cluster[0].set(variable, &path.to_string_lossy());
    }
    Ok(cluster)
}

async fn create_certificates(cluster: &Cluster) -> anyhow::Result<()> {
    let commands = code_block(PAGE, "## TCP with mutual TLS")?;
    let script = format!("IP={}{commands}", cluster[0].address().ip());
    shell(cluster.place(), &script).await?.done()?;
    Ok(())
}
