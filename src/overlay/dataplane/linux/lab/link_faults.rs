//! Loss, delay, duplicates and a limited bandwidth of the packets that a host receives, for chaos tests. The daemon does not use this module.
//!
//! Each fault is an nftables table that this process owns, so the kernel removes it even if the process is killed. Delayed
//! packets wait in a netfilter queue, which needs no netem.

use std::{collections::BTreeSet, io, net::Ipv4Addr, num::NonZeroU64, time::Duration};

use tokio::{
    task::{JoinSet, spawn_blocking},
    time::{Instant, sleep_until},
};

use crate::{
    DataplaneError,
    linux::{
        VirtualHost,
        kernel::netlink::refused,
        nft::{Chain, Hook, Rule, Set, Table, TableFamily, operand, queue::PacketQueue},
    },
};

/// The table of each slot.
const TABLES: [&str; LinkFault::SLOTS] = [
    "weft-chaos-0",
    "weft-chaos-1",
    "weft-chaos-2",
    "weft-chaos-3",
    "weft-chaos-4",
    "weft-chaos-5",
    "weft-chaos-6",
    "weft-chaos-7",
];
/// The queue of the first slot.
const FIRST_QUEUE: u16 = 9338;
/// Priority of the chain of the first slot: before firewalls, and before the rules that relay a packet or replace its source.
const FIRST_PRIORITY: i32 = -390;

/// Longest time for which a packet waits for a link with a limited bandwidth. Further packets are dropped, as by a router.
const BUFFERED_MAX: Duration = Duration::from_millis(500);
/// The index of the loopback interface in every namespace.
const LOOPBACK: u32 = 1;

/// Returns the delay of a packet of this length; `None` drops it.
type PacketSchedule = Box<dyn FnMut(usize) -> Option<Duration> + Send>;

/// The rule of a fault. Shares are in thousandths.
enum PacketAction {
    Drop(u16),
    Duplicate(u16),
    Queue(PacketSchedule),
}

/// What happens to a packet.
pub enum LinkEffect {
    /// This many of a thousand packets are dropped.
    Loss(u16),
    /// Each packet is delayed by the time that the function returns, so packets may overtake each other.
    Delay(Box<dyn FnMut() -> Duration + Send>),
}

/// A fault of one host. It lasts until this value is dropped.
pub struct LinkFault {
    table: Table,
    delay: JoinSet<io::Result<()>>,
}

impl LinkFault {
    /// Limit of simultaneous faults of a host.
    pub const SLOTS: usize = 8;

    /// Applies an effect to the packets from `senders`. Simultaneous faults of a host need different slots.
    ///
    /// # Panics
    ///
    /// If `slot` is not below [`Self::SLOTS`].
    pub async fn begin(
        host: &VirtualHost,
        slot: usize,
        senders: Vec<Ipv4Addr>,
        effect: LinkEffect,
    ) -> Result<Self, DataplaneError> {
        let action = match effect {
            LinkEffect::Loss(permille) => PacketAction::Drop(permille),
            LinkEffect::Delay(mut delay) => PacketAction::Queue(Box::new(move |_| Some(delay()))),
        };
        Self::apply(host, slot, senders, action).await
    }

    /// As [`Self::begin`]. The host receives this many of a thousand packets twice.
    pub async fn duplicate(
        host: &VirtualHost,
        slot: usize,
        senders: Vec<Ipv4Addr>,
        permille: u16,
    ) -> Result<Self, DataplaneError> {
        Self::apply(host, slot, senders, PacketAction::Duplicate(permille)).await
    }

    /// As [`Self::begin`]. The packets of all senders share a link with this bandwidth, which counts their IP headers.
    pub async fn limit_bandwidth(
        host: &VirtualHost,
        slot: usize,
        senders: Vec<Ipv4Addr>,
        bits_per_second: NonZeroU64,
    ) -> Result<Self, DataplaneError> {
        let mut free_at = Instant::now();
        let schedule = move |length: usize| {
            let now = Instant::now();
            if free_at > now + BUFFERED_MAX {
                return None;
            }
            free_at = free_at.max(now)
                + Duration::from_nanos(length as u64 * 8_000_000_000 / bits_per_second);
            Some(free_at - now)
        };
        Self::apply(host, slot, senders, PacketAction::Queue(Box::new(schedule))).await
    }

