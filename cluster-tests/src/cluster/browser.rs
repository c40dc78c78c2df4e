//! Headless Chromium, controlled through its DevTools protocol on a pipe, and the server of `weft web`.

use std::process::Stdio;

use anyhow::{Context, ensure};
use nix::{
    sys::signal::{Signal, killpg},
    unistd::Pid,
};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    process::{Child, ChildStdin, ChildStdout, Command},
    time::timeout,
};

use super::until::{DEADLINE, Observation, until};

/// The browser resolves no name, so it reaches only the loopback address.
const START: &str = "exec chromium-headless-shell --no-sandbox --disable-gpu --no-proxy-server --disable-background-networking \
    --host-resolver-rules='MAP * ~NOTFOUND, EXCLUDE 127.0.0.1' --window-size=1200,760 --user-data-dir=\"$1\" \
    --remote-debugging-pipe 3<&0 4>&1 </dev/null >/dev/null 2>&1";

const NETWORK_CHANGED: &str = "net::ERR_NETWORK_CHANGED";

/// A browser with one page. It is killed on drop.
pub struct Browser {
    process: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
    session: Value,
    calls: u64,
    /// Whether the browser has cancelled a request because an address of this machine has changed.
    has_cancelled: bool,
    _profile: TempDir,
}

/// Starts a command that serves the page, with `--json`. Returns its process and the address of the page.
pub async fn serve_page(command: impl Into<Command>) -> anyhow::Result<(Child, String)> {
    let mut process = command
        .into()
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    let mut lines = BufReader::new(process.stdout.as_mut().context("no output")?).lines();
    loop {
        let line = timeout(DEADLINE, lines.next_line()).await??;
        let line: Value = serde_json::from_str(&line.context("no address was printed")?)?;
        if let Some(url) = line["url"].as_str() {
            return Ok((process, url.to_owned()));
        }
    }
}

impl Browser {
    /// Starts the browser with an empty page.
    pub async fn start() -> anyhow::Result<Self> {
        let profile = tempfile::tempdir()?;
        let mut command = Command::new("sh");
        command
            .args(["-c", START, "sh"])
            .arg(profile.path())
            .process_group(0);
        let mut process = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let mut browser = Self {
            input: process.stdin.take().context("no input")?,
            output: BufReader::new(process.stdout.take().context("no output")?),
            process,
            session: Value::Null,
            calls: 0,
            has_cancelled: false,
            _profile: profile,
        };
        let page = browser
            .call("Target.createTarget", json!({"url": "about:blank"}))
            .await?;
        let page = json!({"targetId": page["targetId"], "flatten": true});
        browser.session = browser.call("Target.attachToTarget", page).await?["sessionId"].take();
        Ok(browser)
    }

    /// Opens an address, and waits until its files are loaded.
    ///
    /// Chromium cancels new connections when an address of this machine changes, as it does when another test starts a container.
    /// Only then is the page loaded again.
    pub async fn open(&mut self, url: &str) -> anyhow::Result<()> {
        self.call("Network.enable", json!({})).await?;
        self.call("Page.navigate", json!({ "url": url })).await?;
        until("the page is loaded", async || {
            let state = self.evaluate("document.readyState").await?;
            if std::mem::take(&mut self.has_cancelled) {
                self.call("Page.reload", json!({})).await?;
                return Ok(Observation::NotYet(NETWORK_CHANGED.to_owned()));
            }
            Ok(Observation::when(state == "complete", || state.to_string()))
        })
        .await?;
        self.call("Network.disable", json!({})).await.map(drop)
    }

    /// Returns the value of an expression, or of its promise.
    pub async fn evaluate(&mut self, expression: &str) -> anyhow::Result<Value> {
        let asked = json!({"expression": expression, "returnByValue": true, "awaitPromise": true});
        let mut answer = self.call("Runtime.evaluate", asked).await?;
        ensure!(
            answer["exceptionDetails"].is_null(),
            "{expression}: {answer}"
        );
        Ok(answer["result"]["value"].take())
    }

    /// Waits until the page shows all these texts.
    pub async fn until_shown(&mut self, texts: &[&str]) -> anyhow::Result<()> {
        until(&format!("the page shows {texts:?}"), async || {
            let shown = self.evaluate("document.body.innerText").await?;
            let shown = shown.as_str().unwrap_or_default();
            let has_all = texts.iter().all(|text| shown.contains(text));
            Ok(Observation::when(has_all, || shown.to_owned()))
        })
        .await
    }

    /// Presses the keys of a text.
    pub async fn type_text(&mut self, text: &str) -> anyhow::Result<()> {
        for key in text.chars() {
            let pressed = json!({"type": "keyDown", "key": key, "text": key});
            self.call("Input.dispatchKeyEvent", pressed).await?;
        }
        Ok(())
    }

    /// Calls a method of the protocol.
    pub async fn call(&mut self, method: &str, parameters: Value) -> anyhow::Result<Value> {
        self.calls += 1;
        let mut request = json!({"id": self.calls, "method": method, "params": parameters});
        if !self.session.is_null() {
            request["sessionId"] = self.session.clone();
        }
        self.input
            .write_all(format!("{request}\0").as_bytes())
            .await?;
        loop {
            let mut message = Vec::new();
            timeout(DEADLINE, self.output.read_until(0, &mut message)).await??;
            ensure!(message.pop().is_some(), "the browser has ended");
            let mut message: Value = serde_json::from_slice(&message)?;
            // The page itself repeats its requests for data.
            self.has_cancelled |= message["params"]["errorText"] == NETWORK_CHANGED
                && message["params"]["type"] != "Fetch";
            if message["id"] == self.calls {
                ensure!(message["error"].is_null(), "{method}: {message}");
                return Ok(message["result"].take());
            }
        }
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        if let Some(pid) = self.process.id().and_then(|pid| pid.try_into().ok()) {
            // It may have ended.
            let _ = killpg(Pid::from_raw(pid), Signal::SIGKILL);
        }
    }
}
