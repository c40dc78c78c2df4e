//! The systemd unit, and the scripts of the Debian package.

use std::process::Command;

use cluster_tests::cluster::run;

use crate::WEFT;

const UNIT: &str = include_str!("../../../packaging/weft.service");
/// Settings for which systemd creates no mount namespace; see systemd.exec(5). Check that before you add one.
const WITHOUT_MOUNT_NAMESPACE: [&str; 29] = [
    "After",
    "Before",
    "CapabilityBoundingSet",
    "Description",
    "DeviceAllow",
    "DevicePolicy",
    "Documentation",
    "ExecStart",
    "KillMode",
    "LockPersonality",
    "MemoryDenyWriteExecute",
    "NoNewPrivileges",
    "OOMPolicy",
    "OOMScoreAdjust",
    "Restart",
    "RestartPreventExitStatus",
    "RestartSec",
    "RestrictAddressFamilies",
    "RestrictNamespaces",
    "RestrictRealtime",
    "RestrictSUIDSGID",
    "StartLimitIntervalSec",
    "SystemCallArchitectures",
    "SystemCallErrorNumber",
    "SystemCallFilter",
    "Type",
    "WantedBy",
    "Wants",
    "WatchdogSec",
];

/// Runs the scripts with Debian's helpers and a `systemctl` that records its calls.
const SCRIPT: &str = r#"
mount -t tmpfs tmpfs /run; mkdir -p /run/systemd/system /run/bin /run/sbin /run/work
mount -t overlay overlay -o lowerdir=/usr/sbin,upperdir=/run/sbin,workdir=/run/work /usr/sbin
program() { rm -f "$1"; printf '#!/bin/sh\n%s\n' "$2" >"$1"; chmod +x "$1"; }
program /run/bin/systemctl 'case "$*" in *is-enabled*) echo enabled;; *restart*|*stop*|*disable*) echo "$*" >>/run/calls; exit 1;; esac'
# The real program would clean this machine.
[ ! -e /usr/bin/weft ] || mount --bind /bin/true /usr/bin/weft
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

#[test]
fn unit_has_no_setting_that_implies_a_mount_namespace() {
    let lines = UNIT.lines().filter(|line| !line.starts_with('#'));

    for (setting, _) in lines.filter_map(|line| line.split_once('=')) {
        assert!(WITHOUT_MOUNT_NAMESPACE.contains(&setting), "{setting}");
    }
}

#[test]
#[ignore = "needs root, systemd-nspawn, busybox, ip and nft"]
fn daemon_does_its_job_with_the_privileges_of_the_unit() -> anyhow::Result<()> {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../packaging/test-unit");

    let ran = Command::new(script).arg(WEFT).output()?;

    let printed = [ran.stdout, ran.stderr].concat();
    anyhow::ensure!(
        ran.status.success(),
        "{}",
        String::from_utf8_lossy(&printed)
    );
    Ok(())
}
