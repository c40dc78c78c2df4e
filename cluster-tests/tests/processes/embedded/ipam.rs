//! An IPAM driver of another crate. `examples/driver.rs` has a network driver.

use std::{net::IpAddr, sync::Arc};

use weft_node::{
    NetworkOptions,
    driver::{
        AddressRequest, BoxFuture, IpamCapability, IpamDriver, IpamError, Pool, PoolRequest,
        Prefix, Spaces,
    },
};

#[tokio::test]
async fn registered_driver_assigns_the_address() -> anyhow::Result<()> {
    let address = "198.51.100.77".parse()?;
    let pool = Pool {
        id: "only".to_owned(),
        prefix: Prefix("198.51.100.0/24".parse()?),
        gateway: Some("198.51.100.1".parse()?),
    };
    let node = super::local()
        .ipam_driver("fixed", Arc::new(Fixed { pool, address }))
        .start()
        .await?;

    let network = node
        .network_with("app", NetworkOptions::default().ipam_driver("fixed"))
        .await?;

    assert_eq!(network.join("web").await?.addresses, [address]);
    Ok(())
}

struct Fixed {
    pool: Pool,
    address: IpAddr,
}

type Reply<'a, T> = BoxFuture<'a, Result<T, IpamError>>;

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
