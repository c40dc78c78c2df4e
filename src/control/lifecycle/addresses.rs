//! The file with the members that this node reaches at another address than their advertised one, as a cloud host behind 1:1 NAT.
//! After a reboot, the node may reach no member without it.
//!
//! Each line has the id of a node and its address. Earlier releases ignore the file.

use std::{collections::BTreeMap, fs, net::SocketAddr, path::Path};

use anyhow::Context;
use weft_state::model::NodeId;

use crate::{read_text, write_secret};

const FILE: &str = "addresses";

/// Skips invalid lines: the seeds and the other members also know these addresses.
pub fn read(data_dir: &Path) -> BTreeMap<NodeId, SocketAddr> {
    let text = read_text(&data_dir.join(FILE)).unwrap_or_default();
    let entries = text.lines().filter_map(|line| {
        let (node, address) = line.trim().split_once(' ')?;
        Some((node.parse().ok()?, address.parse().ok()?))
    });
    entries.collect()
}

/// Replaces or removes the file, unless it has this content.
pub fn write(data_dir: &Path, addresses: &BTreeMap<NodeId, SocketAddr>) -> anyhow::Result<()> {
    if read(data_dir) == *addresses {
        return Ok(());
    }
    let path = data_dir.join(FILE);
    let lines = addresses.iter();
    let text: String = lines
        .map(|(node, address)| format!("{node} {address}\n"))
        .collect();
    let written = if text.is_empty() {
        fs::remove_file(&path)
    } else {
        write_secret(&path, text.as_bytes())
    };
    written.with_context(|| format!("cannot write {}", path.display()))
}
