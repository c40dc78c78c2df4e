//! Changes of one table: chains, rules, sets and their elements. The constants have the names of `nf_tables.h`.

use std::{borrow::Cow, fs, io, time::Duration};

use nix::libc;

use super::{
    Map, Rule, Set, Table, TableFamily, Value,
    inline_map::{INLINE_NAME, InlineMap, element},
    netlink::{
        self, Attributes, NFTA_SET_ELEM_DATA, NFTA_SET_ELEM_LIST_ELEMENTS, NFTA_SET_ELEM_LIST_SET,
        NFTA_SET_NAME,
    },
};

pub(super) const NFTA_CHAIN_NAME: u16 = 3;
pub(super) const NFTA_CHAIN_HOOK: u16 = 4;
const NFTA_CHAIN_TYPE: u16 = 7;
pub(super) const NFTA_HOOK_HOOKNUM: u16 = 1;
const NFTA_HOOK_PRIORITY: u16 = 2;
const NFTA_HOOK_DEV: u16 = 3;
const NFTA_RULE_CHAIN: u16 = 2;
const NFTA_RULE_EXPRESSIONS: u16 = 4;
const NFTA_SET_FLAGS: u16 = 3;
const NFTA_SET_KEY_TYPE: u16 = 4;
const NFTA_SET_KEY_LEN: u16 = 5;
const NFTA_SET_DATA_TYPE: u16 = 6;
const NFTA_SET_DATA_LEN: u16 = 7;
const NFTA_SET_DESC: u16 = 9;
const NFTA_SET_DESC_SIZE: u16 = 1;
const NFTA_SET_ELEM_LIST_SET_ID: u16 = 4;
const NFTA_SET_ID: u16 = 10;
const NFTA_SET_TIMEOUT: u16 = 11;
const NFTA_SET_USERDATA: u16 = 13;
const NFTA_TABLE_FLAGS: u16 = 2;
const NFT_TABLE_F_OWNER: u32 = 2;
/// The hook `ingress` in the families other than `netdev`.
const NF_INET_INGRESS: i32 = 5;

/// Notes for `nft` in the user data of a set, as type, length and value: its keys or its data have the byte order of the host.
const KEY_BYTE_ORDER: u8 = 0;
const DATA_BYTE_ORDER: u8 = 1;
const HOST_ORDER: u32 = 1;
const NETWORK_ORDER: u32 = 2;

/// Maximum number of elements in a message; more are split. A list is limited to 64 KiB, and an element to 148 bytes.
const ELEMENTS_PER_MESSAGE: usize = 400;

/// The point in the path of a packet at which a chain runs.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Hook {
    /// On arrival at the interface with this name. The only hook of the family `netdev`.
    Ingress(String),
    /// Before the routing decision.
    Prerouting,
    /// Before the delivery to this host.
    Input,
    /// For packets that pass this host.
    Forward,
    /// For packets from this host.
    Output,
    /// After all routing decisions.
    Postrouting,
}

/// A chain that is attached to a hook, and accepts the packets that no rule drops.
#[derive(Clone, Debug)]
pub struct Chain {
    name: Cow<'static, str>,
    kind: &'static str,
    /// `None` for a chain that only rules lead to.
    hook: Option<Hook>,
    priority: i32,
}

impl Chain {
    /// A chain that sees every packet. Chains with a lower priority run first.
    pub const fn filter(name: &'static str, hook: Hook, priority: i32) -> Self {
        Self {
            name: Cow::Borrowed(name),
            kind: "filter",
            hook: Some(hook),
            priority,
        }
    }

    /// A chain for address translation, which sees the first packet of each connection.
    pub const fn nat(name: &'static str, hook: Hook, priority: i32) -> Self {
        Self {
            name: Cow::Borrowed(name),
            kind: "nat",
            hook: Some(hook),
            priority,
        }
    }

    /// A chain for packets from this host, which are routed again if a rule changes their addresses.
    pub const fn route(name: &'static str, priority: i32) -> Self {
        Self {
            name: Cow::Borrowed(name),
            kind: "route",
            hook: Some(Hook::Output),
            priority,
        }
    }

    /// A chain without a hook, as the target of `goto`.
    pub(in crate::linux) fn regular(name: String) -> Self {
        Self {
            name: name.into(),
            kind: "filter",
            hook: None,
            priority: 0,
        }
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }

