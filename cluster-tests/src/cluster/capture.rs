//! Captures the packets of a host with `tcpdump`.

use std::{net::IpAddr, path::Path, process::Stdio};

use anyhow::{Context, ensure};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use tempfile::NamedTempFile;
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    process::{Child, Command},
};

/// A running capture.
#[derive(Debug)]
pub struct Capture {
    process: Child,
    file: NamedTempFile,
}

impl Capture {
    /// Captures the packets that an interface sends and receives from now on.
    pub async fn start(namespace: &Path, interface: &str) -> anyhow::Result<Self> {
        let file = NamedTempFile::new()?;
        let mut command = Command::new("nsenter");
        command.arg(format!("--net={}", namespace.display()));
        command.args([
            "tcpdump",
            "--immediate-mode",
            "-s",
            "256",
            "-B",
            "8192",
            "-w",
            "-",
            "-i",
            interface,
        ]);
        command.stdout(file.reopen()?).stderr(Stdio::piped());
        let mut process = command.kill_on_drop(true).spawn()?;
        let mut line = String::new();
        let errors = process.stderr.as_mut().context("no standard error")?;
        let mut errors = BufReader::new(errors);
        errors.read_line(&mut line).await?;
        if line.contains("data link type") {
            // The interface `any` has this further line.
            errors.read_line(&mut line).await?;
        }
        ensure!(line.contains("listening"), "cannot capture packets: {line}");
        Ok(Self { process, file })
    }

    /// Ends the capture. Returns whether it contains the IP header of a packet between these addresses, at any position.
    pub async fn contains(mut self, one: IpAddr, other: IpAddr) -> anyhow::Result<bool> {
        let pid = self.process.id().context("tcpdump has ended")?;
        kill(Pid::from_raw(pid.try_into()?), Signal::SIGINT)?;
        ensure!(self.process.wait().await?.success(), "tcpdump has failed");
        let octets = |ip| match ip {
            IpAddr::V4(ip) => ip.octets().to_vec(),
            IpAddr::V6(ip) => ip.octets().to_vec(),
        };
        let headers = [[one, other], [other, one]].map(|pair| pair.map(octets).concat());
        let packets = std::fs::read(self.file.path())?;
        let mut parts = packets.windows(headers[0].len());
        Ok(parts.any(|part| headers.iter().any(|header| header == part)))
    }
}
