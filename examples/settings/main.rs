//! Settings that outlive their writer, although each entry ends with its node.
//!
//! Each node writes a setting under its own key, with a version, and readers take the greatest version. Each node also copies that winner
//! to its own key. The limits:
//!
//! - A setting is lost if all nodes with a copy stop before another one has it, unless they have a data directory.
//! - Each node stores the copies of all nodes, so this suits few, small settings.
//! - If both sides of a partition change a setting, the side with more changes wins, not the later one.
//! - A setting cannot be removed, because another copy would bring it back. Store an empty value instead.
#![expect(clippy::print_stdout, reason = "an example shows its results")]

#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, time::Duration};

use tokio::sync::Mutex;
use weft_gossip::{Change, Entry, Error, Node, NodeId, Table};

/// A version and a value. The value breaks a tie.
type Versioned = (u64, String);

/// The keys of its table are `SETTING/NODE`, and the values `VERSION VALUE`.
struct Settings {
    table: Table,
    node: NodeId,
    /// What this node has written. The lock keeps an older version from replacing a newer one.
    copies: Mutex<BTreeMap<String, Versioned>>,
}

impl Settings {
    fn new(node: &Node) -> Result<Self, Error> {
        Ok(Self {
            table: node.table("settings")?,
            node: node.id(),
            copies: Mutex::default(),
        })
    }

    async fn get(&self, name: &str) -> Result<Option<String>, Error> {
        Ok(self.newest(name).await?.map(|(_, value)| value))
    }

    async fn set(&self, name: &str, value: &str) -> Result<(), Error> {
        let mut copies = self.copies.lock().await;
        let version = self.newest(name).await?.map_or(0, |(version, _)| version);
        self.write(
            &mut copies,
            name,
            (version.saturating_add(1), value.to_owned()),
        )
        .await
    }

    /// Copies each newer setting of another node, until this one stops.
    async fn keep_copies(&self) -> Result<(), Error> {
        let mut changes = self.table.watch();
        while let Some(change) = changes.next().await {
            if let Change::Put(entry) = change
                && let Some((name, versioned)) = parse(&entry)
            {
                let mut copies = self.copies.lock().await;
                if copies.get(&name).is_none_or(|copy| *copy < versioned) {
                    self.write(&mut copies, &name, versioned).await?;
                }
            }
        }
        Ok(())
    }

    async fn newest(&self, name: &str) -> Result<Option<Versioned>, Error> {
        let entries = self.table.list(format!("{name}/")).await?;
        let copies = entries
            .iter()
            .filter_map(parse)
            .filter(|(of, _)| of == name);
        Ok(copies.map(|(_, versioned)| versioned).max())
    }

    async fn write(
        &self,
        copies: &mut BTreeMap<String, Versioned>,
        name: &str,
        (version, value): Versioned,
    ) -> Result<(), Error> {
        let key = format!("{name}/{}", self.node);
        self.table.put(key, format!("{version} {value}")).await?;
        copies.insert(name.to_owned(), (version, value));
        Ok(())
    }
}

fn parse(entry: &Entry) -> Option<(String, Versioned)> {
    let (key, text) = (entry.key_text(), entry.value_text());
    let (name, _node) = key.rsplit_once('/')?;
    let (version, value) = text.split_once(' ')?;
    Some((name.to_owned(), (version.parse().ok()?, value.to_owned())))
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let secret = std::env::var("WEFT_SECRET").or(Err("set WEFT_SECRET"))?;
    let local = || Node::builder().secret(&secret).listen("127.0.0.1:0");
    let writer = local().start().await?;
    let keeper = local().seed(writer.address()).start().await?;
    let kept = Settings::new(&keeper)?;

    let steps = async {
        Settings::new(&writer)?
            .set("silence", "disk alerts")
            .await?;
        while kept.copies.lock().await.is_empty() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        writer.stop().await?;
        println!("The writer has stopped.");

        let reader = local().seed(keeper.address()).start().await?;
        let silence = Settings::new(&reader)?.get("silence").await?;
        println!(
            "A new node reads: {}",
            silence.ok_or("the setting is lost")?
        );
        Ok(())
    };
    tokio::select! {
        done = steps => done,
        ended = kept.keep_copies() => Ok(ended?),
    }
}
