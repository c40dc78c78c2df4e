//! Names of the endpoints of this node: their own, and aliases.

use std::collections::BTreeSet;

use weft_state::{
    keys::SERVICE,
    model::{DnsName, DnsNamesRecord, EndpointId, EndpointRecord, Name, NamesRecord, NetworkId},
    tables::{CONTAINER_LABELS, DNS_NAMES, NAMES},
};
use weft_store::StoredEndpoint;

use crate::{ControllerError, Endpoints, endpoints::properties};

/// Number of digits of an endpoint's id in a name that is derived from it.
const SHORT_ID: usize = 12;
/// Maximum number of aliases that an endpoint collects through changes of its names and labels. Beyond it, former ones are dropped with
/// a warning. So many of the longest names fit into one entry.
const ALIASES_MAX: usize = 250;

/// The names of an endpoint, as its engine lists them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EndpointNames {
    /// The endpoint.
    pub endpoint: EndpointId,
    /// The names, the container's first.
    pub names: Vec<DnsName>,
    /// Whether these are all names. If not, the endpoint keeps the other ones that it has.
    pub is_complete: bool,
}

impl Endpoints {
    /// Changes the names of endpoints of one network, and returns the endpoints that now have them.
    ///
    /// An endpoint is missing in the result if it does not exist yet, or if its first name belongs to an endpoint that is not in `all`.
    /// Endpoints that exchange their names must be changed together. After an error, the other endpoints are changed all the same.
    pub async fn rename(
        &self,
        network: NetworkId,
        all: Vec<EndpointNames>,
    ) -> Result<BTreeSet<EndpointId>, ControllerError> {
        let this = self.clone();
        self.context
            .run_to_completion(async move { this.rename_now(network, all).await })
            .await
    }

    async fn rename_now(
        &self,
        network: NetworkId,
        all: Vec<EndpointNames>,
    ) -> Result<BTreeSet<EndpointId>, ControllerError> {
        let _lock = self.locks.lock(network).await;
        let renamed: BTreeSet<EndpointId> = all.iter().map(|names| names.endpoint).collect();
        let mut taken = BTreeSet::new();
        let (mut named, mut failure) = (BTreeSet::new(), None);
        for names in all {
            let id = names.endpoint;
            let Some(before) = &self.store.own_endpoint_by_id(network, id).await? else {
                continue;
            };
            for name in names.names.iter().chain(&aliases(before)).filter_map(short) {
                let wanted = name.clone();
                let holders = self.store.query_endpoints(move |own| {
                    let holders = own.named(network, &wanted);
                    holders
                        .map(|holder| holder.record.id)
                        .collect::<BTreeSet<_>>()
                });
                if !holders.await?.is_subset(&renamed) {
                    taken.insert(name);
                }
            }
            let first = names.names.first().cloned();
            let now = with_names(before, names, &taken);
            let name = now.record.name.clone();
            if now != *before {
                if let Err(error) = self.publisher.update(before, &now).await {
                    taken.insert(before.record.name.clone());
                    failure.get_or_insert(error);
                    continue;
                }
                tracing::info!(%network, endpoint = %id, %name, "endpoint named");
            }
            // A name that does not fit the record is in the table of long names.
            if first.is_none_or(|first| short(&first).is_none_or(|first| first == name)) {
                named.insert(id);
            }
            taken.insert(name);
        }
        failure.map_or(Ok(named), Err)
    }
}

/// Returns a new endpoint with aliases. If its name is taken, that is an alias too, and the first digits of its id are the name.
pub(super) fn with_aliases(
    record: EndpointRecord,
    mut aliases: Vec<DnsName>,
    is_taken: bool,
) -> StoredEndpoint {
    let mut new = StoredEndpoint {
        record,
        joined: false,
        entries: Vec::new(),
    };
    if is_taken {
        aliases.extend(DnsName::new(new.record.name.as_str()));
        let id = new.record.id.to_string();
        new.record.name = Name::new(&id[..SHORT_ID]).expect("hexadecimal digits are a name");
    }
    put_aliases(&mut new, aliases);
    new
}

/// Returns an endpoint with other names. The first one that is not taken becomes the name in its record.
fn with_names(
    before: &StoredEndpoint,
    names: EndpointNames,
    taken: &BTreeSet<Name>,
) -> StoredEndpoint {
    let mut now = before.clone();
    let mut all = names.names;
    if !names.is_complete {
        all.extend(aliases(before));
    }
    let mut candidates = all.iter().filter_map(short);
    if let Some(free) = candidates.find(|name| !taken.contains(name)) {
        now.record.name = free;
    }
    put_aliases(&mut now, all);
    now
}

/// Adds the alias that follows from new labels.
pub fn refresh_aliases(endpoint: &mut StoredEndpoint) {
    put_aliases(endpoint, aliases(endpoint));
}

/// Replaces the aliases of an endpoint; the first have priority. Its name is no alias, and the service in its labels always is one.
fn put_aliases(endpoint: &mut StoredEndpoint, mut all: Vec<DnsName>) {
    let labels = properties::record(endpoint, CONTAINER_LABELS).unwrap_or_default();
    all.splice(
        0..0,
        labels
            .get(SERVICE)
            .and_then(|service| DnsName::new(service).ok()),
    );
    let mut seen = BTreeSet::new();
    all.retain(|name| name.as_str() != endpoint.record.name.as_str() && seen.insert(name.clone()));
    if all.len() > ALIASES_MAX {
        let name = &endpoint.record.name;
        let dropped = all.len() - ALIASES_MAX;
        tracing::warn!(endpoint = %name, dropped, "endpoint has more than {ALIASES_MAX} aliases, some dropped");
        all.truncate(ALIASES_MAX);
    }
    all.sort();
    let (short, long): (Vec<DnsName>, Vec<DnsName>) =
        all.into_iter().partition(|name| short(name).is_some());
    let id = endpoint.record.id;
    let entries = &mut endpoint.entries;
    entries.retain(|entry| !NAMES.is(&entry.table) && !DNS_NAMES.is(&entry.table));

    if !short.is_empty() {
        let names = short.iter().filter_map(self::short).collect();
        entries.push(NAMES.entry(&id, &NamesRecord { names }));
    }
    if !long.is_empty() {
        entries.push(DNS_NAMES.entry(&id, &DnsNamesRecord { names: long }));
    }
}

/// Returns a name as version 0.1.0 can read it; `None` if it is too long for that.
fn short(name: &DnsName) -> Option<Name> {
    Name::new(name.as_str()).ok()
}

/// Returns the names of an endpoint except for the one in its record.
fn aliases(endpoint: &StoredEndpoint) -> Vec<DnsName> {
    let record = |table: &str| {
        let mut entries = endpoint.entries.iter();
        entries.find(|entry| entry.table.as_str() == table)
    };
    let short = record(NAMES.as_str())
        .and_then(|entry| NAMES.read_record(&entry.value).ok())
        .map(|record| record.names);
    let short = short.unwrap_or_default();
    let short = short
        .iter()
        .filter_map(|name| DnsName::new(name.as_str()).ok());
    let long = record(DNS_NAMES.as_str())
        .and_then(|entry| DNS_NAMES.read_record(&entry.value).ok())
        .map(|record| record.names);
    short.chain(long.unwrap_or_default()).collect()
}
