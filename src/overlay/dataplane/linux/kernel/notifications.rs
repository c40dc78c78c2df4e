//! Notifications of the kernel about changes in a network namespace.

use std::{collections::BTreeSet, io, os::fd::AsFd, time::Duration};

use nix::libc;
use rtnetlink::{
    MulticastGroup,
    packet_core::{NetlinkBuffer, NetlinkPayload},
    packet_route::RouteNetlinkMessage,
    sys::{Socket, SocketAddr, protocols::NETLINK_ROUTE},
};
use socket2::{SockFilter, SockRef};
use tokio::{
    net::UdpSocket,
    task::{JoinSet, coop::consume_budget},
};

use super::netlink::{RESPONSE_MAX, messages};

/// Pause after an error of the socket.
const PAUSE: Duration = Duration::from_millis(100);
/// Maximum number of notifications that are read together.
const BATCH: usize = 64;
/// The subscribed notifications, to detect changes by other programs.
const GROUPS: [MulticastGroup; 4] = [
    MulticastGroup::Link,
    MulticastGroup::Neigh,
    MulticastGroup::Ipv4Ifaddr,
    MulticastGroup::Ipv6Ifaddr,
];

/// Calls `handle` for each change in the namespace of the calling thread, until the returned set is dropped. `None` means that
/// notifications were lost because there were too many. Changes of a link are only decoded if `is_relevant` returns true for its
/// index: they are long. New neighbour and forwarding entries are not reported.
pub(crate) fn listen(
    is_relevant: impl Fn(u32) -> bool + Send + 'static,
    handle: impl Fn(Option<&RouteNetlinkMessage>) + Send + 'static,
) -> io::Result<JoinSet<()>> {
    listen_to(&GROUPS, is_relevant, handle)
}

/// As [`listen`], for other kinds of objects.
pub(crate) fn listen_to(
    groups: &[MulticastGroup],
    is_relevant: impl Fn(u32) -> bool + Send + 'static,
    handle: impl Fn(Option<&RouteNetlinkMessage>) + Send + 'static,
) -> io::Result<JoinSet<()>> {
    let mut socket = Socket::new(NETLINK_ROUTE)?;
    socket.set_non_blocking(true)?;
    if let Err(error) = drop_new_neighbours(&socket) {
        tracing::debug!(%error, "cannot filter notifications, reading all of them");
    }
    let groups = groups
        .iter()
        .fold(0, |all, group| all | 1 << (*group as u32 - 1));
    socket.bind(&SocketAddr::new(0, groups))?;
    // Reading works as for any datagram socket.
    let socket = UdpSocket::from_std(socket.as_fd().try_clone_to_owned()?.into())?;
    let is_relevant = move |message: &[u8]| link_index(message).is_none_or(&is_relevant);
    let mut tasks = JoinSet::new();
    tasks.spawn(async move {
        loop {
            consume_budget().await;
            match next_batch(&socket).await {
                Ok(batch) => {
                    let bytes = without_outdated(batch).concat();
                    for message in messages(&bytes, &is_relevant) {
                        if let NetlinkPayload::InnerMessage(message) = &message.payload {
                            handle(Some(message));
                        }
                    }
                }
                Err(error) => {
                    tracing::debug!(%error, "lost notifications of the kernel");
                    handle(None);
                    // Prevents a busy loop if the error is permanent.
                    tokio::time::sleep(PAUSE).await;
                }
            }
        }
    });
    Ok(tasks)
}

/// Lets the kernel drop notifications about new neighbour and forwarding entries. Each endpoint of another node causes two.
fn drop_new_neighbours(socket: &Socket) -> io::Result<()> {
    /// Offset of the type in a netlink header.
    const TYPE: u32 = 4;
    // Filters read numbers as big endian.
    let new_neighbour = libc::RTM_NEWNEIGH.to_be().into();
    let program = [
        (libc::BPF_LD | libc::BPF_H | libc::BPF_ABS, 0, TYPE),
        (libc::BPF_JMP | libc::BPF_JEQ, 1, new_neighbour),
        (libc::BPF_RET, 0, u32::MAX),
        (libc::BPF_RET, 0, 0),
    ];
    let program = program.map(|(code, skip, value)| SockFilter::new(code as u16, skip, 0, value));
    SockRef::from(socket).attach_filter(&program)
}

/// Waits for notifications, and reads them.
async fn next_batch(socket: &UdpSocket) -> io::Result<Vec<Vec<u8>>> {
    socket.readable().await?;
    let (mut batch, mut buffer) = (Vec::new(), Vec::with_capacity(RESPONSE_MAX));
    while batch.len() < BATCH {
        buffer.clear();
        match socket.try_recv_buf(&mut buffer) {
            Ok(_length) => batch.push(buffer.clone()),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
            Err(error) => return Err(error),
        }
    }
    Ok(batch)
}

/// Keeps only the last notification about each link, which contains its state. A new link causes several.
fn without_outdated(mut batch: Vec<Vec<u8>>) -> Vec<Vec<u8>> {
    let mut links = BTreeSet::new();
    batch.reverse();
    batch.retain(|message| link_index(message).is_none_or(|link| links.insert(link)));
    batch.reverse();
    batch
}

/// Returns the index of the link that a message describes.
fn link_index(message: &[u8]) -> Option<u32> {
    let message = NetlinkBuffer::new_checked(message).ok()?;
    if !matches!(
        message.message_type(),
        libc::RTM_NEWLINK | libc::RTM_DELLINK
    ) {
        return None;
    }
    // The payload starts with `struct ifinfomsg`.
    let index = message.payload().get(4..8)?;
    index.try_into().ok().map(u32::from_ne_bytes)
}
