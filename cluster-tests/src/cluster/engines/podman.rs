//! Podman on a host, beside its Docker engine. Needs the root file system of `.ci/engines`.

use super::EngineHost;
use crate::cluster::IMAGE;

/// Links the plugin as the documentation does, and keeps all state in the directory of the host. A reboot removes `run`.
const CONFIGURE: &str = r#"
mkdir -p bin /etc/containers && ln -sf "$PROGRAM" bin/weft
eval "$LINK"
cat >/etc/containers/containers.conf <<END
[containers]
default_ulimits = ["nofile=20000:20000", "nproc=32768:32768"]
[engine]
cgroup_manager = "cgroupfs"
events_logger = "file"
runtime = "runc"
tmp_dir = "$PWD/run/libpod"
lock_type = "file"
END
printf '[storage]\ndriver = "vfs"\nrunroot = "%s/run/containers"\ngraphroot = "%s/containers"\n' "$PWD" "$PWD" >/etc/containers/storage.conf
podman import --quiet --change 'ENV PATH=/bin' "$ARCHIVE" "$IMAGE""#;

/// Gives the host its own copies of the fixed directories in `/run`, once after each boot.
const MOUNT: &str = "for name in runc netns containers; do
    [ -d run/own-$name ] || { mkdir -p run/own-$name /run/$name && mount --bind run/own-$name /run/$name; }
done";

impl EngineHost {
    /// Configures Podman, and imports the image of the tests.
    pub async fn install_podman(&self) -> anyhow::Result<()> {
        let page = include_str!("../../../../docs/guides/runtimes.md").lines();
        let link: Vec<&str> = page
            .filter(|line| line.contains("libexec/netavark") && !line.contains('`'))
            .collect();
        let archive = self.directory.with_file_name("image.tar");
        let variables = [
            ("PROGRAM", &*self.program.to_string_lossy()),
            ("LINK", &link.join("\n")),
            ("ARCHIVE", &archive.to_string_lossy()),
            ("IMAGE", IMAGE),
        ];
        self.shell(CONFIGURE, &variables).await.map(drop)
    }

    /// Runs a script with commands of Podman, and the command of a container in `$COMMAND`.
    pub async fn podman(&self, script: &str, command: &str) -> anyhow::Result<String> {
        let socket = self.client.socket().to_string_lossy();
        let variables = [
            ("WEFT_SOCKET", &*socket),
            ("PODMAN_IGNORE_CGROUPSV1_WARNING", "1"),
            ("COMMAND", command),
        ];
        self.shell(&format!("{MOUNT}\n{script}"), &variables).await
    }
}
