//! Drivers and allocators that implement the former names of methods.

use std::{collections::BTreeMap, path::PathBuf};

use futures_util::{
    FutureExt,
    future::{self, BoxFuture},
};
use tokio_util::sync::CancellationToken;
use weft_contract::{
    Allocation, Capability, Driver, DriverError, Joined, NetworkAllocator, Null, SandboxPlace,
    TableEvent, TableInterest,
};
use weft_core::model::{
    EndpointId, EndpointRecord, Key, Mac, Name, NetworkId, NetworkRecord, Prefix, TableName, Value,
};

const NETWORK: NetworkId = NetworkId(1);
const ENDPOINT: EndpointId = EndpointId(2);

#[test]
fn driver_with_former_method_names_works() {
    let driver = Former::default();
    driver.session.cancel();
    let place = SandboxPlace {
        path: PathBuf::from("/run/netns/web"),
        name: None,
    };
    let (endpoint, joined) = (endpoint(), Joined::default());

    let moved = driver
        .move_to_sandbox(&endpoint, &joined, &place)
        .now_or_never();
    let lost = driver.next_lost_sandbox(NETWORK).now_or_never();
    let synced = driver.initial_sync_done(NETWORK).now_or_never();

    assert!(matches!(moved, Some(Ok(name)) if name == "/run/netns/web"));
    assert_eq!(lost, Some(ENDPOINT));
    assert!(matches!(synced, Some(Err(DriverError::NoNetwork(NETWORK)))));
    assert!(driver.outlives_daemon());
    assert!(Driver::session(&driver).is_cancelled());
    assert!(NetworkAllocator::session(&driver).is_cancelled());
}

#[tokio::test]
#[expect(deprecated, reason = "a program for release 0.1.0 uses these names")]
async fn former_names_can_be_called() {
    use weft_core::{
        model::{Dot, Vtep},
        overlay::Underlay,
    };

    let _type: Option<Dot> = None;
    let _method = <crate::RemoteIpam as weft_contract::IpamDriver>::life;
    let underlay = Underlay::assumed(Vtep([192, 0, 2, 1].into()));
    let driver = crate::Overlay::new(
        underlay,
        std::sync::Arc::new(weft_dataplane::Memory::default()),
    );
    let place = SandboxPlace {
        path: PathBuf::new(),
        name: None,
    };

    let moved = driver.enter(&endpoint(), &Joined::default(), &place).await;

    assert!(matches!(moved, Err(DriverError::NoNetwork(NETWORK))));
}

fn endpoint() -> EndpointRecord {
    EndpointRecord {
        id: ENDPOINT,
        network: NETWORK,
        name: Name::new("web").unwrap(),
        address: None,
        second: None,
        mac: Mac([2, 0, 0, 0, 0, 2]),
    }
}

/// Implements the former names only. All other methods are those of [`Null`].
#[derive(Default)]
struct Former {
    session: CancellationToken,
}

impl NetworkAllocator for Former {
    fn needs(&self) -> Allocation {
        Allocation::default()
    }

    fn life(&self) -> CancellationToken {
        self.session.clone()
    }
}

impl Driver for Former {
    fn capability(&self) -> Capability {
        Null.capability()
    }

    fn check_options(&self, options: &BTreeMap<String, String>) -> Result<(), DriverError> {
        Null.check_options(options)
    }

    fn create_network<'a>(
        &'a self,
        network: &'a NetworkRecord,
    ) -> BoxFuture<'a, Result<Vec<TableInterest>, DriverError>> {
        Null.create_network(network)
    }

    fn delete_network(&self, network: NetworkId) -> BoxFuture<'_, Result<(), DriverError>> {
        Null.delete_network(network)
    }

    fn create_endpoint<'a>(
        &'a self,
        endpoint: &'a EndpointRecord,
    ) -> BoxFuture<'a, Result<Vec<Prefix>, DriverError>> {
        Null.create_endpoint(endpoint)
    }

    fn delete_endpoint(
        &self,
        network: NetworkId,
        endpoint: EndpointId,
    ) -> BoxFuture<'_, Result<(), DriverError>> {
        Null.delete_endpoint(network, endpoint)
    }

    fn join<'a>(
        &'a self,
        endpoint: &'a EndpointRecord,
    ) -> BoxFuture<'a, Result<Joined, DriverError>> {
        Null.join(endpoint)
    }

    fn leave(
        &self,
        network: NetworkId,
        endpoint: EndpointId,
    ) -> BoxFuture<'_, Result<(), DriverError>> {
        Null.leave(network, endpoint)
    }

    fn event_notify<'a>(
        &'a self,
        events: &'a [TableEvent],
    ) -> BoxFuture<'a, Result<(), DriverError>> {
        Null.event_notify(events)
    }

    fn decode_table_entry(
        &self,
        table: &TableName,
        key: &Key,
        value: &Value,
    ) -> Option<(EndpointId, BTreeMap<String, String>)> {
        Null.decode_table_entry(table, key, value)
    }

    fn inspect(&self, network: NetworkId) -> BoxFuture<'_, serde_json::Value> {
        Null.inspect(network)
    }

    fn enter<'a>(
        &'a self,
        _endpoint: &'a EndpointRecord,
        _joined: &'a Joined,
        sandbox: &'a SandboxPlace,
    ) -> BoxFuture<'a, Result<String, DriverError>> {
        Box::pin(future::ready(Ok(sandbox.path.display().to_string())))
    }

    fn vanished(&self, _network: NetworkId) -> BoxFuture<'_, EndpointId> {
        Box::pin(future::ready(ENDPOINT))
    }

    fn settled(&self, network: NetworkId) -> BoxFuture<'_, Result<(), DriverError>> {
        Box::pin(future::ready(Err(DriverError::NoNetwork(network))))
    }

    fn is_older_than_us(&self) -> bool {
        true
    }

    fn life(&self) -> CancellationToken {
        self.session.clone()
    }
}
