//! Recognises Weft's links after another program has changed their name or their MAC address, and restores these.

use std::path::Path;

use rtnetlink::LinkUnspec;

use super::name;
use crate::{
    DataplaneError,
    core::model::{Mac, Vni},
    link_name,
    linux::{
        kernel::{
            link::{self, KernelLink},
            netlink::{Netlink, refused},
        },
        sandbox::placement,
    },
};

/// Restores the names in the namespace of a network by the aliases of the links. Returns whether it has changed one.
pub(crate) async fn restore_names(
    netlink: &Netlink,
    links: &[KernelLink],
) -> Result<bool, DataplaneError> {
    let mut has_changed = false;
    for link in links
        .iter()
        .filter(|link| name::id_of(&link.name).is_none())
    {
        let words: Vec<&str> = link
            .alias
            .iter()
            .flat_map(|alias| alias.split(' '))
            .collect();
        let former = match words.as_slice() {
            ["weft", "port", ..] => link
                .tunnel
                .and_then(|(vni, _)| Vni::new(vni))
                .map(name::tunnel),
            ["weft", "endpoint", id, ..] => id.parse().ok().map(link_name),
            // The comparison creates another bridge.
            ["weft", "bridge"] => None,
            _ => continue,
        };
        let restored = match former.filter(|name| links.iter().all(|other| other.name != *name)) {
            Some(name) => rename(netlink, link.index, &name).await,
            None => link::remove(netlink, link.index).await,
        };
        restored.map_err(refused(format!("restore the name of link {}", link.name)))?;
        has_changed = true;
    }
    Ok(has_changed)
}

/// Gives the other end of a veth pair its MAC address again, if it is in this sandbox.
pub(crate) async fn restore_mac(
    inner: &KernelLink,
    path: &Path,
    mac: Mac,
) -> Result<(), DataplaneError> {
    let (_, inside) = placement::enter(path).await?;
    let is_other_end =
        |link: &KernelLink| link.pair == Some(inner.index) && inner.pair == Some(link.index);
    let Some(outer) = link::list(&inside).await?.into_iter().find(is_other_end) else {
        return Ok(());
    };
    let message = LinkUnspec::new_with_index(outer.index).address(mac.0.to_vec());
    let restored = link::set(&inside, message.build()).await;
    restored.map_err(refused(format!(
        "restore the MAC address of link {}",
        outer.name
    )))
}

/// Leaves the link down, because older kernels rename no other.
pub(crate) async fn rename(netlink: &Netlink, index: u32, name: &str) -> std::io::Result<()> {
    link::set(netlink, LinkUnspec::new_with_index(index).down().build()).await?;
    link::set(
        netlink,
        LinkUnspec::new_with_index(index).name(name).build(),
    )
    .await
}
