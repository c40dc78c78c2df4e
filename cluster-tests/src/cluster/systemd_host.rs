//! A host with systemd and Docker, under `systemd-nspawn`. It has the kernel of this machine.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::Duration,
};

use anyhow::Context;
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use tempfile::TempDir;

use super::{Namespace, Observation, guest::is_in_guest, inside, run, until, until_within};

const SOURCES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
/// Time limit of a boot, a shutdown and a condition. An emulated machine needs minutes.
const STEP_WITHIN: Duration = Duration::from_mins(5);

/// The host loses its power on drop.
#[derive(Debug)]
pub struct SystemdHost {
    name: String,
    system: PathBuf,
    directory: TempDir,
    /// The namespace with the bridge `br0` to which it is connected.
    switch: PathBuf,
    machine: Option<Child>,
}

impl SystemdHost {
    /// Boots a host with an address in a /24, and with the `.deb` of a program in `/share`. Its gateway has the address 254.
    pub async fn start(
        program: &str,
        name: &str,
        switch: &Namespace,
        address: &str,
    ) -> anyhow::Result<Self> {
        let system = run(
            tokio::process::Command::new(format!("{SOURCES}/.ci/systemd")),
            b"",
        )
        .await?;
        let mut host = Self {
            name: name.to_owned(),
            system: system.done()?.trim().into(),
            directory: tempfile::tempdir()?,
            switch: switch.path(),
            machine: None,
        };
        let etc = host.directory.path().join("changes/etc");
        let (subnet, _) = address.rsplit_once('.').context("no IPv4 address")?;
        fs::create_dir_all(etc.join("systemd/network"))?;
        fs::write(
            etc.join("systemd/network/lan.network"),
            format!(
                "[Match]\nName=eth0\n[Network]\nAddress={address}/24\nGateway={subnet}.254\nLinkLocalAddressing=no\n"
            ),
        )?;
        // Without an id, systemd would enable all services.
        fs::write(
            etc.join("machine-id"),
            fs::read_to_string("/proc/sys/kernel/random/uuid")?.replace('-', ""),
        )?;
        let share = host.directory.path().join("share");
        tokio::try_join!(host.boot(), provide_package(program, &share))?;
        Ok(host)
    }

    /// Builds the package for the hosts in `cluster-tests/guest`, whose emulated processors would need many minutes.
    pub async fn prepare_guest(program: &str) -> anyhow::Result<()> {
        build_package(program, &guest_packages(program)).await
    }

    /// Runs a script as root, up to its first error.
    pub async fn shell(&self, script: &str, variables: &[(&str, &str)]) -> anyhow::Result<String> {
        let mut command = tokio::process::Command::new("nsenter");
        command.args(["--all", "--target", &self.first_process()?.to_string()]);
        command.args(["env", "--ignore-environment", "--chdir=/root", "HOME=/root"]);
        command.arg("PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin");
        command.args(
            variables
                .iter()
                .map(|(name, value)| format!("{name}={value}")),
        );
        command.args(["bash", "-ec", &format!("exec 2>&1\n{script}")]);
        Ok(run(command, b"").await?.done()?.to_owned())
    }

    /// Waits until a script succeeds. An error has the end of Weft's log.
    pub async fn until(&self, script: &str) -> anyhow::Result<String> {
        let check = async || Ok(Observation::Satisfied(self.shell(script, &[]).await?));
        match until_within(STEP_WITHIN, script, check).await {
            Ok(printed) => Ok(printed),
            Err(error) => {
                let log = self.shell("journalctl --unit weft --lines 30", &[]).await;
                Err(error.context(log.unwrap_or_default()))
            }
        }
    }

    /// Returns the value of `DOCKER_HOST` for programs of this machine.
    pub fn engine_socket(&self) -> anyhow::Result<String> {
        Ok(format!(
            "unix:///proc/{}/root/run/docker.sock",
            self.first_process()?
        ))
    }

    /// Waits for the end of a shutdown that a script has begun, and boots the host again.
    pub async fn complete_reboot(&mut self) -> anyhow::Result<()> {
        let machine = self.machine.as_mut().context("the host is off")?;
        until_within(STEP_WITHIN, "the host is off", async || {
            Ok(Observation::when(
                machine.try_wait()?.is_some(),
                String::new,
            ))
        })
        .await?;
        self.boot().await
    }

    async fn boot(&mut self) -> anyhow::Result<()> {
        let console = self.directory.path().join("console");
        let output = File::create(&console)?;
        let mut command = Command::new(format!("{SOURCES}/cluster-tests/systemd-host"));
        command
            .arg(&self.system)
            .arg(self.directory.path())
            .arg(&self.name);
        command
            .stdin(Stdio::null())
            .stdout(output.try_clone()?)
            .stderr(output);
        self.machine = Some(command.spawn()?);
        let started = until("systemd runs", async || {
            self.shell("test -e /run/systemd/private", &[]).await?;
            Ok(Observation::Satisfied(self.first_process()?))
        });
        let init = started
            .await
            .with_context(|| fs::read_to_string(&console).unwrap_or_default())?;
        // The link of the last boot may still exist.
        let link = format!("ip link add p{init} up master br0 type veth peer eth0 netns {init}");
        inside(&self.switch, &["sh", "-ec", &link])?;
        self.until("systemctl is-system-running | grep -x -e running -e degraded")
            .await
            .map(drop)
    }

    /// Returns the process of systemd: the child of `systemd-nspawn`, which the script has started.
    fn first_process(&self) -> anyhow::Result<u32> {
        let script = self.machine.as_ref().context("the host is off")?.id();
        let nspawn = child_named(script, "systemd-nspawn")?;
        child_named(nspawn, "systemd|systemd-shutdow")
    }
}

impl Drop for SystemdHost {
    fn drop(&mut self) {
        if let Ok(init) = self.first_process() {
            // It may have ended meanwhile.
            let _ = kill(Pid::from_raw(init.cast_signed()), Signal::SIGKILL);
            let _ = self.machine.as_mut().map(Child::wait);
        }
    }
}

fn child_named(parent: u32, pattern: &str) -> anyhow::Result<u32> {
    let mut pgrep = Command::new("pgrep");
    pgrep.args(["--parent", &parent.to_string(), "--exact", pattern]);
    let found = String::from_utf8(pgrep.output()?.stdout)?;
    found
        .trim()
        .parse()
        .with_context(|| format!("{pattern} does not run"))
}

async fn provide_package(program: &str, directory: &Path) -> anyhow::Result<()> {
    if !is_in_guest() {
        return build_package(program, directory).await;
    }
    let mut copy = tokio::process::Command::new("cp");
    copy.arg("--recursive")
        .arg(guest_packages(program).join("."))
        .arg(directory);
    fs::create_dir_all(directory)?;
    run(copy, b"").await?.done().map(drop)
}

fn guest_packages(program: &str) -> PathBuf {
    Path::new(program).with_file_name("guest-packages")
}

async fn build_package(program: &str, directory: &Path) -> anyhow::Result<()> {
    let mut build = tokio::process::Command::new(format!("{SOURCES}/packaging/build"));
    build.env("WEFT", program).env("WEFT_FORMATS", "deb");
    build.env("WEFT_PACKAGES", directory);
    build.env("DPKG_DEB_COMPRESSOR_TYPE", "none");
    run(build, b"").await?.done().map(drop)
}
