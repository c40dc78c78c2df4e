//! Requests to the kernel in one network namespace, and their errors.
//!
//! The kernel executes a request during the system call that sends it, so the response can be read immediately. Compared to the
//! connection of [`rtnetlink`], which builds the messages, a request wakes up no other task, several changes need one system call,
//! and an idle connection has no task and no buffer.
//!
//! **Invariant:** each request begins with an empty socket, so it does not depend on how the previous one ended.

use std::{io, ops::ControlFlow};

use bytes::BytesMut;
use rtnetlink::{
    packet_core::{
        NLM_F_ACK, NLM_F_CREATE, NLM_F_DUMP, NLM_F_EXCL, NLM_F_REPLACE, NLM_F_REQUEST,
        NetlinkBuffer, NetlinkDeserializable, NetlinkMessage, NetlinkPayload, NetlinkSerializable,
    },
    packet_route::RouteNetlinkMessage,
    sys::{Socket, SocketAddr, protocols::NETLINK_ROUTE},
};
use tokio::{sync::Mutex, task::yield_now};

use crate::{DataplaneError, core::model::NetworkId};

/// Maximum number of changes in one system call. Their errors fit into the default receive buffer.
const BATCH: usize = 64;
/// Alignment of requests in bytes (`NLMSG_ALIGNTO`).
const ALIGNMENT: usize = 4;
/// Maximum length of the kernel's responses.
pub(crate) const RESPONSE_MAX: usize = 32 * 1024;

/// A connection to the kernel for one network namespace.
pub(crate) struct Netlink(Mutex<NetlinkSocket>);

struct NetlinkSocket {
    socket: Socket,
    /// The sequence number of the last request.
    number: u32,
}

/// The change of one kernel object.
#[derive(Debug)]
pub(crate) struct NetlinkChange {
    message: RouteNetlinkMessage,
    flags: u16,
    /// The error that means that the desired state already exists.
    accepted: Option<i32>,
}

impl NetlinkChange {
    /// Creates an object that does not exist.
    pub(crate) fn create(object: RouteNetlinkMessage) -> Self {
        Self::new(object, NLM_F_CREATE | NLM_F_EXCL)
    }

    /// Creates or replaces an object.
    pub(crate) fn replace(object: RouteNetlinkMessage) -> Self {
        Self::new(object, NLM_F_CREATE | NLM_F_REPLACE)
    }

    /// Changes or deletes an existing object, depending on the type of the message.
    pub(crate) fn existing(object: RouteNetlinkMessage) -> Self {
        Self::new(object, 0)
    }

    fn new(message: RouteNetlinkMessage, flags: u16) -> Self {
        Self {
            message,
            flags,
            accepted: None,
        }
    }

    /// Treats this error number as success, because the desired state already exists.
    #[must_use]
    pub(crate) fn accept(mut self, errno: i32) -> Self {
        self.accepted = Some(errno);
        self
    }
}

impl Netlink {
    /// Opens a connection in the namespace of the calling thread.
    pub(crate) fn open() -> io::Result<Self> {
        let socket = Socket::new(NETLINK_ROUTE)?;
        // A missing response is an error, and does not block the thread.
        socket.set_non_blocking(true)?;
        Ok(Self(Mutex::new(NetlinkSocket { socket, number: 0 })))
    }

    /// Executes a change.
    pub(crate) async fn execute(&self, change: NetlinkChange) -> io::Result<()> {
        let executed = self.execute_all(vec![change]).await;
        executed.map_err(|(_only, error)| error)
    }

    /// Executes changes in this order. Returns the first error and the number of its change; later changes may have been executed.
    pub(crate) async fn execute_all(
        &self,
        changes: Vec<NetlinkChange>,
    ) -> Result<(), (usize, io::Error)> {
        let mut changes = changes.into_iter();
        let mut executed = 0;
        loop {
            let batch: Vec<NetlinkChange> = changes.by_ref().take(BATCH).collect();
            let count = batch.len();
            let outcome = self.0.lock().await.execute(batch);
            outcome.map_err(|(number, error)| (executed + number, error))?;
            executed += count;
            if changes.len() == 0 {
                return Ok(());
            }
            yield_now().await;
        }
    }

