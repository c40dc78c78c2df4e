//! The example of the README. It needs the variable `WEFT_SECRET`. Its arguments are the addresses of other workers.
#![expect(clippy::print_stdout, reason = "an example shows its results")]

use tokio::signal::unix::{SignalKind, signal};
use weft_gossip::{Change, Node};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut terminate = signal(SignalKind::terminate())?;
    let secret = std::env::var("WEFT_SECRET").or(Err("set WEFT_SECRET"))?;
    let mut builder = Node::builder().secret(secret).listen("127.0.0.1:0");
    for seed in std::env::args().skip(1) {
        builder = builder.seed(seed);
    }
    let node = builder.start().await?;
    println!("listening at {}", node.address());

    let workers = node.table("workers")?;
    workers.put(node.name(), "idle").await?;
    let mut changes = workers.watch();
    loop {
        tokio::select! {
            change = changes.next() => match change {
                Some(Change::Put(entry)) => println!("+ {entry}"),
                Some(Change::Removed(entry)) => println!("- {entry}"),
                Some(Change::Synced) => println!("the list is complete"),
                None => break,
            },
            _ = terminate.recv() => break,
        }
    }
    Ok(node.stop().await?)
}
