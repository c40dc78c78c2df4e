//! A service registry on three nodes. An instance vanishes when its endpoint leaves, its TTL ends, or its node stops.
#![expect(clippy::print_stdout, reason = "an example shows its results")]

use std::{error::Error, time::Duration};

use weft_node::{Change, Node, Watch};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let local = || Node::builder().listen("127.0.0.1:0");
    let proxy = local().name("proxy").start().await?;
    let token = proxy.token().await?;
    let mut instances = proxy
        .network("shop")
        .await?
        .table("services")?
        .watch_prefix("web/");
    show_next(&mut instances).await?;

    let first = local()
        .name("first")
        .join(proxy.address(), &token)
        .start()
        .await?;
    let second = local()
        .name("second")
        .join(proxy.address(), &token)
        .start()
        .await?;
    let shop = first.network("shop").await?;
    let services = shop.table("services")?;

    println!("An instance that ends with its endpoint:");
    shop.join("web").await?;
    services
        .with_endpoint("web")
        .put("web/1", "192.0.2.1:80")
        .await?;
    show_next(&mut instances).await?;
    shop.leave("web").await?;
    show_next(&mut instances).await?;

    println!("One that is not renewed:");
    services
        .with_ttl(Duration::from_secs(3))
        .put("web/2", "192.0.2.1:81")
        .await?;
    show_next(&mut instances).await?;
    show_next(&mut instances).await?;

    println!("One on a node that stops:");
    second
        .network("shop")
        .await?
        .table("services")?
        .put("web/3", "192.0.2.2:80")
        .await?;
    show_next(&mut instances).await?;
    second.stop().await?;
    show_next(&mut instances).await?;

    first.stop().await?;
    Ok(proxy.stop().await?)
}

async fn show_next(instances: &mut Watch<Change>) -> Result<(), &'static str> {
    match instances.next().await.ok_or("the proxy has stopped")? {
        Change::Put(entry) => println!("  the proxy adds {entry}"),
        Change::Removed(entry) => println!("  the proxy removes {entry}"),
        Change::Synced => println!("The proxy has the list of instances."),
    }
    Ok(())
}
