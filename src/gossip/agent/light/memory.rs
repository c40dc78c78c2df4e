//! What a light node keeps from one start to the next. It starts again within its process when its address or its id changes.

use std::{collections::BTreeMap, future::ready, net::IpAddr, sync::PoisonError};

use tracing_mutex::stdsync::{Mutex, MutexGuard};
use weft_protocol::{
    membership::MemberUpdate,
    model::{Boot, Key, Labels, Name, NetworkId, NetworkRecord, NodeId, TableName},
    tables::{EntryWrite, StoredValue},
};

use crate::{
    AgentError,
    members::MemberStore,
    search::{KnownMembers, set_address},
    tables::{EntryStore, Reply},
};

pub(super) struct NodeMemory(Mutex<KeptState>);

#[derive(Default)]
struct KeptState {
    /// `None` if the next start needs a new one.
    id: Option<NodeId>,
    boot: Boot,
    labels: Labels,
    members: Vec<MemberUpdate>,
    /// Those of the built-in network. The database limits their number, and shares their bytes.
    entries: BTreeMap<(TableName, Key), StoredValue>,
}

impl NodeMemory {
    pub(super) fn new(labels: Labels) -> Self {
        Self(Mutex::new(KeptState {
            labels,
            ..KeptState::default()
        }))
    }

    /// Returns the id and the boot number of a new start.
    pub(super) fn begin_start(&self, new_id: NodeId, unix_seconds: u64) -> (NodeId, Boot) {
        let mut state = self.state();
        state.boot = Boot::after(state.boot, unix_seconds);
        (*state.id.get_or_insert(new_id), state.boot)
    }

    pub(super) fn remembered(&self) -> Vec<MemberUpdate> {
        self.state().members.clone()
    }

    pub(super) fn set_address(&self, node: NodeId, ip: IpAddr) {
        set_address(&mut self.state().members, node, ip);
    }

    fn state(&self) -> MutexGuard<'_, KeptState> {
        // No change can leave the state invalid.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn at_once<'a, T: Send + 'a>(value: T) -> Reply<'a, T> {
    Box::pin(ready(Ok(value)))
}

impl EntryStore for NodeMemory {
    fn entries(&self, _: NetworkId) -> Reply<'_, Vec<(TableName, Key, StoredValue)>> {
        let entries = self.state().entries.clone().into_iter();
        at_once(
            entries
                .map(|((table, key), value)| (table, key, value))
                .collect(),
        )
    }

    fn contains(&self, _: NetworkId, table: TableName, key: Key) -> Reply<'_, bool> {
        at_once(self.state().entries.contains_key(&(table, key)))
    }

    fn write(
        &self,
        _: NetworkId,
        _: Option<NetworkRecord>,
        mut writes: Vec<EntryWrite>,
    ) -> Reply<'_, Vec<EntryWrite>> {
        let mut state = self.state();
        for write in &mut writes {
            let place = (write.table.clone(), write.key.clone());
            write.content = match write.content.take() {
                Some(content) => state.entries.insert(place, content),
                None => state.entries.remove(&place),
            };
        }
        writes.reverse();
        at_once(writes)
    }
}

impl MemberStore for NodeMemory {
    fn labels(&self) -> Reply<'_, Labels> {
        at_once(self.state().labels.clone())
    }

    fn set_labels(&self, labels: Labels) -> Reply<'_, ()> {
        self.state().labels = labels;
        at_once(())
    }

    fn former_names(&self) -> Reply<'_, Vec<(NodeId, Name)>> {
        at_once(Vec::new())
    }

    fn set_former_names(&self, _: Vec<(NodeId, Name)>) -> Reply<'_, ()> {
        at_once(())
    }
}

impl KnownMembers for NodeMemory {
    fn members(&self) -> Reply<'_, Vec<MemberUpdate>> {
        at_once(self.remembered())
    }

    fn set_members(&self, members: Vec<MemberUpdate>) -> Reply<'_, ()> {
        self.state().members = members;
        at_once(())
    }

    fn forget_id(&self) -> Result<(), AgentError> {
        self.state().id = None;
        Ok(())
    }
}
