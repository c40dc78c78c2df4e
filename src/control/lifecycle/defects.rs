//! Deliberate defects of the daemon, which prove that the checks of `weft chaos` can fail. `WEFT_DEFECTS` lists them.
//!
//! Only debug builds and builds with the feature `mutations` contain this module.

use weft_contract::defects::is_active;
use weft_state::model::{Mutated, Mutation};
use weft_store::{Store, StoreError};

/// Activates the defects of the store, at the start of the daemon.
pub fn damage(store: &Store) -> Result<(), StoreError> {
    if is_active("lose-entry")
        && let Some((network, entry)) = store.entries()?.first()
    {
        store.remove_entry(*network, &entry.table, &entry.key)?;
    }
    if is_active("lose-endpoints") {
        for endpoint in store.endpoints()? {
            store.remove_endpoint(endpoint.record.id)?;
        }
    }
    if is_active("panic") {
        std::thread::spawn(|| unreachable!("deliberate defect"));
    }
    if is_active("log-error") {
        tracing::error!("deliberate defect");
    }
    if is_active("keep-removed-entries") {
        store.keep_removed_entries();
    }
    Ok(())
}

/// Returns the defect of the network database.
pub fn of_netdb() -> Mutated {
    match is_active("ignore-order") {
        true => Mutated::by(Mutation::IgnoreOrder),
        false => Mutated::default(),
    }
}
