//! The memory that the status and the metrics allocate must not grow with the entries of the node.

use std::{alloc::System, collections::BTreeMap, sync::Arc};

use stats_alloc::{INSTRUMENTED_SYSTEM, Region, StatsAlloc};
use weft_node::{
    NetworkOptions, Node,
    driver::{
        BoxFuture, Capability, Driver, DriverError, EndpointId, EndpointRecord, Joined, Key,
        NetworkId, NetworkRecord, Options, Prefix, Scope, TableEntry, TableEvent, TableInterest,
        TableName, Value,
    },
};

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

type Reply<'a, T> = BoxFuture<'a, Result<T, DriverError>>;

#[tokio::test]
async fn status_allocates_at_most_twice_as_much_with_many_entries() -> anyhow::Result<()> {
    let entries = (0..1_000).map(|number: u16| {
        anyhow::Ok(TableEntry {
            table: TableName::new("bulk")?,
            key: Key::new(number.to_be_bytes())?,
            value: Value::new([0; 100])?,
        })
    });
    let driver = Arc::new(Bulk(entries.collect::<Result<_, _>>()?));
    let builder = Node::builder().listen("127.0.0.1:0");
    let node = builder.driver("bulk", driver).start().await?;
    let options = NetworkOptions::default().driver("bulk");
    let network = node.network_with("app", options).await?;
    let empty = allocated(&node).await?;

    for number in 0..10 {
        network.join(&format!("e{number}")).await?;
    }

    let filled = allocated(&node).await?;
    assert!(filled <= 2 * empty, "{empty} and {filled} bytes");
    Ok(node.stop().await?)
}

/// Returns the least of several measurements, because the tasks of the node allocate too.
async fn allocated(node: &Node) -> anyhow::Result<usize> {
    let mut least = usize::MAX;
    for _ in 0..5 {
        let region = Region::new(ALLOCATOR);
        node.problems().await?;
        node.metrics().await?;
        least = least.min(region.change().bytes_allocated);
    }
    Ok(least)
}

/// Publishes the same entries for each endpoint.
struct Bulk(Vec<TableEntry>);

impl Driver for Bulk {
    fn capability(&self) -> Capability {
        Capability {
            data_scope: Scope::Global,
            connectivity_scope: Scope::Global,
        }
    }

    fn join<'a>(&'a self, _: &'a EndpointRecord) -> Reply<'a, Joined> {
        let joined = Joined {
            entries: self.0.clone(),
            ..Joined::default()
        };
        Box::pin(async { Ok(joined) })
    }

    fn check_options(&self, _: &Options) -> Result<(), DriverError> {
        Ok(())
    }

    fn create_network<'a>(&'a self, _: &'a NetworkRecord) -> Reply<'a, Vec<TableInterest>> {
        Box::pin(async { Ok(Vec::new()) })
    }

    fn delete_network(&self, _: NetworkId) -> Reply<'_, ()> {
        Box::pin(async { Ok(()) })
    }

    fn create_endpoint<'a>(&'a self, _: &'a EndpointRecord) -> Reply<'a, Vec<Prefix>> {
        Box::pin(async { Ok(Vec::new()) })
    }

    fn delete_endpoint(&self, _: NetworkId, _: EndpointId) -> Reply<'_, ()> {
        Box::pin(async { Ok(()) })
    }

    fn leave(&self, _: NetworkId, _: EndpointId) -> Reply<'_, ()> {
        Box::pin(async { Ok(()) })
    }

    fn event_notify<'a>(&'a self, _: &'a [TableEvent]) -> Reply<'a, ()> {
        Box::pin(async { Ok(()) })
    }

    fn decode_table_entry(
        &self,
        _: &TableName,
        _: &Key,
        _: &Value,
    ) -> Option<(EndpointId, BTreeMap<String, String>)> {
        None
    }

    fn inspect(&self, _: NetworkId) -> BoxFuture<'_, serde_json::Value> {
        Box::pin(async { serde_json::Value::Null })
    }
}
