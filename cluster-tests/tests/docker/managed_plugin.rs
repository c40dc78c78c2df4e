//! The example driver as a managed plugin of two engines.

use anyhow::ensure;
use cluster_tests::cluster::{Engines, Observation, until};
use serde_json::{Value, json};

use super::WEFT;

const NAME: &str = "acme/wire_net:1.0";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, Docker and python3"]
async fn managed_plugin_with_vendor_and_tag_serves_two_hosts() -> anyhow::Result<()> {
    let mut engines = Engines::start(WEFT, 2).await?;
    engines.start_weft().await?;
    let config = json!({
        "entrypoint": ["/usr/bin/python3", "/wire.py", "/run/docker/plugins/wire.sock"],
        "interface": {"socket": "wire.sock", "types": ["docker.networkdriver/1.0", "weft.tabledriver/1.0"]},
        "network": {"type": "host"},
        "mounts": [{"source": "/usr", "destination": "/usr", "type": "bind", "options": ["rbind", "ro"]}],
    });
    let script = r#"mkdir -p wire/rootfs && cd wire && printf %s "$CONFIG" >config.json && printf %s "$DRIVER" >rootfs/wire.py
        ln -s usr/lib usr/lib64 rootfs && docker plugin create "$NAME" . && docker plugin enable "$NAME""#;
    for host in engines.hosts() {
        let variables = [
            ("DOCKER_HOST", &*host.engine_socket()),
            ("CONFIG", &config.to_string()),
            (
                "DRIVER",
                include_str!("../../../docs/examples/drivers/wire.py"),
            ),
            ("NAME", NAME),
        ];
        host.shell(script, &variables).await?;
    }
    let (first, second) = (&engines.hosts()[0], &engines.hosts()[1]);
    let id = first
        .docker(&["plugin", "inspect", "--format", "{{.Id}}", NAME])
        .await?;

    for (network, driver) in [("app", NAME), ("by-id", id.done()?.trim())] {
        let created: Value = first
            .weft(&["--json", "network", "create", network, "--driver", driver])
            .await?
            .json()?;
        first
            .weft(&["endpoint", "create", network, "web", "--join"])
            .await?
            .done()?;

        assert_eq!(created["driver"], NAME);
        until(
            "the plugin of the other host explains the entry",
            async || {
                let shown = second
                    .weft(&["endpoint", "inspect", network, "web"])
                    .await?;
                Ok(Observation::when(shown.stdout.contains("port: "), || {
                    format!("{shown:?}")
                }))
            },
        )
        .await?;
    }
    for command in [
        &["driver", "inspect", NAME][..],
        &["plugin", "inspect", NAME],
        &["network", "ls"],
    ] {
        let shown = second.weft(command).await?;
        ensure!(shown.done()?.contains(NAME), "{shown:?}");
    }
    let unknown = first
        .weft(&["network", "create", "x", "--ipam-driver", "acme/pools:2"])
        .await?;
    unknown.refused(4, &["no driver acme/pools:2"])?;
    engines.end()
}