    /// As [`Self::begin`]. Packets with more bytes are dropped. A queue gets each segment of a batch alone, unlike a rule.
    #[doc(hidden)]
    pub async fn limit_size(
        host: &VirtualHost,
        slot: usize,
        senders: Vec<Ipv4Addr>,
        bytes: usize,
    ) -> Result<Self, DataplaneError> {
        let schedule = move |length| (length <= bytes).then_some(Duration::ZERO);
        Self::apply(host, slot, senders, PacketAction::Queue(Box::new(schedule))).await
    }

    /// Ends the fault, and waits until its slot is free. After a drop, its queue stays bound until the runtime has ended a task.
    #[doc(hidden)]
    pub async fn end(self) -> io::Result<()> {
        let Self { table, mut delay } = self;
        // The kernel blocks for some milliseconds.
        spawn_blocking(move || drop(table)).await?;
        delay.shutdown().await;
        Ok(())
    }

    async fn apply(
        host: &VirtualHost,
        slot: usize,
        senders: Vec<Ipv4Addr>,
        action: PacketAction,
    ) -> Result<Self, DataplaneError> {
        let namespace = || {
            host.namespace()
                .map_err(refused("open a network namespace"))
        };
        let table = Table::in_namespace(namespace()?, TableFamily::Ip, TABLES[slot]);
        let chain = Chain::filter("arrival", Hook::Prerouting, FIRST_PRIORITY + slot as i32);
        let from = Set::<Ipv4Addr>::new("senders");
        let mut transaction = table.transaction();
        transaction.add_owned_table().add_chain(&chain);
        transaction.add_set(&from).add_elements(&from, senders);
        let rule = Rule::new().if_in(operand::source(), &from);
        let mut delay = JoinSet::new();
        let chosen = Set::<u32>::new("chosen");
        let what = match action {
            PacketAction::Drop(permille) => {
                transaction
                    .add_set(&chosen)
                    .add_elements(&chosen, 0..permille.into());
                transaction.add_rule(&chain, rule.if_in(operand::random(1_000), &chosen).drop());
                "drop packets with nftables, which needs Linux 5.12"
            }
            PacketAction::Duplicate(permille) => {
                transaction
                    .add_set(&chosen)
                    .add_elements(&chosen, 0..permille.into());
                // The copy arrives through the loopback interface.
                let original = rule.if_not_equal(operand::input_interface_index(), LOOPBACK);
                let rule = original.if_in(operand::random(1_000), &chosen);
                transaction.add_rule(&chain, rule.duplicate_to_destination::<Ipv4Addr>());
                "duplicate packets with Linux 5.12 and its module nft_dup_ipv4"
            }
            PacketAction::Queue(schedule) => {
                let what = "delay packets with Linux 5.12 and its modules nfnetlink_queue, nft_compat and xt_NFQUEUE";
                let number = FIRST_QUEUE + slot as u16;
                let queue = PacketQueue::bind(namespace()?, number).await;
                delay.spawn(hold(queue.map_err(refused(what))?, schedule));
                transaction.add_rule(&chain, rule.queue(number));
                what
            }
        };
        transaction.commit().await.map_err(refused(what))?;
        Ok(Self { table, delay })
    }
}

/// Accepts each packet after its delay. The length of the queue limits the waiting packets.
async fn hold(queue: PacketQueue, mut schedule: PacketSchedule) -> io::Result<()> {
    let mut waiting: BTreeSet<(Instant, u32)> = BTreeSet::new();
    loop {
        let next = waiting.first().map(|(due, _)| *due);
        tokio::select! {
            packets = queue.receive() => {
                for (id, length) in packets? {
                    match schedule(length) {
                        Some(delay) => drop(waiting.insert((Instant::now() + delay, id))),
                        None => queue.discard(id).await?,
                    }
                }
            }
            () = sleep_until(next.unwrap_or_else(Instant::now)), if next.is_some() => {
                if let Some((_, id)) = waiting.pop_first() {
                    queue.accept(id).await?;
                }
            }
        }
    }
}