    fn encode_hook(&self, hook: &Hook, family: TableFamily) -> Attributes {
        // Bridges have the same numbers as IP.
        let number = match hook {
            Hook::Ingress(_) if family == TableFamily::Netdev => libc::NF_NETDEV_INGRESS,
            Hook::Ingress(_) => NF_INET_INGRESS,
            Hook::Prerouting => libc::NF_INET_PRE_ROUTING,
            Hook::Input => libc::NF_INET_LOCAL_IN,
            Hook::Forward => libc::NF_INET_FORWARD,
            Hook::Output => libc::NF_INET_LOCAL_OUT,
            Hook::Postrouting => libc::NF_INET_POST_ROUTING,
        };
        let encoded = Attributes::default()
            .number(NFTA_HOOK_HOOKNUM, number as u32)
            .number(NFTA_HOOK_PRIORITY, self.priority.cast_unsigned());
        if let Hook::Ingress(interface) = hook {
            return encoded.text(NFTA_HOOK_DEV, interface);
        }
        encoded
    }
}

/// Changes of one table, in order. No packet sees a state between two of them.
#[must_use = "a transaction has no effect until it is committed"]
pub struct Transaction<'a> {
    table: &'a Table,
    changes: Vec<NftChange>,
    has_rule_of_other_family: bool,
    changes_headers: bool,
}

struct NftChange {
    /// One of `NFT_MSG_*`.
    kind: i32,
    flags: i32,
    attributes: Attributes,
}

impl<'a> Transaction<'a> {
    pub(super) fn new(table: &'a Table) -> Self {
        Self {
            table,
            changes: Vec::new(),
            has_rule_of_other_family: false,
            changes_headers: false,
        }
    }

    /// Deletes the table with its content, if it exists.
    pub fn delete_table(&mut self) -> &mut Self {
        // Deleting a missing table is an error.
        self.create(libc::NFT_MSG_NEWTABLE, self.table.attributes());
        self.delete(libc::NFT_MSG_DELTABLE, self.table.attributes())
    }

    /// Creates the table, or replaces it by an empty one.
    pub fn reset_table(&mut self) -> &mut Self {
        self.delete_table();
        self.create(libc::NFT_MSG_NEWTABLE, self.table.attributes())
    }

    /// Creates the table with `flags owner` (Linux 5.12): other programs cannot change it, and the kernel deletes it when this
    /// process ends or drops the [`Table`]. A failed request deletes it, too.
    pub fn add_owned_table(&mut self) -> &mut Self {
        let attributes = (self.table.attributes()).number(NFTA_TABLE_FLAGS, NFT_TABLE_F_OWNER);
        self.create(libc::NFT_MSG_NEWTABLE, attributes)
    }

    /// Creates a chain, unless it exists.
    pub fn add_chain(&mut self, chain: &Chain) -> &mut Self {
        let mut attributes = self.table.attributes().text(NFTA_CHAIN_NAME, &chain.name);
        if let Some(hook) = &chain.hook {
            attributes = attributes
                .nested(NFTA_CHAIN_HOOK, &chain.encode_hook(hook, self.table.family))
                .text(NFTA_CHAIN_TYPE, chain.kind);
        }
        self.create(libc::NFT_MSG_NEWCHAIN, attributes)
    }

    /// Deletes a chain that has no rules, and to which no rule leads.
    pub(in crate::linux) fn delete_chain(&mut self, chain: &Chain) -> &mut Self {
        let attributes = self.table.attributes().text(NFTA_CHAIN_NAME, &chain.name);
        self.delete(libc::NFT_MSG_DELCHAIN, attributes)
    }

    /// Deletes the rules of a chain. Sets and maps stay.
    pub fn flush_chain(&mut self, chain: &Chain) -> &mut Self {
        let attributes = self.table.attributes().text(NFTA_RULE_CHAIN, &chain.name);
        self.delete(libc::NFT_MSG_DELRULE, attributes)
    }

    /// Appends a rule to a chain. The transaction fails with `InvalidInput` if the table never sees its address family.
    pub fn add_rule(&mut self, chain: &Chain, mut rule: Rule) -> &mut Self {
        for map in rule.inline_maps() {
            self.add_inline_map(map);
        }
        self.changes_headers |= rule.changes_headers();
        let Some(expressions) = rule.encode(self.table.family) else {
            // The kernel would accept the rule, but `nft list ruleset` can crash on it.
            self.has_rule_of_other_family = true;
            return self;
        };
        let attributes = (self.table.attributes())
            .text(NFTA_RULE_CHAIN, &chain.name)
            .nested(NFTA_RULE_EXPRESSIONS, &expressions);
        self.create(libc::NFT_MSG_NEWRULE, attributes)
    }

