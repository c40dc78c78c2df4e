//! A node of memberlist: a write is a user message that every receiver forwards, up to the protocol's transmit limit.

use std::{
    borrow::Cow,
    net::SocketAddr,
    sync::{Arc, PoisonError, atomic::AtomicUsize},
    time::Duration,
};

use bytes::Bytes;
use memberlist::{
    Broadcast, Memberlist, Options,
    delegate::{CompositeDelegate, NodeDelegate, VoidDelegate},
    net::NetTransportOptions,
    proto::MaybeResolvedAddress,
    queue::TransmitLimitedQueue,
    tokio::{TokioNetTransport, TokioSocketAddrResolver, TokioTcp},
};
use smol_str::SmolStr;
use tokio::time::sleep;
use tracing_mutex::stdsync::Mutex;

use super::{Peer, Settings, address};
use crate::{arrivals::Arrivals, payload};

type Net = TokioNetTransport<SmolStr, TokioSocketAddrResolver, TokioTcp>;
type NetOptions = NetTransportOptions<SmolStr, TokioSocketAddrResolver, TokioTcp>;
type Void = VoidDelegate<SmolStr, SocketAddr>;
type Delegate = CompositeDelegate<SmolStr, SocketAddr, Void, Void, Void, Void, Arc<Gossip>, Void>;

/// Maximum overhead of a user message in a packet, in bytes.
const MESSAGE_OVERHEAD: usize = 8;
/// Pause after a join that has failed.
const JOIN_AGAIN_AFTER: Duration = Duration::from_secs(1);

/// A node.
pub struct MemberlistPeer {
    list: Memberlist<Net, Delegate>,
    gossip: Arc<Gossip>,
}

impl Peer for MemberlistPeer {
    async fn start(
        settings: Settings,
        number: u16,
        seeds: u16,
        arrivals: &Arc<Arrivals>,
    ) -> anyhow::Result<Self> {
        let options = match settings {
            Settings::Default => Options::lan(),
            Settings::Fast { every, to } => Options::lan()
                .with_gossip_interval(every)
                .with_gossip_nodes(to),
        };
        let mut net = NetOptions::new(SmolStr::new(format!("node-{number}")));
        net.add_bind_address(address(number));
        let population = Arc::new(AtomicUsize::new(arrivals.nodes()));
        let gossip = Arc::new(Gossip {
            node: number.into(),
            arrivals: Arc::clone(arrivals),
            newest: Mutex::new(0),
            queue: TransmitLimitedQueue::new(options.retransmit_mult(), population),
        });
        let delegate = CompositeDelegate::new().with_node_delegate(Arc::clone(&gossip));
        let list = Memberlist::with_delegate(delegate, net, options).await?;
        // One earlier node is enough, and a join to each seed would exchange all members with it.
        let seed = || MaybeResolvedAddress::resolved(address((number / 2).min(seeds - 1)));
        while number > 0 && list.join(seed()).await.is_err() {
            sleep(JOIN_AGAIN_AFTER).await;
        }
        Ok(Self { list, gossip })
    }

    async fn known(&self) -> usize {
        self.list.num_online_members().await
    }

    async fn write(&self, payload: String) -> anyhow::Result<()> {
        self.gossip.take(payload.as_bytes()).await;
        Ok(())
    }
}

/// Handles the user messages of a node. Each message replaces all earlier ones.
struct Gossip {
    node: usize,
    arrivals: Arc<Arrivals>,
    newest: Mutex<u64>,
    queue: TransmitLimitedQueue<Message, Arc<AtomicUsize>>,
}

impl Gossip {
    /// Processes a message and forwards it if it is new.
    async fn take(&self, message: &[u8]) {
        let Some(round) = payload::round(message) else {
            return;
        };
        let is_new = {
            let mut newest = self.newest.lock().unwrap_or_else(PoisonError::into_inner);
            let is_new = *newest < round;
            *newest = round.max(*newest);
            is_new
        };
        if is_new {
            let message = Message(Bytes::copy_from_slice(message));
            self.queue.queue_broadcast(message).await;
            self.arrivals.arrived(self.node, round);
        }
    }
}

impl NodeDelegate for Gossip {
    async fn notify_message(&self, message: Cow<'_, [u8]>) {
        self.take(&message).await;
    }

    async fn broadcast_messages<F>(
        &self,
        limit: usize,
        _encoded_len: F,
    ) -> impl Iterator<Item = Bytes> + Send
    where
        F: Fn(Bytes) -> (usize, Bytes) + Send + Sync + 'static,
    {
        self.queue.get_broadcasts(limit).await.into_iter()
    }
}

#[derive(Debug)]
struct Message(Bytes);

impl Broadcast for Message {
    type Id = u64;
    type Message = Bytes;

    fn id(&self) -> Option<&u64> {
        None
    }

    fn invalidates(&self, other: &Self) -> bool {
        payload::round(&self.0) > payload::round(&other.0)
    }

    fn message(&self) -> &Bytes {
        &self.0
    }

    fn encoded_len(message: &Bytes) -> usize {
        message.len() + MESSAGE_OVERHEAD
    }

    async fn finished(&self) {}
}
