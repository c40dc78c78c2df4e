//! Starts and configures the WireGuard process.

use std::{fs, io, os::unix::fs::MetadataExt, path::Path, process::Stdio};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::UnixStream,
    process::Command,
    sync::OnceCell,
    time::timeout,
};
use weft_wireguard::control::{ControlRequest, DeviceStatus, MESSAGE_MAX, StartConfig, TIMEOUT};

/// The device and the inode of a program's file.
type ProgramFile = (u64, u64);

/// A process that an earlier program has left. It is looked for once, because this program starts all later ones.
#[derive(Default)]
pub(in crate::linux) struct FormerProcess(OnceCell<Option<(i32, ProgramFile)>>);

impl FormerProcess {
    /// Returns its id while it runs. Its socket is beside the directory `namespaces`.
    pub(in crate::linux) async fn find(&self, namespaces: &Path) -> Option<i32> {
        let found = self.0.get_or_init(async || {
            let socket = namespaces.with_file_name(super::SOCKET_FILE);
            let stream = UnixStream::connect(socket).await.ok()?;
            let pid = stream.peer_cred().ok()?.pid()?;
            let program = program_of(pid)?;
            (program != program_of("self")?).then_some((pid, program))
        });
        let (pid, program) = (*found.await)?;
        (program_of(pid)? == program).then_some(pid)
    }
}

fn program_of(process: impl std::fmt::Display) -> Option<ProgramFile> {
    let file = fs::metadata(format!("/proc/{process}/exe")).ok()?;
    Some((file.dev(), file.ino()))
}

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
