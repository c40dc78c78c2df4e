//! The files of a host: `/etc/weft.toml`, the sockets of root and users, and files that are too long.

use std::process::Command;

use anyhow::ensure;
use cluster_tests::cluster::{CommandOutput, run};

use crate::WEFT;

/// Gives a script its own `/etc`, `/run` and `/var/lib`, with `weft` in the path. `up` starts the daemon.
const HOST: &str = r#"
mount -t tmpfs tmpfs /run; mkdir /run/bin /run/etc /run/work; mount -t tmpfs tmpfs /var/lib
mount -t overlay overlay -o lowerdir=/etc,upperdir=/run/etc,workdir=/run/work /etc
touch /run/bin/weft; mount --bind "$0" /run/bin/weft; PATH=/run/bin:$PATH; ip link set lo up
export WEFT_DOCKER=off WEFT_DATAPLANE=none WEFT_ADVERTISE=127.0.0.1
up() {
    weft up "$@" >/run/log 2>&1 &
    trap "kill $!; wait" EXIT
    until weft status --check >/dev/null 2>&1; do kill -0 $! || { cat /run/log; exit 1; }; sleep 0.1; done
}
"#;

#[tokio::test]
#[ignore = "needs root"]
async fn all_commands_read_the_file_of_the_host() -> anyhow::Result<()> {
    let script = r#"
        printf 'name = "filed"\ndata-dir = "~/node"\nsocket = "/run/own.sock"\n' >/etc/weft.toml
        export HOME=/var/lib WEFT_JOIN=
        weft init
        weft init --data-dir /var/lib/other --name other
        weft cluster recover
        up
        weft status"#;

    let ran = on_host(script).await?;

    for expected in [
        "filed is its first node",
        "weft up --data-dir /var/lib/node\n",
        "other is its first node",
        "node       filed",
    ] {
        ensure!(ran.done()?.contains(expected), "{expected}: {ran:?}");
    }
    Ok(())
}

#[tokio::test]
#[ignore = "needs root"]
async fn member_of_the_group_reaches_the_daemon_from_a_login_session() -> anyhow::Result<()> {
    let script = "
        sed -i /^weft:/d /etc/group; echo weft:x:977: >>/etc/group
        install -m 600 /dev/null /etc/weft.toml
        up --init --name host
        XDG_RUNTIME_DIR=/run/user/1000 setpriv --reuid 1000 --regid 1000 --groups 977 weft status";

    let ran = on_host(script).await?;

    ensure!(ran.done()?.contains("node       host"), "{ran:?}");
    Ok(())
}

#[tokio::test]
#[ignore = "needs root"]
async fn first_start_names_an_interface_of_vmware() -> anyhow::Result<()> {
    let script = "
        mount -t tmpfs tmpfs /sys/class/net; mkdir -p /sys/class/net/ens192/device
        ln -s ../../bus/pci/drivers/vmxnet3 /sys/class/net/ens192/device/driver
        up --init
        until grep -q ^next /run/log; do sleep 0.1; done; cat /run/log";

    let ran = on_host(script).await?;

    ensure!(
        ran.done()?
            .contains("ethtool -K ens192 tx-checksum-ip-generic off"),
        "{ran:?}"
    );
    Ok(())
}

#[tokio::test]
async fn endless_files_are_refused_and_tokens_in_files_are_not_shown() -> anyhow::Result<()> {
    let place = tempfile::tempdir()?;
    std::fs::write(place.path().join("weft.toml"), "token = weft-1-0123-secret")?;
    let node = "--data-dir data --socket socket --listen 127.0.0.1:0 --docker off --dataplane none";

    for (line, cause) in [
        ("up --config /dev/zero", "longer than 1048576 bytes"),
        (
            &format!("up {node} --join 127.0.0.1:1 --token-file /dev/zero"),
            "longer than 1048576 bytes",
        ),
        (
            "docker setup --dns 10.1.0.1 --file /dev/zero",
            "longer than 1048576 bytes",
        ),
        ("up --config weft.toml", "quotation marks are missing"),
    ] {
        let mut command = Command::new(WEFT);
        command.current_dir(place.path()).args(line.split(' '));
        let refused = run(command.into(), b"").await?;

        ensure!(
            refused.stderr.contains(cause) && !refused.stderr.contains("secret"),
            "{refused:?}"
        );
    }
    Ok(())
}

async fn on_host(script: &str) -> anyhow::Result<CommandOutput> {
    let mut command = Command::new("unshare");
    command.args([
        "--mount",
        "--net",
        "sh",
        "-ec",
        &format!("{HOST}{script}"),
        WEFT,
    ]);
    run(command.into(), b"").await
}
