//! Finds the clients of the TCP connections that are open when a policy begins. Their packets alone do not show that.

use std::{io, net::SocketAddr, path::Path};

use weft_cluster::{ControllerError, context::local_store::LocalStore};
use weft_core::model::NetworkRecord;
use weft_dataplane::{Inspector, OpenConnection, OpenSandbox};

/// Maximum number of connections of one sandbox. For further ones, the sender of the next packet counts as the client.
const CONNECTIONS_MAX: usize = 65_536;

/// Returns the connections of this host and its containers in a network. Those that cannot be read are left out, so that the rules
/// are installed in any case.
pub(super) async fn list(store: &LocalStore, network: &NetworkRecord) -> Vec<OpenConnection> {
    let paths = sandboxes(store, network).await.unwrap_or_else(|error| {
        tracing::debug!(%error, "cannot list the sandboxes, their connections may end");
        Vec::new()
    });
    let is_inside = |end: SocketAddr| {
        let mut subnets = network.subnets.iter();
        subnets.any(|subnet| subnet.prefix.0.contains(&end.ip()))
    };
    let mut all = Vec::new();
    for path in paths.iter().map(|path| Some(Path::new(path))).chain([None]) {
        match connections(path).await {
            Ok(mut open) => {
                open.retain(|open| is_inside(open.client) && is_inside(open.server));
                all.extend(open.into_iter().take(CONNECTIONS_MAX));
            }
            Err(error) => tracing::debug!(%error, ?path, "cannot list connections, they may end"),
        }
    }
    all
}

async fn sandboxes(
    store: &LocalStore,
    network: &NetworkRecord,
) -> Result<Vec<String>, ControllerError> {
    let mut paths = Vec::new();
    for endpoint in store.own_endpoints(network.id).await? {
        let sandbox = store.access(move |store| store.sandbox(endpoint.record.id));
        paths.extend(sandbox.await?.map(|sandbox| sandbox.path));
    }
    paths.retain(|path| Path::new(path).is_absolute());
    Ok(paths)
}

/// `None` is the host.
async fn connections(path: Option<&Path>) -> io::Result<Vec<OpenConnection>> {
    let open = |path| OpenSandbox::at(path)?.ok_or(io::Error::from(io::ErrorKind::NotFound));
    let inspector = Inspector::open(path.map(open).transpose()?).await?;
    inspector.connections().await
}
