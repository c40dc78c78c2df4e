//! The nftables rules in the sandbox of a backend for the datagrams that its server sends to a new peer.
//!
//! The routing rules of a published UDP port send all datagrams from that port into the network, where only replies have a way out. These
//! rules mark the others, which then take the routes of the table `main`, with the address of that interface.

use std::{
    collections::BTreeSet,
    fs::File,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use crate::linux::{
    kernel::namespace,
    nft::{Address, Chain, Hook, Protocol, Rule, Set, Table, TableFamily, operand, typed},
};

/// The mark of such datagrams.
pub(super) const CALL_MARK: u32 = u32::from_be_bytes(*b"weft");

const TABLE: &str = "weft-replies";
const OUTPUT: Chain = Chain::route("output", -150);
const POSTROUTING: Chain = Chain::nat("postrouting", Hook::Postrouting, 100);
const RULE_COUNT: usize = 2;

/// The rules of one address family.
pub(super) struct UdpCallRules {
    /// `None` while it is dropped.
    table: Option<Table>,
    is_ipv4: bool,
    /// The addresses and ports of the servers.
    servers: BTreeSet<(IpAddr, u16)>,
}

impl UdpCallRules {
    /// `family` is any address of the family.
    pub(super) fn new(sandbox: File, family: IpAddr, servers: BTreeSet<(IpAddr, u16)>) -> Self {
        let is_ipv4 = family.is_ipv4();
        let family = if is_ipv4 {
            TableFamily::Ip
        } else {
            TableFamily::Ip6
        };
        Self {
            table: Some(Table::in_namespace(sandbox, family, TABLE)),
            is_ipv4,
            servers,
        }
    }

    /// Returns whether the kernel has other rules. Replaces them if `is_repaired`.
    pub(super) async fn compare(&self, is_repaired: bool) -> io::Result<bool> {
        match &self.table {
            Some(table) if self.is_ipv4 => {
                self.compare_family::<Ipv4Addr>(table, is_repaired).await
            }
            Some(table) => self.compare_family::<Ipv6Addr>(table, is_repaired).await,
            None => Ok(false),
        }
    }

    async fn compare_family<A: Address + Copy + Ord>(
        &self,
        table: &Table,
        is_repaired: bool,
    ) -> io::Result<bool> {
        let set = Set::<(A, u16)>::new("servers");
        let typed = |(address, port): &(IpAddr, u16)| Some((typed(*address)?, *port));
        let desired: BTreeSet<(A, u16)> = self.servers.iter().filter_map(typed).collect();
        let count = table.rule_count().await?;
        let is_equal = if desired.is_empty() {
            count == 0
        } else {
            count == RULE_COUNT
                && table
                    .entries(&set)
                    .await?
                    .into_iter()
                    .map(|(key, ())| key)
                    .collect::<BTreeSet<_>>()
                    == desired
        };
        if is_equal || !is_repaired {
            return Ok(!is_equal);
        }
        if desired.is_empty() {
            return table.delete().await.map(|()| true);
        }
        let call = Rule::new()
            .if_equal(operand::protocol(), Protocol::UDP)
            .if_in(operand::source::<A>().and(operand::source_port()), &set)
            .if_reply(false);
        let marked = Rule::new().if_equal(operand::mark(), CALL_MARK);
        let mut transaction = table.transaction();
        (transaction
            .reset_table()
            .add_set(&set)
            .add_elements(&set, desired))
        .add_chain(&OUTPUT)
        .add_chain(&POSTROUTING)
        .add_rule(&OUTPUT, call.set_mark(CALL_MARK))
        .add_rule(&POSTROUTING, marked.masquerade());
        transaction.commit().await.map(|()| true)
    }
}

impl Drop for UdpCallRules {
    fn drop(&mut self) {
        namespace::close_in_background(self.table.take());
    }
}
