//! Drivers of another crate. `examples/driver.rs` shows that they receive events.

use std::{collections::BTreeMap, net::IpAddr, sync::Arc};

use weft::driver::Null;
use weft_node::{
    NetworkOptions,
    driver::{
        AddressRequest, BoxFuture, Capability, Driver, DriverError, EndpointId, EndpointRecord,
        IpamCapability, IpamDriver, IpamError, Joined, Key, NetworkId, NetworkRecord, Options,
        Pool, PoolRequest, Prefix, Spaces, TableEvent, TableInterest, TableName, Value,
    },
};

#[tokio::test]
async fn registered_driver_assigns_the_address() -> anyhow::Result<()> {
    let driver = fixed()?;
    let address = driver.address;
    let node = super::local().ipam_driver("fixed", driver).start().await?;

    let network = node
        .network_with("app", NetworkOptions::default().ipam_driver("fixed"))
        .await?;

    assert_eq!(network.join("web").await?.addresses, [address]);
    Ok(())
}

#[tokio::test]
async fn endpoint_without_its_ipam_driver_is_a_problem() -> anyhow::Result<()> {
    let data = tempfile::tempdir()?;
    let stored = || super::local().data_dir(data.path());
    let node = stored().ipam_driver("fixed", fixed()?).start().await?;
    let options = NetworkOptions::default().ipam_driver("fixed");
    node.network_with("app", options).await?.join("web").await?;
    node.stop().await?;

    let node = stored().start().await?;

    super::faults::until_problems(&node, |found| found.concat().contains("register fixed")).await
}

#[tokio::test]
async fn refused_join_leaves_no_endpoint() -> anyhow::Result<()> {
    let node = super::local()
        .driver("refusing", Arc::new(Refusing))
        .start()
        .await?;
    let network = node
        .network_with("app", NetworkOptions::default().driver("refusing"))
        .await?;

    assert!(network.join("web").await.is_err());

    assert_eq!(network.remove().await, Ok(()));
    Ok(())
}

fn fixed() -> anyhow::Result<Arc<Fixed>> {
    let pool = Pool {
        id: "only".to_owned(),
        prefix: Prefix("198.51.100.0/24".parse()?),
        gateway: Some("198.51.100.1".parse()?),
    };
    let address = "198.51.100.77".parse()?;
    Ok(Arc::new(Fixed { pool, address }))
}

struct Fixed {
    pool: Pool,
    address: IpAddr,
}

type Reply<'a, T, E = IpamError> = BoxFuture<'a, Result<T, E>>;

impl IpamDriver for Fixed {
    fn capability(&self) -> IpamCapability {
        IpamCapability::default()
    }

    fn spaces(&self) -> Spaces {
        Spaces::default()
    }

    fn request_pool<'a>(&'a self, _: &'a PoolRequest) -> Reply<'a, Pool> {
        Box::pin(async { Ok(self.pool.clone()) })
    }

    fn release_pool<'a>(&'a self, _: &'a str) -> Reply<'a, ()> {
        Box::pin(async { Ok(()) })
    }

    fn request_address<'a>(&'a self, _: &'a Pool, request: AddressRequest) -> Reply<'a, IpAddr> {
        Box::pin(async move { Ok(request.address.unwrap_or(self.address)) })
    }

    fn release_address<'a>(&'a self, _: &'a str, _: IpAddr) -> Reply<'a, ()> {
        Box::pin(async { Ok(()) })
    }

    fn holds(&self, _: &str) -> bool {
        true
    }

    fn look(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }
}

/// The driver `null`, but each join fails.
struct Refusing;

impl Driver for Refusing {
    fn join<'a>(&'a self, endpoint: &'a EndpointRecord) -> Reply<'a, Joined, DriverError> {
        Box::pin(async { Err(DriverError::NoEndpoint(endpoint.id)) })
    }

    fn capability(&self) -> Capability {
        Null.capability()
    }

    fn check_options(&self, options: &Options) -> Result<(), DriverError> {
        Null.check_options(options)
    }

    fn create_network<'a>(
        &'a self,
        network: &'a NetworkRecord,
    ) -> Reply<'a, Vec<TableInterest>, DriverError> {
        Null.create_network(network)
    }

    fn delete_network(&self, network: NetworkId) -> Reply<'_, (), DriverError> {
        Null.delete_network(network)
    }

    fn create_endpoint<'a>(
        &'a self,
        endpoint: &'a EndpointRecord,
    ) -> Reply<'a, Vec<Prefix>, DriverError> {
        Null.create_endpoint(endpoint)
    }

    fn delete_endpoint(
        &self,
        network: NetworkId,
        endpoint: EndpointId,
    ) -> Reply<'_, (), DriverError> {
        Null.delete_endpoint(network, endpoint)
    }

    fn leave(&self, network: NetworkId, endpoint: EndpointId) -> Reply<'_, (), DriverError> {
        Null.leave(network, endpoint)
    }

    fn event_notify<'a>(&'a self, events: &'a [TableEvent]) -> Reply<'a, (), DriverError> {
        Null.event_notify(events)
    }

    fn decode_table_entry(
        &self,
        _: &TableName,
        _: &Key,
        _: &Value,
    ) -> Option<(EndpointId, BTreeMap<String, String>)> {
        None
    }

    fn inspect(&self, network: NetworkId) -> BoxFuture<'_, serde_json::Value> {
        Null.inspect(network)
    }
}
