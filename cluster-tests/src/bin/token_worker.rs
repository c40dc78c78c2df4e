//! A worker of a cluster with tokens, for tests. It has no handler for signals.
#![expect(clippy::print_stdout, reason = "the tests read its output")]

use weft_node::{Change, Error, Node};

#[tokio::main]
async fn main() -> Result<(), Error> {
    let mut builder = Node::builder().listen("127.0.0.1:0");
    if let [_, seed, token] = &Vec::from_iter(std::env::args())[..] {
        builder = builder.join(seed, token);
    }
    let node = builder.start().await?;
    println!("join with: {} {}", node.address(), node.token().await?);

    let workers = node.network("app").await?.table("workers")?;
    workers.put(node.name(), "idle").await?;
    let mut changes = workers.watch();
    while let Some(change) = changes.next().await {
        match change {
            Change::Put(entry) => println!("+ {entry}"),
            Change::Removed(entry) => println!("- {entry}"),
            Change::Synced => println!("the list is complete"),
        }
    }
    node.stop().await
}