    /// Returns one object.
    pub(crate) async fn get(&self, asked: RouteNetlinkMessage) -> io::Result<RouteNetlinkMessage> {
        let mut found = None;
        let request = vec![NetlinkChange::existing(asked)];
        let answered = self
            .0
            .lock()
            .await
            .request(request, |part| found = Some(part));
        answered.map_err(|(_only, error)| error)?;
        found.ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    /// Requests a list and calls `take` for each element. The future can be dropped before the end of the list.
    ///
    /// The elements are decoded one after the other, because a decoded link takes about 20 kB.
    pub(crate) async fn list(
        &self,
        what: &'static str,
        asked: RouteNetlinkMessage,
        mut take: impl FnMut(RouteNetlinkMessage),
    ) -> Result<(), DataplaneError> {
        let mut connection = self.0.lock().await;
        let listed = async {
            connection.start_list(asked)?;
            while connection.read_list(&mut take)?.is_continue() {
                yield_now().await;
            }
            Ok(())
        };
        listed.await.map_err(refused(what))
    }

    /// Returns the number of requests.
    #[cfg(test)]
    pub(crate) async fn count(&self) -> u32 {
        self.0.lock().await.number
    }
}

impl NetlinkSocket {
    fn execute(&mut self, changes: Vec<NetlinkChange>) -> Result<(), (usize, io::Error)> {
        self.request(changes, drop)
    }

    /// Sends requests in one system call, and calls `take` for each object in the responses.
    fn request(
        &mut self,
        requests: Vec<NetlinkChange>,
        mut take: impl FnMut(RouteNetlinkMessage),
    ) -> Result<(), (usize, io::Error)> {
        let Some(last) = requests.len().checked_sub(1) else {
            return Ok(());
        };
        let first = self.number.wrapping_add(1);
        let mut accepted = Vec::new();
        let mut bytes = Vec::new();
        for (number, request) in requests.into_iter().enumerate() {
            // The kernel always reports errors, so one acknowledgement is enough.
            let acknowledge = if number == last { NLM_F_ACK } else { 0 };
            accepted.push(request.accepted);
            self.write(&mut bytes, request.message, request.flags | acknowledge);
        }
        let mut failure = None;
        self.send(&bytes).map_err(|error| (0, error))?;
        loop {
            let response = self.receive().map_err(|error| (last, error))?;
            for message in messages(&response, |_| true) {
                let number = message.header.sequence_number.wrapping_sub(first);
                let Some((number, accepted)) = usize::try_from(number)
                    .ok()
                    .and_then(|number| Some((number, accepted.get(number)?)))
                else {
                    continue;
                };
                if let NetlinkPayload::InnerMessage(part) = message.payload {
                    take(part);
                } else if let NetlinkPayload::Error(response) = message.payload {
                    let errno = -response.raw_code();
                    if errno != 0 && *accepted != Some(errno) && failure.is_none() {
                        failure = Some((number, response.to_io()));
                    }
                    if number == last {
                        return failure.map_or(Ok(()), Err);
                    }
                }
            }
        }
    }

    fn start_list(&mut self, asked: RouteNetlinkMessage) -> io::Result<()> {
        let mut bytes = Vec::new();
        self.write(&mut bytes, asked, NLM_F_DUMP);
        self.send(&bytes)
    }

    /// Reads the next part of the list. Breaks at its end.
    fn read_list(&self, mut take: impl FnMut(RouteNetlinkMessage)) -> io::Result<ControlFlow<()>> {
        let part = self.receive()?;
        for message in messages(&part, |_| true) {
            if let NetlinkPayload::InnerMessage(element) = message.payload {
                take(element);
            } else if let NetlinkPayload::Done(done) = message.payload {
                return match done.code {
                    0 => Ok(ControlFlow::Break(())),
                    code => Err(io::Error::from_raw_os_error(code.abs())),
                };
            } else if let NetlinkPayload::Error(response) = message.payload {
                return Err(response.to_io());
            }
        }
        Ok(ControlFlow::Continue(()))
    }

    /// Appends a request with the next sequence number.
    fn write(&mut self, bytes: &mut Vec<u8>, message: RouteNetlinkMessage, flags: u16) {
        self.number = self.number.wrapping_add(1);
        let mut message = NetlinkMessage::from(message);
        message.header.flags = NLM_F_REQUEST | flags;
        message.header.sequence_number = self.number;
        message.finalize();
        let start = bytes.len();
        let end = start + message.buffer_len();
        bytes.resize(end.next_multiple_of(ALIGNMENT), 0);
        message.serialize(&mut bytes[start..end]);
    }