    /// Creates the map of the next rule, and sets its id. The kernel deletes it with that rule.
    fn add_inline_map(&mut self, map: &mut InlineMap) {
        map.id = self.changes.len() as u32;
        let flags = libc::NFT_SET_ANONYMOUS | libc::NFT_SET_CONSTANT | libc::NFT_SET_MAP;
        let size = Attributes::default().number(NFTA_SET_DESC_SIZE, map.elements.len() as u32);
        let mut notes = order_note(KEY_BYTE_ORDER, NETWORK_ORDER);
        // `nft` aborts if verdicts have a byte order.
        if map.data.is_some() {
            notes.extend(order_note(DATA_BYTE_ORDER, HOST_ORDER));
        }
        let attributes = (self.table.attributes())
            .text(NFTA_SET_NAME, INLINE_NAME)
            .number(NFTA_SET_FLAGS, flags as u32)
            .number(NFTA_SET_ID, map.id)
            .number(NFTA_SET_KEY_TYPE, map.key_type)
            .number(NFTA_SET_KEY_LEN, map.key_length as u32)
            .nested(NFTA_SET_DESC, &size)
            .bytes(NFTA_SET_USERDATA, &notes);
        let attributes = match map.data {
            Some((kind, length)) => attributes
                .number(NFTA_SET_DATA_TYPE, kind)
                .number(NFTA_SET_DATA_LEN, length as u32),
            None => attributes.number(NFTA_SET_DATA_TYPE, libc::NFT_DATA_VERDICT),
        };
        self.create(libc::NFT_MSG_NEWSET, attributes);
        for list in self.element_lists(INLINE_NAME, std::mem::take(&mut map.elements)) {
            let list = list.number(NFTA_SET_ELEM_LIST_SET_ID, map.id);
            self.create(libc::NFT_MSG_NEWSETELEM, list);
        }
    }

    /// Creates an empty set or map, unless it exists.
    pub fn add_set<K: Value, V: Value>(&mut self, set: &Map<K, V>) -> &mut Self {
        self.add_set_with(set, 0, None, None)
    }

    /// Creates an empty set to which rules add elements, unless it exists.
    pub fn add_dynamic_set<K: Value>(&mut self, set: &Set<K>) -> &mut Self {
        self.add_set_with(set, libc::NFT_SET_EVAL, None, None)
    }

    /// The same for a set of at most `size` elements. A rule that cannot add one does not match.
    pub(in crate::linux) fn add_limited_set<K: Value>(
        &mut self,
        set: &Set<K>,
        size: u32,
    ) -> &mut Self {
        self.add_set_with(set, libc::NFT_SET_EVAL, None, Some(size))
    }

    /// The same for a set or map with elements that expire after this time.
    pub(in crate::linux) fn add_expiring_set<K: Value, V: Value>(
        &mut self,
        set: &Map<K, V>,
        timeout: Duration,
    ) -> &mut Self {
        self.add_set_with(
            set,
            libc::NFT_SET_EVAL | libc::NFT_SET_TIMEOUT,
            Some(timeout),
            None,
        )
    }

    fn add_set_with<K: Value, V: Value>(
        &mut self,
        set: &Map<K, V>,
        flags: i32,
        timeout: Option<Duration>,
        size: Option<u32>,
    ) -> &mut Self {
        let flags = flags | if V::LENGTH > 0 { libc::NFT_SET_MAP } else { 0 };
        let mut attributes = (self.table.attributes())
            .text(NFTA_SET_NAME, &set.name)
            .number(NFTA_SET_FLAGS, flags as u32)
            // The kernel requires a number, although all references use the name.
            .number(NFTA_SET_ID, self.changes.len() as u32)
            .number(NFTA_SET_KEY_TYPE, K::TYPE)
            .number(NFTA_SET_KEY_LEN, K::LENGTH as u32);
        if V::LENGTH > 0 {
            attributes = attributes
                .number(NFTA_SET_DATA_TYPE, V::TYPE)
                .number(NFTA_SET_DATA_LEN, V::LENGTH as u32);
        }
        if let Some(timeout) = timeout {
            attributes = attributes.bytes(
                NFTA_SET_TIMEOUT,
                &(timeout.as_millis() as u64).to_be_bytes(),
            );
        }
        if let Some(size) = size {
            let description = Attributes::default().number(NFTA_SET_DESC_SIZE, size);
            attributes = attributes.nested(NFTA_SET_DESC, &description);
        }
        let notes = [
            byte_order_note::<K>(KEY_BYTE_ORDER),
            byte_order_note::<V>(DATA_BYTE_ORDER),
        ];
        let notes = notes.concat();
        if !notes.is_empty() {
            attributes = attributes.bytes(NFTA_SET_USERDATA, &notes);
        }
        self.create(libc::NFT_MSG_NEWSET, attributes)
    }

    /// Adds the elements that a set does not have yet.
    pub fn add_elements<K: Value>(
        &mut self,
        set: &Set<K>,
        keys: impl IntoIterator<Item = K>,
    ) -> &mut Self {
        self.add_entries(set, keys.into_iter().map(|key| (key, ())))
    }

