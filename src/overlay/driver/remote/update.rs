//! The capability `UpdateNetwork`: the options of a plugin's network can change.

use weft_contract::{DriverError, NO_UPDATES, Options, cannot_update, reject_change};
use weft_core::model::NetworkRecord;

use super::{
    Remote,
    message::{EmptyReply, UpdateNetwork},
};

impl Remote {
    pub(super) async fn check_update_now(
        &self,
        network: &NetworkRecord,
        options: &Options,
    ) -> Result<(), DriverError> {
        if !self.updates_networks {
            return reject_change(network, options, |_| true, NO_UPDATES);
        }
        let request = UpdateNetwork::of(network.id, options);
        let EmptyReply {} = self.link.call("CheckUpdate", &request).await?;
        Ok(())
    }

    /// Applies new options. The next CreateNetwork and the next Join of each endpoint are then sent to the plugin again.
    pub(super) async fn update_network_now(
        &self,
        network: &NetworkRecord,
    ) -> Result<(), DriverError> {
        if !self.updates_networks {
            return Err(cannot_update(network));
        }
        let request = UpdateNetwork::of(network.id, &network.options);
        let EmptyReply {} = self.link.call("UpdateNetwork", &request).await?;
        let done = &mut *self.done();
        done.updated_networks.insert(network.id);
        let records = done.endpoints.values().map(|(record, _)| record);
        let joined = records
            .filter(|record| record.network == network.id && done.joined.contains_key(&record.id));
        done.updated_joins.extend(joined.map(|record| record.id));
        Ok(())
    }
}
