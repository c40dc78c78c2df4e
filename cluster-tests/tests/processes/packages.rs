//! The scripts of the Debian package, with Debian's helpers and a `systemctl` that records its calls.

use std::process::Command;

use cluster_tests::cluster::run;

const SCRIPT: &str = r#"
mount -t tmpfs tmpfs /run; mkdir -p /run/systemd/system /run/bin /run/sbin /run/work
mount -t overlay overlay -o lowerdir=/usr/sbin,upperdir=/run/sbin,workdir=/run/work /usr/sbin
program() { rm -f "$1"; printf '#!/bin/sh\n%s\n' "$2" >"$1"; chmod +x "$1"; }
program /run/bin/systemctl 'case "$*" in *is-enabled*) echo enabled;; *restart*|*stop*|*disable*) echo "$*" >>/run/calls; exit 1;; esac'
program /run/bin/weft ''
PATH=/run/bin:$PATH
for policy in 101 0; do
    program /usr/sbin/policy-rc.d "exit $policy"
    echo "policy $policy" >>/run/calls
    sh "$0/postinst" configure 0.2.0
    sh "$0/prerm" remove
done >&2
grep -oE 'policy.*|restart|stop|disable' /run/calls"#;

#[tokio::test]
#[ignore = "needs root and Debian"]
async fn scripts_obey_the_policy_survive_failures_and_keep_the_unit_enabled() -> anyhow::Result<()>
{
    let scripts = concat!(env!("CARGO_MANIFEST_DIR"), "/../packaging/deb");
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-ec", SCRIPT, scripts]);

    let ran = run(command.into(), b"").await?;

    assert_eq!(ran.done()?, "policy 101\npolicy 0\nrestart\nstop\n");
    Ok(())
}
