//! The connection to one table in one network namespace: requests, lists and change notifications.

use std::{
    borrow::Cow,
    fs::File,
    io,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
};

use nix::{
    libc,
    sys::socket::{
        setsockopt,
        sockopt::{SndBuf, SndBufForce},
    },
};
use rtnetlink::sys::{
    AsyncSocket, AsyncSocketExt, SocketAddr, TokioSocket, protocols::NETLINK_NETFILTER,
};
use tokio::{
    sync::{Mutex, Notify},
    task::JoinSet,
};

use super::{
    Map, Set, Transaction, Value,
    expression::NFTA_EXPR_DATA,
    netlink::{
        self, Attributes, NFTA_SET_ELEM_DATA, NFTA_SET_ELEM_KEY, NFTA_SET_ELEM_LIST_ELEMENTS,
        NFTA_SET_ELEM_LIST_SET, NFTA_SET_NAME, NFTA_TABLE,
    },
    transaction::{NFTA_CHAIN_HOOK, NFTA_CHAIN_NAME, NFTA_HOOK_HOOKNUM},
};
use crate::run_in_namespace;

const NFTA_SET_ELEM_EXPR: u16 = 7;
const NFTA_COUNTER_PACKETS: u16 = 2;

/// Maximum size of a transaction in bytes: enough for the slots of ten thousand services. A larger one fails.
const TRANSACTION_MAX: usize = 64 << 20;
/// Receive buffer for notifications in bytes: enough for the loading of a large firewall. Further ones are lost.
const NOTIFICATION_BUFFER: usize = 1 << 20;

/// The kind of packets that the chains of a table see.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TableFamily {
    /// IPv4 packets.
    Ip,
    /// IPv6 packets.
    Ip6,
    /// IPv4 and IPv6 packets.
    Inet,
    /// Frames on bridges.
    Bridge,
    /// Frames on one interface.
    Netdev,
}

impl TableFamily {
    pub(super) fn number(self) -> u8 {
        let number = match self {
            Self::Ip => libc::NFPROTO_IPV4,
            Self::Ip6 => libc::NFPROTO_IPV6,
            Self::Inet => libc::NFPROTO_INET,
            Self::Bridge => libc::NFPROTO_BRIDGE,
            Self::Netdev => libc::NFPROTO_NETDEV,
        };
        number as u8
    }
}

/// The table of one feature. It need not exist in the kernel, and stays there when this value is dropped.
pub struct Table {
    pub(in crate::linux) family: TableFamily,
    name: Cow<'static, str>,
    /// `None` for the namespace of the daemon.
    namespace: Option<File>,
    /// The socket of the last request, if that succeeded. After an error or a cancellation it could have unread data. It stays
    /// open because closing it after a deletion blocks for milliseconds.
    socket: Mutex<Option<TokioSocket>>,
    /// The netlink port of that socket, which the kernel copies into the notifications of its changes.
    port: Arc<AtomicU32>,
}

impl Table {
    /// Names a table in the namespace of the daemon.
    pub fn new(family: TableFamily, name: &'static str) -> Self {
        Self {
            family,
            name: name.into(),
            namespace: None,
            socket: Mutex::default(),
            port: Arc::default(),
        }
    }

    /// Names a table in another network namespace, which exists at least as long as the result.
    pub fn in_namespace(namespace: File, family: TableFamily, name: &'static str) -> Self {
        Self {
            namespace: Some(namespace),
            ..Self::new(family, name)
        }
    }

    /// The same for a table of which a namespace can have several.
    pub(in crate::linux) fn temporary(namespace: File, family: TableFamily, name: String) -> Self {
        Self {
            name: name.into(),
            ..Self::in_namespace(namespace, family, "")
        }
    }

