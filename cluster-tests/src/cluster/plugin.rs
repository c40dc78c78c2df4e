//! The example plugins in Python, which run as separate processes.

use std::{
    io::{Read, Write},
    os::unix::net::UnixStream,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use anyhow::Context;
use serde_json::Value;

use super::{Node, Observation, until};

/// Returns the Python interpreter, or an error if it is not installed.
pub fn python() -> anyhow::Result<PathBuf> {
    let python = PathBuf::from("python3");
    let ran = Command::new(&python).arg("--version").output();
    ran.context("python3 is not installed")?;
    Ok(python)
}

/// A running example plugin of a node. Dropping it kills the process.
#[derive(Debug)]
pub struct Plugin {
    child: Child,
    socket: PathBuf,
}

impl Plugin {
    /// Starts the plugin with the given script name in the node's network namespace.
    pub async fn start(
        python: &Path,
        node: &Node,
        name: &str,
        more: &[PathBuf],
    ) -> anyhow::Result<Self> {
        let plugin = Self::spawn(python, node, "../docs/examples/drivers", name, more)?;
        let pid = plugin.child.id();
        plugin
            .until("the plugin responds", |state| state["pid"] == pid)
            .await?;
        Ok(plugin)
    }

    /// Starts a plugin from `cluster-tests/plugins`. It has no [`Self::state`].
    pub async fn start_of_tests(python: &Path, node: &Node, name: &str) -> anyhow::Result<Self> {
        let plugin = Self::spawn(python, node, "plugins", name, &[])?;
        let listens =
            async || Ok(UnixStream::connect(&plugin.socket).map(|_| Observation::Satisfied(()))?);
        until("the plugin listens", listens).await?;
        Ok(plugin)
    }

    fn spawn(
        python: &Path,
        node: &Node,
        directory: &str,
        name: &str,
        more: &[PathBuf],
    ) -> anyhow::Result<Self> {
        let socket = node.plugin_dir().join(format!("{name}.sock"));
        let scripts = Path::new(env!("CARGO_MANIFEST_DIR")).join(directory);
        let mut command = node.on_host(python);
        command
            .arg("-B")
            .arg(scripts.join(format!("{name}.py")))
            .arg(&socket);
        let child = command.args(more).stdin(Stdio::null()).spawn()?;
        Ok(Self { child, socket })
    }

    /// Returns its process id.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Returns the path of its socket.
    pub fn socket(&self) -> &Path {
        &self.socket
    }

    /// Returns the plugin's state as JSON.
    pub fn state(&self) -> anyhow::Result<Value> {
        let mut stream = UnixStream::connect(&self.socket)?;
        stream.write_all(b"GET /state HTTP/1.0\r\n\r\n")?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer)?;
        let (_, body) = answer.split_once("\r\n\r\n").context("no body")?;
        Ok(serde_json::from_str(body)?)
    }

    /// Waits until the plugin's state satisfies a condition.
    pub async fn until(&self, what: &str, wanted: impl Fn(&Value) -> bool) -> anyhow::Result<()> {
        until(what, async || {
            let state = self.state()?;
            Ok(Observation::when(wanted(&state), || state.to_string()))
        })
        .await
    }
}

impl Drop for Plugin {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
