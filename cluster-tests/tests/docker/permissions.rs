//! Permissions with two projects, former Compose files and renamed containers.

use anyhow::ensure;
use cluster_tests::cluster::{EngineHost, Engines, IMAGE, Observation, until};
use serde_json::json;

use super::{WEFT, instructions::until_status, step, until_driver};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, Docker and Compose"]
async fn other_projects_and_former_files_gain_no_permission() -> anyhow::Result<()> {
    let mut engines = Engines::start(WEFT, 1).await?;
    engines.start_weft().await?;
    let host = &engines.hosts()[0];

    step(former_file_does_not_restore_a_permission(host)).await?;
    step(audit_separates_two_projects(host)).await?;
    engines.end()
}

/// The name of this module selects the root file system with Podman.
mod podman {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs root, Docker and Podman"]
    async fn permissions_follow_a_rename_while_the_daemon_is_away() -> anyhow::Result<()> {
        let mut engines = Engines::start(WEFT, 1).await?;
        engines.start_weft().await?;
        let host = engines.host(0);
        host.install_podman().await?;
        let run = "podman network create --driver weft --opt weft.policy=enforce app
            podman run --detach --network app --name db --label weft.allow=web:80 box httpd -f -h /www
            podman run --detach --network app --name web box sleep 900
            podman run --detach --network app --name next box sleep 900";
        host.podman(run, "").await?;
        until_answer(host, "web", "hello from web").await?;
        until_answer(host, "next", "refused").await?;

        host.kill_weft()?;
        host.podman("podman rename web retired; podman rename next web", "")
            .await?;
        host.start_weft(&[])?;
        host.until_up().await?;

        until_answer(host, "web", "hello from web").await?;
        until_answer(host, "retired", "refused").await?;
        host.podman("podman rm --force --time 0 db web retired", "")
            .await?;
        engines.end()
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs root, Docker and Podman"]
    async fn containers_that_are_older_than_the_policy_follow_renames() -> anyhow::Result<()> {
        let mut engines = Engines::start(WEFT, 1).await?;
        engines.start_weft().await?;
        let host = engines.host(0);
        host.install_podman().await?;
        let run = "sed -i '/^events_logger/s/file/none/' /etc/containers/containers.conf
            for name in app back; do podman network create --driver weft $name; done
            podman run --detach --network app --name db --label weft.allow=web:80 box httpd -f -h /www
            podman run --detach --network app --name web --label weft.ports=80 box sleep 900
            podman run --detach --rm --network app --network back --name next box sleep 900";
        host.podman(run, "").await?;
        let enforce = [
            "network",
            "update",
            "app",
            "--option",
            "weft.policy=enforce",
        ];
        host.weft(&enforce).await?.done()?;
        until_answer(host, "next", "refused").await?;

        let swap = "podman rename web old; podman rename next web; podman rename old next";
        for name_in_back in ["web", "next"] {
            host.podman(swap, "").await?;

            until_answer(host, "web", "hello from web").await?;
            until_answer(host, "next", "refused").await?;
            until("the open network has the new name", async || {
                let all = host.client().network("back").await?.endpoints;
                let has_name = all
                    .iter()
                    .any(|endpoint| endpoint.name.as_str() == name_in_back);
                Ok(Observation::when(has_name, || format!("{all:?}")))
            })
            .await?;
        }
        let status = host.weft(&["status"]).await?.stdout;
        ensure!(!status.contains("podman rename"), "{status}");

        let list = "containers/vfs-containers/volatile-containers.json";
        host.shell(&format!("mv {list} hidden"), &[]).await?;
        until_status(host, "container next in network app do not follow").await?;
        host.shell(&format!("mv hidden {list}"), &[]).await?;
        host.podman("podman rm --all --force --time 0", "").await?;
        engines.end()
    }

    async fn until_answer(host: &EngineHost, client: &str, text: &str) -> anyhow::Result<()> {
        let request = format!("podman exec {client} wget -qO- http://db./ 2>&1 || true");
        until(&format!("{client} gets {text:?}"), async || {
            let answer = host.podman(&request, "").await?;
            Ok(Observation::when(answer.contains(text), || answer))
        })
        .await
    }
}

async fn former_file_does_not_restore_a_permission(host: &EngineHost) -> anyhow::Result<()> {
    let file = |allow: &str, subnet: &str| {
        let options = json!({"weft.policy": "enforce", "weft.allow": allow});
        let ipam = json!({"driver": "weft", "config": [{"subnet": subnet}]});
        let network = json!({"driver": "weft", "ipam": ipam, "driver_opts": options});
        let idle = json!({"image": IMAGE, "command": "sleep 900", "stop_signal": "KILL"});
        json!({"services": {"idle": idle}, "networks": {"default": network}}).to_string()
    };

    for allow in ["debug, proxy", "proxy", "debug, proxy"] {
        let file = file(allow, "10.9.0.0/24");
        host.compose("shop", &file, "up --detach").await?;
        host.compose("shop", &file, "down").await?;
    }
    let resized = file("debug, proxy", "10.9.0.0/23");
    ensure!(host.compose("shop", &resized, "up --detach").await.is_err());

    let network = host.client().network("shop_default").await?.network;
    ensure!(network.options["weft.allow"] == "proxy", "{network:?}");
    let option = "weft.allow=debug, proxy";
    until_status(host, option).await?;
    host.weft(&["network", "update", "shop_default", "--option", option])
        .await?
        .done()?;
    ensure!(!host.weft(&["status"]).await?.stdout.contains(option));
    Ok(())
}

async fn audit_separates_two_projects(host: &EngineHost) -> anyhow::Result<()> {
    host.weft(&["network", "create", "shared", "-o", "weft.policy=audit"])
        .await?
        .done()?;
    until_driver(host, "shared", "weft").await?;
    let run = format!("run --detach --network shared --name db {IMAGE} httpd -f -h /www");
    host.docker(&Vec::from_iter(run.split(' '))).await?.done()?;

    for project in ["blog", "cloud"] {
        let networks = json!({"shared": {"aliases": [format!("{project}-app")]}});
        let app = json!({"image": IMAGE, "command": "sleep 900", "networks": networks});
        let file = json!({"services": {"app": app}, "networks": {"shared": {"external": true}}});
        for command in ["up --detach", "exec -T app wget -qO- http://db/"] {
            host.compose(project, &file.to_string(), command).await?;
        }
    }
    host.weft(&["service", "create", "shared", "app"])
        .await?
        .done()?;

    until("each project has its own permission", async || {
        let denied = host.weft(&["policy", "denied", "shared"]).await?.stdout;
        let has_label = denied.contains("\"blog-app:80, cloud-app:80\"");
        Ok(Observation::when(has_label, || denied))
    })
    .await?;
    let metrics = host.client().metrics().await?;
    for line in [
        r#"weft_policy_denied_flows_total{network="shop_default"} 0"#,
        r#"weft_policy_denied_flows_total{network="shared"} 2"#,
        r#"weft_service_ready_backends{network="shared",service="app"} 2"#,
    ] {
        ensure!(metrics.contains(line), "{line}\n{metrics}");
    }
    host.weft(&["service", "rm", "shared", "app"])
        .await?
        .done()?;
    ensure!(!host.client().metrics().await?.contains("service=\"app\""));
    host.docker(&["rm", "--force", "db", "blog_app_1", "cloud_app_1"])
        .await?
        .done()
        .map(drop)
}
