//! A service registry on three nodes. An instance vanishes when it is removed, its TTL ends, or its node stops.
#![expect(clippy::print_stdout, reason = "an example shows its results")]

use std::{error::Error, time::Duration};

use weft_gossip::{Change, Node, Watch};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let secret = std::env::var("WEFT_SECRET").or(Err(
        "set WEFT_SECRET to the output of `openssl rand -hex 32`",
    ))?;
    let local = |name| {
        Node::builder()
            .name(name)
            .secret(&secret)
            .listen("127.0.0.1:0")
    };
    let proxy = local("proxy").start().await?;
    let mut instances = proxy.table("services")?.watch_prefix("web/");
    show_next(&mut instances).await?;

    let first = local("first").seed(proxy.address()).start().await?;
    let second = local("second").seed(proxy.address()).start().await?;
    let services = first.table("services")?;

    println!("An instance that is removed:");
    services.put("web/1", "192.0.2.1:80").await?;
    show_next(&mut instances).await?;
    services.remove("web/1").await?;
    show_next(&mut instances).await?;

    println!("One that is not renewed:");
    services
        .with_ttl(Duration::from_secs(3))
        .put("web/2", "192.0.2.1:81")
        .await?;
    show_next(&mut instances).await?;
    show_next(&mut instances).await?;

    println!("One that ends with its node:");
    second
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