    /// Begins a list of changes.
    pub fn transaction(&self) -> Transaction<'_> {
        Transaction::new(self)
    }

    /// Returns the names of the sets and maps. Empty if the table does not exist.
    pub async fn set_names(&self) -> io::Result<Vec<String>> {
        let sets = self.list(libc::NFT_MSG_GETSET).await?;
        let names = sets.iter().map(|set| netlink::text(set, NFTA_SET_NAME));
        Ok(names.flatten().map(str::to_owned).collect())
    }

    /// Returns the number of rules in all chains. Zero if the table does not exist.
    pub async fn rule_count(&self) -> io::Result<usize> {
        Ok(self.list(libc::NFT_MSG_GETRULE).await?.len())
    }

    /// Returns the entries of a set or map, in no particular order. Fails with `NotFound` if it does not exist, and with
    /// `InvalidData` if its entries have other types.
    pub async fn entries<K: Value, V: Value>(&self, map: &Map<K, V>) -> io::Result<Vec<(K, V)>> {
        self.read_elements(&map.name, |element| {
            let key = netlink::value(element, NFTA_SET_ELEM_KEY)?;
            let data = netlink::value(element, NFTA_SET_ELEM_DATA).unwrap_or_default();
            Some((K::decode(key)?, V::decode(data)?))
        })
        .await
    }

    /// Removes the elements from a set with counters, and returns each with its packets. Empty if the set does not exist.
    pub(in crate::linux) async fn take_counted<K: Value + Copy>(
        &self,
        set: &Set<K>,
    ) -> io::Result<Vec<(K, u64)>> {
        let read = self.read_elements(&set.name, |element| {
            let key = K::decode(netlink::value(element, NFTA_SET_ELEM_KEY)?)?;
            let path = [NFTA_SET_ELEM_EXPR, NFTA_EXPR_DATA, NFTA_COUNTER_PACKETS];
            let packets = path.into_iter().try_fold(element, netlink::attribute)?;
            Some((key, u64::from_be_bytes(packets.try_into().ok()?)))
        });
        let mut counted = match read.await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            counted => counted?,
        };
        // The kernel may list an element twice while the set grows.
        counted.sort_by_cached_key(|(key, _)| key.encode());
        counted.dedup_by_key(|(key, _)| key.encode());
        let mut transaction = self.transaction();
        transaction.delete_elements(set, counted.iter().map(|(key, _)| *key));
        transaction.commit().await?;
        Ok(counted)
    }

    async fn read_elements<T>(
        &self,
        set: &str,
        read: impl Fn(&[u8]) -> Option<T>,
    ) -> io::Result<Vec<T>> {
        let of_set = self.attributes().text(NFTA_SET_ELEM_LIST_SET, set);
        let parts = self.dump(libc::NFT_MSG_GETSETELEM, &of_set).await?;
        let lists = parts
            .iter()
            .filter_map(|part| netlink::attribute(part, NFTA_SET_ELEM_LIST_ELEMENTS));
        let elements = lists.flat_map(netlink::attributes);
        let entries: Option<_> = elements.map(|(_, element)| read(element)).collect();
        entries.ok_or_else(|| io::ErrorKind::InvalidData.into())
    }

    /// Deletes the table, unless it has no rules. A table that does not exist then costs no transaction.
    pub async fn delete(&self) -> io::Result<()> {
        match self.rule_count().await? {
            0 => Ok(()),
            _ => self.transaction().delete_table().commit().await,
        }
    }

    /// Notifies `changed` after each change that was not made through this value, until the returned set is dropped.
    ///
    /// Notifications are lost if there are too many, so the caller also needs a periodic check.
    pub async fn listen(&self, changed: Arc<Notify>) -> io::Result<JoinSet<()>> {
        let mut socket = self.open_socket().await?;
        let groups = 1 << (libc::NFNLGRP_NFTABLES - 1);
        socket.socket_mut().bind(&SocketAddr::new(0, groups))?;
        socket.socket_ref().set_no_enobufs(true)?;
        socket.socket_ref().set_rx_buf_sz(NOTIFICATION_BUFFER)?;
        let (family, name, port) = (self.family, self.name.clone(), self.port.clone());
        let mut listener = JoinSet::new();
        listener.spawn(async move {
            while let Ok((notification, _kernel)) = socket.recv_from_full().await {
                let own_port = port.load(Ordering::Relaxed);
                if netlink::messages(&notification)
                    .any(|message| message.port != own_port && message.is_about(family, &name))
                {
                    changed.notify_one();
                }
            }
        });
        Ok(listener)
    }

    /// Returns the names of the tables and chains at a hook, of one family in the whole namespace.
    pub(in crate::linux) async fn chains_at(
        &self,
        hook_number: i32,
        family: TableFamily,
    ) -> io::Result<Vec<(String, String)>> {
        let all = Attributes::default();
        let request = netlink::request(libc::NFT_MSG_GETCHAIN, libc::NLM_F_DUMP, family, &all);
        let listed = self.exchange(&request).await?;
        let names = listed.iter().filter_map(|chain| {
            let hook = netlink::attribute(chain, NFTA_CHAIN_HOOK)?;
            netlink::attribute(hook, NFTA_HOOK_HOOKNUM)
                .filter(|number| *number == hook_number.to_be_bytes())?;
            let name = |kind| netlink::text(chain, kind).map(str::to_owned);
            name(NFTA_TABLE).zip(name(NFTA_CHAIN_NAME))
        });
        Ok(names.collect())
    }

    /// Returns only the socket that owns the table after [`Transaction::add_owned_table`].
    pub(in crate::linux) fn into_owner(self) -> Option<TokioSocket> {
        self.socket.into_inner()
    }

    /// Returns the attribute that names the table.
    pub(super) fn attributes(&self) -> Attributes {
        Attributes::default().text(NFTA_TABLE, &self.name)
    }

    pub(super) async fn exchange(&self, request: &[u8]) -> io::Result<Vec<Vec<u8>>> {
        let mut idle = self.socket.lock().await;
        let socket = match idle.take() {
            Some(socket) => socket,
            None => self.open_request_socket().await?,
        };
        let response = netlink::exchange(&socket, request).await?;
        *idle = Some(socket);
        Ok(response)
    }

    /// Requests one object. Unlike [`Self::exchange`], it keeps the socket if the object does not exist.
    pub(super) async fn get(&self, request: &[u8]) -> io::Result<Option<Vec<u8>>> {
        let mut idle = self.socket.lock().await;
        let socket = match idle.take() {
            Some(socket) => socket,
            None => self.open_request_socket().await?,
        };
        let found = match netlink::exchange(&socket, request).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            response => response?.pop(),
        };
        *idle = Some(socket);
        Ok(found)
    }

    /// Returns the attributes of each object of a kind in this table.
    async fn list(&self, kind: i32) -> io::Result<Vec<Vec<u8>>> {
        let mut objects = match self.dump(kind, &self.attributes()).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            objects => objects?,
        };
        objects.retain(|object| netlink::text(object, NFTA_TABLE) == Some(&self.name));
        Ok(objects)
    }

    async fn dump(&self, kind: i32, filter: &Attributes) -> io::Result<Vec<Vec<u8>>> {
        let request = netlink::request(kind, libc::NLM_F_DUMP, self.family, filter);
        self.exchange(&request).await
    }

    async fn open_request_socket(&self) -> io::Result<TokioSocket> {
        let mut socket = self.open_socket().await?;
        let port = netlink::bind(&mut socket)?;
        self.port.store(port, Ordering::Relaxed);
        if setsockopt(socket.socket_ref(), SndBufForce, &TRANSACTION_MAX).is_err() {
            // In a user namespace the size is limited by `net.core.wmem_max`.
            setsockopt(socket.socket_ref(), SndBuf, &TRANSACTION_MAX)?;
        }
        Ok(socket)
    }

    async fn open_socket(&self) -> io::Result<TokioSocket> {
        let open = || TokioSocket::new(NETLINK_NETFILTER);
        match &self.namespace {
            Some(namespace) => run_in_namespace(namespace.try_clone()?, open).await,
            None => open(),
        }
    }
}
