//! A network driver outside of Weft. Each endpoint publishes the gateway of its host, and the other node derives a route.
#![expect(clippy::print_stdout, reason = "an example shows its results")]

use std::{collections::BTreeMap, error::Error, sync::Arc};

use tokio::sync::mpsc;
use weft_node::{
    NetworkOptions, Node,
    driver::{
        BoxFuture, Capability, Driver, DriverError, EndpointId, EndpointRecord, Joined, Key,
        NetworkId, NetworkRecord, ObjectType, Options, Prefix, Scope, TableEntry, TableEvent,
        TableInterest, TableName, Value,
    },
};

type Reply<'a, T> = BoxFuture<'a, Result<T, DriverError>>;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let (sender, mut commands) = mpsc::channel(16);
    let table = TableName::new("gateways")?;
    let with_driver = |gateway| {
        let driver = Routed {
            table: table.clone(),
            gateway,
            commands: sender.clone(),
        };
        Node::builder()
            .listen("127.0.0.1:0")
            .driver("routed", Arc::new(driver))
    };
    let first = with_driver("192.0.2.1").start().await?;
    let options = NetworkOptions::default()
        .driver("routed")
        .subnet("198.51.100.0/24");
    let network = first.network_with("app", options).await?;
    let second = with_driver("192.0.2.2")
        .join(first.address(), first.token().await?)
        .start()
        .await?;

    network.join("web").await?;
    println!(
        "after the join, {}",
        commands.recv().await.ok_or("no command")?
    );
    network.leave("web").await?;
    println!(
        "after the leave, {}",
        commands.recv().await.ok_or("no command")?
    );

    second.stop().await?;
    Ok(first.stop().await?)
}

/// It sends the commands that a real driver would run.
struct Routed {
    table: TableName,
    gateway: &'static str,
    commands: mpsc::Sender<String>,
}

impl Driver for Routed {
    fn capability(&self) -> Capability {
        Capability {
            data_scope: Scope::Global,
            connectivity_scope: Scope::Global,
        }
    }

    /// Subscribes to the table.
    fn create_network<'a>(&'a self, _: &'a NetworkRecord) -> Reply<'a, Vec<TableInterest>> {
        Box::pin(async {
            Ok(vec![TableInterest {
                table: self.table.clone(),
                object: ObjectType::Opaque,
            }])
        })
    }

    /// Returns the entries of an endpoint. Weft removes them when it leaves, or when this node fails.
    fn join<'a>(&'a self, endpoint: &'a EndpointRecord) -> Reply<'a, Joined> {
        Box::pin(async {
            let address = endpoint
                .address
                .ok_or_else(|| refused("the network has no subnet"))?;
            let entry = TableEntry {
                table: self.table.clone(),
                key: Key::new(address.0.addr().to_string()).map_err(refused)?,
                value: Value::new(self.gateway).map_err(refused)?,
            };
            Ok(Joined {
                entries: vec![entry],
                ..Joined::default()
            })
        })
    }

    /// Receives the entries of other nodes.
    fn event_notify<'a>(&'a self, events: &'a [TableEvent]) -> Reply<'a, ()> {
        Box::pin(async move {
            for event in events {
                let address = String::from_utf8_lossy(event.key.as_bytes());
                let command = match &event.value {
                    Some(gateway) => format!(
                        "replace {address} via {}",
                        String::from_utf8_lossy(gateway.as_bytes())
                    ),
                    None => format!("del {address}"),
                };
                let line = format!("{} runs: ip route {command}", self.gateway);
                self.commands.send(line).await.map_err(refused)?;
            }
            Ok(())
        })
    }

    // This driver has no options and no state.

    fn check_options(&self, options: &Options) -> Result<(), DriverError> {
        options
            .is_empty()
            .then_some(())
            .ok_or_else(|| refused("it has no options"))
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

    fn decode_table_entry(
        &self,
        _: &TableName,
        _: &Key,
        _: &Value,
    ) -> Option<(EndpointId, BTreeMap<String, String>)> {
        None
    }

    fn inspect(&self, _: NetworkId) -> BoxFuture<'_, serde_json::Value> {
        Box::pin(async { serde_json::json!({ "gateway": self.gateway }) })
    }
}

fn refused(reason: impl ToString) -> DriverError {
    DriverError::Refused {
        driver: "routed".to_owned(),
        reason: reason.to_string(),
    }
}
