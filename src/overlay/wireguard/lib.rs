//! WireGuard in userspace, for kernels without it. The protocol is that of the crate `gotatun`.
//!
//! It runs in a process of its own, so that packets flow while the daemon restarts. The daemon configures it through a
//! [socket](control). The process ends when its interface or that socket is removed. It has no privileges once both exist.

pub mod control;
mod forward;
mod offloads;
mod peers;
mod udp;

use std::{
    convert::Infallible,
    io::{self, Write},
    sync::{Arc, mpsc},
    thread,
    time::Duration,
};

use tun_rs::{DeviceBuilder, SyncDevice};
use weft_privileges::CapabilitySet;

use self::{
    control::{Listener, StartConfig},
    offloads::Offloads,
    peers::PeerTable,
    udp::BatchSocket,
};

/// The argument with which the program calls [`run`].
pub const ARGUMENT: &str = "wireguard-process";

/// Interval at which the timers of the protocol are checked.
const TICK: Duration = Duration::from_millis(250);
/// Maximum number of packets that wait for encryption. The kernel drops further ones.
const QUEUE: u32 = 4_096;

/// What the threads share.
struct Device {
    tun: SyncDevice,
    socket: BatchSocket,
    peers: PeerTable,
    control: Listener,
    offloads: Offloads,
}

/// Runs the process: reads [`StartConfig`] from standard input, and writes one line to standard output. The line is empty if the interface
/// was created, and otherwise contains the error.
pub fn run() -> io::Result<()> {
    let opened = Device::open(serde_json::from_reader(io::stdin())?);
    let error = opened.as_ref().err().map(ToString::to_string);
    writeln!(io::stdout(), "{}", error.unwrap_or_default())?;
    let device = Arc::new(opened?);
    // Without one of its threads, the interface would drop packets forever. If the process ends, the daemon starts another one.
    std::panic::set_hook(Box::new(|_| std::process::abort()));
    let (end, ended) = mpsc::channel();
    for task in [
        forward::encrypt,
        forward::decrypt,
        control::serve,
        run_timers,
    ] {
        let (device, end) = (device.clone(), end.clone());
        thread::Builder::new().spawn(move || end.send(task(&device)))?;
    }
    let Err(error) = ended.recv().map_err(io::Error::other)?;
    Err(error)
}

/// Creates a TUN interface. It exists until the result is dropped.
fn create_tun(name: &str) -> io::Result<SyncDevice> {
    let tun = DeviceBuilder::new().name(name).enable(false).offload(true);
    let tun = tun.tx_queue_len(QUEUE).build_sync()?;
    tun.set_nonblocking(true)?;
    Ok(tun)
}

impl Device {
    fn open(start: StartConfig) -> io::Result<Self> {
        // Signals of the daemon's terminal must not end this process.
        nix::unistd::setsid()?;
        nix::sys::prctl::set_name(c"weft-wireguard")?;
        let offloads = Offloads::of_this_kernel();
        let device = Self {
            socket: BatchSocket::bind(start.port, offloads.segments_on_send)?,
            tun: create_tun(&start.interface)?,
            control: Listener::bind(start.socket)?,
            peers: PeerTable::new(&start.key, start.advertised),
            offloads,
        };
        weft_privileges::restrict(CapabilitySet::empty(), None)?;
        Ok(device)
    }

    /// Sends the handshakes and keep-alive packets that are due.
    fn send_due(&self) {
        let mut datagrams = Vec::new();
        self.peers.handle_timeout(&mut datagrams);
        self.socket.send(&mut datagrams);
    }
}

fn run_timers(device: &Device) -> io::Result<Infallible> {
    loop {
        thread::sleep(TICK);
        device.control.check_exists()?;
        device.send_due();
    }
}
