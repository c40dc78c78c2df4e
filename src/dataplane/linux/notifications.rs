//! Notifications of the kernel about changes in a network namespace.

use std::{io, time::Duration};

use rtnetlink::{
    MulticastGroup,
    packet_core::{NetlinkBuffer, NetlinkPayload},
    packet_route::RouteNetlinkMessage,
    sys::{AsyncSocket, AsyncSocketExt, SocketAddr, TokioSocket, protocols::NETLINK_ROUTE},
};
use tokio::task::JoinSet;

use super::netlink::messages;

/// Pause after an error of the socket.
const PAUSE: Duration = Duration::from_millis(100);
/// The subscribed notifications, to detect changes by other programs.
const GROUPS: [MulticastGroup; 4] = [
    MulticastGroup::Link,
    MulticastGroup::Neigh,
    MulticastGroup::Ipv4Ifaddr,
    MulticastGroup::Ipv6Ifaddr,
];

/// Calls `handle` for each change in the namespace of the calling thread, until the returned set is dropped. `None` means that
/// notifications were lost because there were too many. Changes of a link are only decoded if `is_relevant` returns true for its
/// index: they are long, and a new link causes several.
pub(super) fn listen(
    is_relevant: impl Fn(u32) -> bool + Send + 'static,
    handle: impl Fn(Option<&RouteNetlinkMessage>) + Send + 'static,
) -> io::Result<JoinSet<()>> {
    listen_to(&GROUPS, is_relevant, handle)
}

/// As [`listen`], for other kinds of objects.
pub(super) fn listen_to(
    groups: &[MulticastGroup],
    is_relevant: impl Fn(u32) -> bool + Send + 'static,
    handle: impl Fn(Option<&RouteNetlinkMessage>) + Send + 'static,
) -> io::Result<JoinSet<()>> {
    let mut socket = TokioSocket::new(NETLINK_ROUTE)?;
    let groups = groups
        .iter()
        .fold(0, |all, group| all | 1 << (*group as u32 - 1));
    socket.socket_mut().bind(&SocketAddr::new(0, groups))?;
    let is_relevant = move |message: &[u8]| link_index(message).is_none_or(&is_relevant);
    let mut tasks = JoinSet::new();
    tasks.spawn(async move {
        loop {
            match socket.recv_from_full().await {
                Ok((bytes, _kernel)) => {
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

/// Returns the index of the link that a message describes.
fn link_index(message: &[u8]) -> Option<u32> {
    // The numbers and the structure are those of the kernel's `rtnetlink.h`.
    const NEW_LINK: u16 = 16;
    const DEL_LINK: u16 = 17;
    let message = NetlinkBuffer::new_checked(message).ok()?;
    if !matches!(message.message_type(), NEW_LINK | DEL_LINK) {
        return None;
    }
    let index = message.payload().get(4..8)?;
    index.try_into().ok().map(u32::from_ne_bytes)
}
