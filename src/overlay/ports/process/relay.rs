//! Passes the data of a connection in both directions. All connections share one buffer and one pipe, so only a connection with a slow
//! reader has memory of its own.

use std::{
    cell::{Cell, RefCell},
    io,
    net::Shutdown,
    os::fd::OwnedFd,
    pin::pin,
};

use rustix::pipe::{PipeFlags, SpliceFlags, fcntl_setpipe_size, pipe_with, splice};
use socket2::SockRef;
use tokio::{io::Interest, net::TcpStream, task::coop::consume_budget};

/// Bytes that are copied at once. A connection that has more continues through the pipe, without a copy.
const BUFFER_SIZE: usize = 16 << 10;
const PIPE_SIZE: usize = 512 << 10;
/// Maximum number of bytes for all slow readers together. Beyond it, the pipe is not used, so each gets at most [`BUFFER_SIZE`].
const PENDING_MAX: usize = 32 << 20;

pub(super) struct Relay {
    buffer: RefCell<Box<[u8]>>,
    /// Empty whenever a task waits.
    pipe_output: OwnedFd,
    pipe_input: OwnedFd,
    pending: Cell<usize>,
}

/// Data that was read, and that the receiver does not take yet.
struct PendingData<'a> {
    bytes: Vec<u8>,
    total: &'a Cell<usize>,
}

/// Why one direction of a connection has ended.
enum DirectionEnd {
    /// The sender has closed it.
    Closed,
    /// The sender has reset the connection.
    SenderFailed,
    /// The receiver has reset the connection. Its last data may still be unread.
    ReceiverFailed,
}

/// A peer has reset the connection, or is unreachable.
pub(super) struct ConnectionFailed;

impl Relay {
    pub(super) fn new() -> io::Result<Self> {
        let (pipe_output, pipe_input) = pipe_with(PipeFlags::NONBLOCK | PipeFlags::CLOEXEC)?;
        // A smaller pipe only needs more system calls.
        let _ = fcntl_setpipe_size(&pipe_input, PIPE_SIZE);
        Ok(Self {
            buffer: RefCell::new(vec![0; BUFFER_SIZE].into()),
            pipe_output,
            pipe_input,
            pending: Cell::new(0),
        })
    }

    /// Runs until both peers have closed the connection.
    pub(super) async fn run(
        &self,
        client: &TcpStream,
        backend: &TcpStream,
    ) -> Result<(), ConnectionFailed> {
        let mut requests = pin!(self.copy(client, backend));
        let mut responses = pin!(self.copy(backend, client));
        let (end, [sender, receiver], other) = tokio::select! {
            biased;
            end = &mut requests => (end, [client, backend], responses),
            end = &mut responses => (end, [backend, client], requests),
        };
        match end {
            DirectionEnd::Closed => {
                // If the receiver has reset the connection, the other direction finds that.
                let _ = SockRef::from(receiver).shutdown(Shutdown::Write);
                tokio::select! {
                    biased;
                    end = other => matches!(end, DirectionEnd::Closed).then_some(()).ok_or(ConnectionFailed),
                    () = until_error(sender) => Err(ConnectionFailed),
                }
            }
            DirectionEnd::SenderFailed => Err(ConnectionFailed),
            DirectionEnd::ReceiverFailed => {
                other.await;
                Err(ConnectionFailed)
            }
        }
    }

    async fn copy(&self, sender: &TcpStream, receiver: &TcpStream) -> DirectionEnd {
        let mut is_bulk = false;
        loop {
            if std::future::poll_fn(|context| sender.poll_read_ready(context))
                .await
                .is_err()
            {
                return DirectionEnd::SenderFailed;
            }
            let moved = if is_bulk && self.pending.get() < PENDING_MAX {
                self.splice_once(sender, receiver, &mut is_bulk)
            } else {
                self.copy_once(sender, receiver, &mut is_bulk)
            };
            let bytes = match moved {
                Ok(bytes) => bytes,
                Err(end) => return end,
            };
            if !bytes.is_empty()
                && Box::pin(PendingData::new(bytes, &self.pending).write(receiver))
                    .await
                    .is_err()
            {
                return DirectionEnd::ReceiverFailed;
            }
        }
    }

    /// Returns the bytes that the receiver has not taken.
    fn copy_once(
        &self,
        sender: &TcpStream,
        receiver: &TcpStream,
        is_bulk: &mut bool,
    ) -> Result<Vec<u8>, DirectionEnd> {
        let mut buffer = self.buffer.borrow_mut();
        let length = match sender.try_read(&mut buffer) {
            Ok(0) => return Err(DirectionEnd::Closed),
            Ok(length) => length,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(Vec::new()),
            Err(_) => return Err(DirectionEnd::SenderFailed),
        };
        *is_bulk = length == buffer.len();
        match receiver.try_write(&buffer[..length]) {
            Ok(written) => Ok(buffer[written..length].to_vec()),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                Ok(buffer[..length].to_vec())
            }
            Err(_) => Err(DirectionEnd::ReceiverFailed),
        }
    }

    /// The same through the pipe. A splice also stops at urgent data, so only a later read finds the end of the data.
    fn splice_once(
        &self,
        sender: &TcpStream,
        receiver: &TcpStream,
        is_bulk: &mut bool,
    ) -> Result<Vec<u8>, DirectionEnd> {
        let flags = SpliceFlags::MOVE | SpliceFlags::NONBLOCK;
        let length = match splice(sender, None, &self.pipe_input, None, PIPE_SIZE, flags) {
            Ok(0) | Err(rustix::io::Errno::AGAIN) => {
                *is_bulk = false;
                return Ok(Vec::new());
            }
            Ok(length) => length,
            Err(_) => return Err(DirectionEnd::SenderFailed),
        };
        let written = splice(&self.pipe_output, None, receiver, None, length, flags);
        let mut rest = vec![0; length - written.unwrap_or_default()];
        let is_emptied =
            rest.is_empty() || rustix::io::read(&self.pipe_output, &mut rest) == Ok(rest.len());
        // Another connection would get the data.
        assert!(is_emptied, "cannot empty the pipe");
        match written {
            Ok(_) | Err(rustix::io::Errno::AGAIN) => Ok(rest),
            Err(_) => Err(DirectionEnd::ReceiverFailed),
        }
    }
}

impl<'a> PendingData<'a> {
    fn new(bytes: Vec<u8>, total: &'a Cell<usize>) -> Self {
        total.set(total.get() + bytes.len());
        Self { bytes, total }
    }

    async fn write(self, receiver: &TcpStream) -> io::Result<()> {
        let mut rest = &self.bytes[..];
        while !rest.is_empty() {
            receiver.writable().await?;
            match receiver.try_write(rest) {
                Ok(written) => rest = &rest[written..],
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => consume_budget().await,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

impl Drop for PendingData<'_> {
    fn drop(&mut self) {
        self.total.set(self.total.get() - self.bytes.len());
    }
}

async fn until_error(stream: &TcpStream) {
    // An error of the runtime also ends the connection.
    let _ = stream.ready(Interest::ERROR).await;
}
