//! The underlay: the interface that has the address of the local VTEP, and its changes.
//!
//! While the network cable is unplugged, the kernel retries the ARP request for each other node once a second. After it
//! is plugged in, the unresolved neighbour entries are deleted, so that the kernel sends new requests immediately.

use std::{
    net::IpAddr,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
};

use rtnetlink::packet_route::{RouteNetlinkMessage, link::LinkFlags};
use tokio::{sync::Notify, task::JoinSet};
use weft_core::overlay::Underlay;

use crate::{
    DataplaneError,
    core::model::Vtep,
    linux::kernel::{address, link, neighbour, netlink::Netlink, notifications},
};

/// Detects changes of the interface that was last found.
pub(crate) struct UnderlayWatch {
    interface: Arc<AtomicU32>,
    /// The address of the VTEP, which never changes.
    address: Arc<OnceLock<IpAddr>>,
    has_changed: Arc<Notify>,
    /// Whether the interface has reported a carrier since it was last looked up.
    plugged_in: Arc<AtomicBool>,
    _listener: JoinSet<()>,
}

impl UnderlayWatch {
    /// Starts to listen in the namespace of the calling thread.
    pub(crate) fn start() -> std::io::Result<Self> {
        let (interface, has_changed) = (Arc::<AtomicU32>::default(), Arc::<Notify>::default());
        let plugged_in = Arc::<AtomicBool>::default();
        let (of, reported, plug) = (interface.clone(), has_changed.clone(), plugged_in.clone());
        let underlay = interface.clone();
        let address = Arc::<OnceLock<IpAddr>>::default();
        let vtep = address.clone();
        let is_relevant = move |link| link == underlay.load(Ordering::Relaxed);
        let listener = notifications::listen(is_relevant, move |message| {
            let interface = of.load(Ordering::Relaxed);
            let Some(message) = message else {
                reported.notify_one();
                return;
            };
            if concerns(message, interface, vtep.get()) {
                plug.fetch_or(reports_carrier(message, interface), Ordering::Relaxed);
                reported.notify_one();
            }
        })?;
        Ok(Self {
            interface,
            address,
            has_changed,
            plugged_in,
            _listener: listener,
        })
    }

    /// Finds the interface with the address. Behind NAT, no interface has it.
    pub(crate) async fn find(
        &self,
        host: &Netlink,
        vtep: Vtep,
    ) -> Result<Option<Underlay>, DataplaneError> {
        self.address.get_or_init(|| vtep.0);
        let addresses = address::list(host).await?;
        let has_it = addresses
            .iter()
            .find(|(_, prefix)| prefix.0.addr() == vtep.0);
        let Some((index, _)) = has_it else {
            return Ok(None);
        };
        self.interface.store(*index, Ordering::Relaxed);
        let found = link::find_index(host, *index).await?;
        if self.plugged_in.swap(false, Ordering::Relaxed)
            && let Err(error) = neighbour::forget_unresolved(host, *index).await
        {
            tracing::warn!(%error, "cannot delete unresolved neighbour entries: other nodes may stay unreachable for another second");
        }
        Ok(Some(Underlay {
            vtep,
            is_own: true,
            mtu: found
                .filter(|link| !link.is_loopback)
                .map_or(Underlay::MTU, |link| link.mtu),
        }))
    }

    /// Waits until the underlay may have changed.
    pub(crate) async fn changed(&self) {
        self.has_changed.notified().await;
    }
}

/// Returns whether a notification may affect the underlay. The address of the VTEP may be added to any interface.
fn concerns(message: &RouteNetlinkMessage, interface: u32, vtep: Option<&IpAddr>) -> bool {
    if let RouteNetlinkMessage::NewLink(link) | RouteNetlinkMessage::DelLink(link) = message {
        return link.header.index == interface;
    }
    if let RouteNetlinkMessage::DelAddress(address) = message {
        return address.header.index == interface;
    }
    matches!(message, RouteNetlinkMessage::NewAddress(new) if address::own(new).as_ref() == vtep)
}

fn reports_carrier(message: &RouteNetlinkMessage, interface: u32) -> bool {
    matches!(message, RouteNetlinkMessage::NewLink(link)
        if link.header.index == interface && link.header.flags.contains(LinkFlags::LowerUp))
}