    fn send(&self, bytes: &[u8]) -> io::Result<()> {
        self.discard_unread()?;
        let kernel = SocketAddr::new(0, 0);
        self.socket.send_to(bytes, &kernel, 0).map(drop)
    }

    /// Discards the responses to a request that was dropped or has failed. The kernel queues the next part of a list during each
    /// read, so an empty socket has no unfinished list.
    fn discard_unread(&self) -> io::Result<()> {
        loop {
            match self.receive() {
                Ok(_unread) => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                Err(error) => return Err(error),
            }
        }
    }

    fn receive(&self) -> io::Result<BytesMut> {
        let mut bytes = BytesMut::with_capacity(RESPONSE_MAX);
        self.socket.recv_from(&mut bytes, 0)?;
        Ok(bytes)
    }
}

/// Sends a request of any protocol on a socket of its own, and returns the parts of the response.
pub(crate) fn single_request<M: NetlinkSerializable + NetlinkDeserializable>(
    protocol: isize,
    mut message: NetlinkMessage<M>,
    flags: u16,
) -> io::Result<Vec<M>> {
    message.header.flags = NLM_F_REQUEST | flags;
    message.finalize();
    let mut bytes = vec![0; message.buffer_len()];
    message.serialize(&mut bytes);
    let socket = Socket::new(protocol)?;
    socket.set_non_blocking(true)?;
    socket.send_to(&bytes, &SocketAddr::new(0, 0), 0)?;
    let mut parts = Vec::new();
    loop {
        let (response, _kernel) = socket.recv_from_full()?;
        for message in messages::<M>(&response, |_| true) {
            if let NetlinkPayload::InnerMessage(part) = message.payload {
                parts.push(part);
            } else if let NetlinkPayload::Error(error) = message.payload
                && error.code.is_some()
            {
                return Err(error.to_io());
            } else {
                return Ok(parts);
            }
        }
    }
}

/// Decodes messages. Skips unknown types, and messages for which `is_relevant` returns false.
pub(crate) fn messages<M: NetlinkDeserializable>(
    mut bytes: &[u8],
    is_relevant: impl Fn(&[u8]) -> bool,
) -> impl Iterator<Item = NetlinkMessage<M>> {
    let each = std::iter::from_fn(move || {
        let length = NetlinkBuffer::new_checked(bytes).ok()?.length();
        let (message, rest) = bytes.split_at_checked(length.try_into().ok()?)?;
        bytes = rest;
        Some(message)
    });
    each.filter(move |message| is_relevant(message))
        .filter_map(|message| NetlinkMessage::deserialize(message).ok())
}

/// Returns the kernel's error number, or 0 for other errors.
pub(crate) fn errno(error: &io::Error) -> i32 {
    error.raw_os_error().unwrap_or_default()
}

/// Like [`refused`], but a missing device or bridge is reported as removed by another program.
pub(crate) fn refused_in(
    network: NetworkId,
    what: impl Into<String>,
) -> impl FnOnce(io::Error) -> DataplaneError {
    move |error| match errno(&error) {
        libc_errno::ENODEV => DataplaneError::LinkGone(network),
        _ => refused(what)(error),
    }
}

/// The kernel error numbers that the data plane handles.
pub(crate) mod libc_errno {
    use nix::errno::Errno;

    pub(in crate::linux) const ENOENT: i32 = Errno::ENOENT as i32;
    pub(in crate::linux) const ESRCH: i32 = Errno::ESRCH as i32;
    pub(in crate::linux) const EEXIST: i32 = Errno::EEXIST as i32;
    pub(in crate::linux) const ENODEV: i32 = Errno::ENODEV as i32;
    pub(in crate::linux) const EADDRINUSE: i32 = Errno::EADDRINUSE as i32;
    pub(in crate::linux) const EADDRNOTAVAIL: i32 = Errno::EADDRNOTAVAIL as i32;
}

pub(crate) fn refused(what: impl Into<String>) -> impl FnOnce(io::Error) -> DataplaneError {
    move |error| DataplaneError::Refused {
        what: what.into(),
        reason: error.to_string(),
    }
}
