//! Details of one endpoint, for diagnosis.

use std::time::Duration;

use tokio::time::{Instant, timeout_at};
use weft_contract::{DataplaneView, Decoded, Driver};
use weft_state::{
    model::{Name, NetworkRecord, TableEntry},
    netdb::EntryView,
    tables::ENDPOINTS,
};
use weft_store::StoredEndpoint;

use super::{Endpoints, publish::entry_keys};
use crate::{Applied, ControllerError, EndpointView};

/// Maximum number of table entries that a driver is asked to decode.
const EXPLAINED_MAX: usize = 64;
/// Time limit for all of them. Later entries are shown without their meaning.
const EXPLAINED_WITHIN: Duration = Duration::from_secs(2);

impl Endpoints {
    /// Returns an endpoint and its table entries. For a local endpoint, also the nodes that may not have applied these entries.
    pub async fn inspect(
        &self,
        network: &str,
        endpoint: &str,
    ) -> Result<EndpointDetailView, ControllerError> {
        let network = self.context.network(network).await?;
        let all = self.context.endpoints_of(network.id).await?;
        let by_name = |ours: bool| {
            all.iter().find(|one| {
                (one.node == self.context.node()) == ours && one.record.name.as_str() == endpoint
            })
        };
        let by_id = || all.iter().find(|one| one.record.id.to_string() == endpoint);
        let found = by_name(true).or_else(|| by_name(false)).or_else(by_id);
        let view = found
            .cloned()
            .ok_or_else(|| ControllerError::NoSuchEndpoint {
                network: network.name.clone(),
                endpoint: endpoint.to_owned(),
            })?;
        let own = self.store.own_endpoints(network.id).await?;
        let stored = own.into_iter().find(|own| own.record.id == view.record.id);
        let applied = match &stored {
            Some(_) => Some(self.context.barrier(network.id, Duration::ZERO).await?),
            None => None,
        };
        let driver = self.registry.driver(&network.driver);
        let until = Instant::now() + EXPLAINED_WITHIN;
        let mut entries = Vec::new();
        for entry in self.handle.list(network.id, None).await? {
            let explained = match &driver {
                Some(driver)
                    if entry.owner == view.node
                        && entries.len() < EXPLAINED_MAX
                        && Instant::now() < until =>
                {
                    timeout_at(until, explain(&**driver, &entry))
                        .await
                        .ok()
                        .flatten()
                }
                Some(_) | None => None,
            };
            let is_its = match &stored {
                Some(stored) => {
                    let place = (network.id, entry.table.clone(), entry.key.clone());
                    is_of(stored, &entry)
                        || (entry.ours
                            && self.context.agent().temporary_entries.get(&place).endpoint
                                == Some(stored.record.id))
                }
                None => {
                    let is_described = explained
                        .as_ref()
                        .is_some_and(|explained| explained.endpoint == Some(view.record.id));
                    entry.owner == view.node
                        && (is_described || entry.key == ENDPOINTS.key(&view.record.id))
                }
            };
            if is_its {
                entries.push(EntryDetail { entry, explained });
            }
        }
        let dataplane = match &driver {
            Some(driver) => driver.dataplane(network.id).await,
            None => None,
        };
        let dataplane = dataplane.map(|mut seen| {
            seen.compared.retain(|one| one.is_of(&view.record));
            (network.clone(), seen)
        });
        Ok(EndpointDetailView {
            dataplane,
            view,
            driver: network.driver,
            entries,
            applied,
        })
    }
}

/// Asks a driver to decode an entry. Returns `None` if the driver cannot decode it or fails.
async fn explain(driver: &dyn Driver, entry: &EntryView) -> Option<Decoded> {
    let asked = TableEntry {
        table: entry.table.clone(),
        key: entry.key.clone(),
        value: entry.value.clone(),
    };
    match driver.decode(&asked).await {
        Ok(explained) => explained,
        Err(error) => {
            tracing::debug!(%error, "a driver failed to decode a table entry");
            None
        }
    }
}

fn is_of(stored: &StoredEndpoint, entry: &EntryView) -> bool {
    let place = (entry.network, entry.table.clone(), entry.key.clone());
    entry.ours && entry_keys(stored).contains(&place)
}

/// An endpoint with details from all sources.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EndpointDetailView {
    /// The endpoint.
    pub view: EndpointView,
    /// The driver of its network.
    pub driver: Name,
    /// Its table entries, as seen by this node.
    pub entries: Vec<EntryDetail>,
    /// Members that may not have applied this node's changes; `None` for an endpoint of another node.
    pub applied: Option<Applied>,
    /// Its desired and actual kernel state on this node; `None` if the driver does not report it.
    pub dataplane: Option<(NetworkRecord, DataplaneView)>,
}

/// A table entry with the driver's description.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EntryDetail {
    /// The entry.
    pub entry: EntryView,
    /// The decoded content; `None` if the driver does not decode it.
    pub explained: Option<Decoded>,
}
