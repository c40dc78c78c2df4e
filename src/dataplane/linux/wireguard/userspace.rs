//! Starts and configures the WireGuard process.

use std::{io, path::Path, process::Stdio};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::UnixStream,
    process::Command,
    time::timeout,
};
use weft_wireguard::control::{ControlRequest, DeviceStatus, MESSAGE_MAX, StartConfig, TIMEOUT};

/// Starts the process, and waits until it has created its interface.
pub(super) async fn start(start: &StartConfig) -> io::Result<()> {
    // This path also works after an upgrade has replaced the program's file.
    let mut command = Command::new("/proc/self/exe");
    command
        .arg0("weft")
        .arg(weft_wireguard::ARGUMENT)
        .env_clear()
        .current_dir("/");
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null());
    let mut child = command.spawn()?;
    let pipes = child.stdin.take().zip(child.stdout.take());
    let (mut input, output) = pipes.ok_or(io::ErrorKind::BrokenPipe)?;
    let mut line = String::new();
    let started = async {
        input.write_all(&serde_json::to_vec(start)?).await?;
        drop(input);
        BufReader::new(output).read_line(&mut line).await
    };
    timeout(TIMEOUT, started).await??;
    match line.as_str() {
        "\n" => Ok(()),
        "" => Err(io::Error::other("the WireGuard process has ended")),
        error => Err(io::Error::other(error.trim())),
    }
}

/// Sends a request, and returns its response. Kills a process that does not respond.
pub(super) async fn request(
    socket: &Path,
    request: &ControlRequest,
) -> io::Result<Option<DeviceStatus>> {
    let mut process = None;
    let exchange = async {
        let mut stream = UnixStream::connect(socket).await?;
        process = stream.peer_cred()?.pid().filter(|pid| *pid > 0);
        stream.write_all(&serde_json::to_vec(request)?).await?;
        stream.shutdown().await?;
        let mut response = Vec::new();
        stream.take(MESSAGE_MAX).read_to_end(&mut response).await?;
        Ok(serde_json::from_slice(&response)?)
    };
    // Two halves, so that a pause of the daemon itself is not taken for one of the process.
    let mut exchange = Box::pin(exchange);
    for _half in 0..2 {
        if let Ok(done) = timeout(TIMEOUT / 2, &mut exchange).await {
            return done;
        }
    }
    drop(exchange);
    if let Some(process) = process {
        // It keeps the port from its successor. It may have ended.
        let _ = kill(Pid::from_raw(process), Signal::SIGKILL);
    }
    Err(io::Error::new(
        io::ErrorKind::TimedOut,
        "the process weft-wireguard does not respond",
    ))
}
