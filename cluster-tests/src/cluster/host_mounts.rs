//! The mount namespace of a host with a Docker engine.

use std::{
    io::{BufRead, BufReader},
    path::Path,
    process::{Child, Stdio},
};

use anyhow::ensure;

use super::Namespace;

/// The environment variable with a directory that contains the root file system of another engine; see `.ci/engines`.
const ENGINE_ROOT: &str = "WEFT_ENGINE_ROOT";

/// Creates a mount namespace with a separate plugin directory and without the machine's containerd, so that the engine
/// starts its own. The host's `/etc/resolv.conf` is the file of this name in its directory.
pub(super) fn keep_mounts(
    namespace: &Namespace,
    directory: &Path,
    program: &Path,
) -> anyhow::Result<Child> {
    let at = directory.display();
    let change_root = change_root(directory, program);
    let script = format!(
        "{change_root} mkdir -p {at}/plugins {at}/run {at}/containerd {at}/rundocker/plugins /run/docker /run/containerd &&
         mount --bind {at}/rundocker /run/docker &&
         mount --bind {at}/plugins /run/docker/plugins &&
         mount --bind {at}/containerd /run/containerd &&
         (test -e {at}/resolv.conf || cp /etc/resolv.conf {at}) && mount --bind {at}/resolv.conf /etc/resolv.conf &&
         echo done && exec sleep infinity"
    );
    let mut command = namespace.enter();
    command.args(["unshare", "--mount", "--propagation", "private"]);
    command.args(["sh", "-c", &script]);
    command.stdin(Stdio::null()).stdout(Stdio::piped());
    let mut child = command.spawn()?;
    let mut text = String::new();
    if let Some(output) = child.stdout.take() {
        BufReader::new(output).read_line(&mut text)?;
    }
    ensure!(text == "done\n", "cannot create the mount namespace");
    Ok(child)
}

/// Returns the commands that replace the root file system by that in [`ENGINE_ROOT`], if it is set. The files of the host, the
/// program and the tools beside that root keep their paths.
fn change_root(directory: &Path, program: &Path) -> String {
    let Some(root) = std::env::var_os(ENGINE_ROOT).filter(|root| !root.is_empty()) else {
        return String::new();
    };
    let (root, at) = (root.to_string_lossy(), directory.display());
    let program = program.parent().unwrap_or(program).display();
    let layers = format!("lowerdir={root},upperdir={at}/changes,workdir={at}/work");
    format!(
        "mkdir -p {at}/changes {at}/work {at}/root && mount -t overlay -o {layers} overlay {at}/root &&
         for shared in /proc /sys /dev /run /tmp {program} $(dirname {root}); do
             mkdir -p {at}/root$shared && mount --rbind $shared {at}/root$shared || exit
         done &&
         cd {at}/root && mkdir -p former && pivot_root . former && cd / && umount -l former &&"
    )
}