    /// Adds entries to a map. To change the value of a key, delete the key earlier in the same transaction.
    pub fn add_entries<K: Value, V: Value>(
        &mut self,
        map: &Map<K, V>,
        entries: impl IntoIterator<Item = (K, V)>,
    ) -> &mut Self {
        let elements = entries.into_iter().map(|(key, value)| match V::LENGTH {
            0 => element(&key),
            _ => element(&key).value(NFTA_SET_ELEM_DATA, &value.encode()),
        });
        for list in self.element_lists(&map.name, elements.collect()) {
            self.create(libc::NFT_MSG_NEWSETELEM, list);
        }
        self
    }

    /// Deletes keys from a set or map. The transaction fails with `NotFound` if one is missing.
    pub fn delete_elements<K: Value, V>(
        &mut self,
        set: &Map<K, V>,
        keys: impl IntoIterator<Item = K>,
    ) -> &mut Self {
        let elements = keys.into_iter().map(|key| element(&key));
        for list in self.element_lists(&set.name, elements.collect()) {
            self.delete(libc::NFT_MSG_DELSETELEM, list);
        }
        self
    }

    /// Returns the number of rules that it adds.
    pub(in crate::linux) fn rule_count(&self) -> usize {
        let changes = self.changes.iter();
        changes
            .filter(|it| it.kind == libc::NFT_MSG_NEWRULE)
            .count()
    }

    /// Applies all changes, or none if the kernel rejects one.
    pub async fn commit(&self) -> io::Result<()> {
        let end = netlink::batch_marker(libc::NFNL_MSG_BATCH_END);
        self.send(&end).await
    }

    /// Checks whether the changes would succeed, without applying them.
    pub async fn check(&self) -> io::Result<()> {
        // The kernel discards a batch without an end.
        self.send(&[]).await
    }

    async fn send(&self, end: &[u8]) -> io::Result<()> {
        if self.has_rule_of_other_family {
            let message = "a rule has another address family than its table";
            return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
        }
        let Some((last, others)) = self.changes.split_last() else {
            return Ok(());
        };
        let encode = |change: &NftChange, flags: i32| {
            let flags = change.flags | flags;
            netlink::request(change.kind, flags, self.table.family, &change.attributes)
        };
        let mut batch = netlink::batch_marker(libc::NFNL_MSG_BATCH_BEGIN);
        batch.extend(others.iter().flat_map(|change| encode(change, 0)));
        // All errors arrive before this acknowledgement.
        batch.extend(encode(last, libc::NLM_F_ACK));
        batch.extend(end);
        let sent = self.table.exchange(&batch).await;
        sent.map(drop).map_err(|error| self.explain(error))
    }

    /// Adds the reason if the kernel refuses a rule only because of a user namespace.
    fn explain(&self, error: io::Error) -> io::Error {
        if error.kind() != io::ErrorKind::PermissionDenied
            || !self.changes_headers
            || !is_in_user_namespace()
        {
            return error;
        }
        let reason = "in a user namespace, this kernel refuses nftables rules that change headers (`ether daddr set`)";
        io::Error::new(error.kind(), reason)
    }

    fn element_lists(&self, set: &str, elements: Vec<Attributes>) -> Vec<Attributes> {
        let lists = elements.chunks(ELEMENTS_PER_MESSAGE).map(|chunk| {
            let list = Attributes::list(chunk.iter().cloned());
            let of_set = self.table.attributes().text(NFTA_SET_ELEM_LIST_SET, set);
            of_set.nested(NFTA_SET_ELEM_LIST_ELEMENTS, &list)
        });
        lists.collect()
    }

    fn create(&mut self, kind: i32, attributes: Attributes) -> &mut Self {
        self.push(kind, libc::NLM_F_CREATE | libc::NLM_F_APPEND, attributes)
    }

    fn delete(&mut self, kind: i32, attributes: Attributes) -> &mut Self {
        self.push(kind, 0, attributes)
    }

    fn push(&mut self, kind: i32, flags: i32, attributes: Attributes) -> &mut Self {
        self.changes.push(NftChange {
            kind,
            flags,
            attributes,
        });
        self
    }
}

/// Returns whether this process is outside of the initial user namespace, which has all ids.
fn is_in_user_namespace() -> bool {
    let ids = fs::read_to_string("/proc/self/uid_map");
    ids.is_ok_and(|ids| ids.split_whitespace().ne(["0", "0", "4294967295"]))
}

fn byte_order_note<T: Value>(kind: u8) -> Vec<u8> {
    if T::IS_HOST_ORDER {
        order_note(kind, HOST_ORDER)
    } else {
        Vec::new()
    }
}

fn order_note(kind: u8, order: u32) -> Vec<u8> {
    let order = order.to_ne_bytes();
    [&[kind, order.len() as u8][..], &order].concat()
}
