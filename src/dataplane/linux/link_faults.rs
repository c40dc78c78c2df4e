//! Loss and delay of the packets that a host receives, for chaos tests. The daemon does not use this module.
//!
//! Each fault is an nftables table that this process owns, so the kernel removes it even if the process is killed. Delayed
//! packets wait in a netfilter queue, which needs no netem.

use std::{collections::BTreeSet, io, net::Ipv4Addr, time::Duration};

use tokio::{
    task::JoinSet,
    time::{Instant, sleep_until},
};

use super::{
    VirtualHost,
    netlink::refused,
    nft::{Chain, Hook, Rule, Set, Table, TableFamily, operand, queue::PacketQueue},
};
use crate::DataplaneError;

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
/// Priority of the chain of the first slot, before those of firewalls.
const FIRST_PRIORITY: i32 = -300;

/// What happens to a packet.
pub enum LinkEffect {
    /// This many of a thousand packets are dropped.
    Loss(u16),
    /// Each packet is delayed by the time that the function returns, so packets may overtake each other.
    Delay(Box<dyn FnMut() -> Duration + Send>),
}

/// A fault of one host. It lasts until this value is dropped.
pub struct LinkFault {
    _table: Table,
    _delay: JoinSet<io::Result<()>>,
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
        let namespace = || {
            host.namespace()
                .map_err(refused("open a network namespace"))
        };
        let table = Table::in_namespace(namespace()?, TableFamily::Ip, TABLES[slot]);
        let chain = Chain::filter("input", Hook::Input, FIRST_PRIORITY + slot as i32);
        let from = Set::<Ipv4Addr>::new("senders");
        let mut transaction = table.transaction();
        transaction.add_owned_table().add_chain(&chain);
        transaction.add_set(&from).add_elements(&from, senders);
        let rule = Rule::new().if_in(operand::source(), &from);
        let mut delay = JoinSet::new();
        let what = match effect {
            LinkEffect::Loss(permille) => {
                let lost = Set::<u32>::new("lost");
                transaction
                    .add_set(&lost)
                    .add_elements(&lost, 0..permille.into());
                transaction.add_rule(&chain, rule.if_in(operand::random(1_000), &lost).drop());
                "drop packets with nftables, which needs Linux 5.12"
            }
            LinkEffect::Delay(time) => {
                let what = "delay packets with Linux 5.12 and its modules nfnetlink_queue, nft_compat and xt_NFQUEUE";
                let number = FIRST_QUEUE + slot as u16;
                let queue = PacketQueue::bind(namespace()?, number).await;
                delay.spawn(hold(queue.map_err(refused(what))?, time));
                transaction.add_rule(&chain, rule.queue(number));
                what
            }
        };
        transaction.commit().await.map_err(refused(what))?;
        Ok(Self {
            _table: table,
            _delay: delay,
        })
    }
}

/// Accepts each packet after its delay. The length of the queue limits the waiting packets.
async fn hold(queue: PacketQueue, mut delay: impl FnMut() -> Duration) -> io::Result<()> {
    let mut waiting: BTreeSet<(Instant, u32)> = BTreeSet::new();
    loop {
        let next = waiting.first().map(|(due, _)| *due);
        tokio::select! {
            ids = queue.receive() => {
                waiting.extend(ids?.into_iter().map(|id| (Instant::now() + delay(), id)));
            }
            () = sleep_until(next.unwrap_or_else(Instant::now)), if next.is_some() => {
                if let Some((_, id)) = waiting.pop_first() {
                    queue.accept(id).await?;
                }
            }
        }
    }
}
