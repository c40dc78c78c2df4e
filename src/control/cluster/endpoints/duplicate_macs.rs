//! Reports a MAC address that an endpoint of this node shares with another one. A bridge delivers its frames to only one of them.
//!
//! The second one is not refused: its host may not know of the first one yet.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::FutureExt;
use weft_state::{
    diagnosis::fault::{FaultCode, FaultSubject, NodeFault},
    model::{Mac, NetworkRecord},
    tables::ENDPOINTS,
};
use weft_transport::Handle;

use crate::{
    Context, ControllerError,
    context::{
        OVERLAY,
        faults::{FaultInputs, FaultSource, FoundFaults},
    },
};

/// Maximum number of reported addresses of a network.
const REPORTED_MAX: usize = 4;

pub(super) struct DuplicateMacs {
    pub(super) context: Context,
    pub(super) handle: Handle,
}

impl DuplicateMacs {
    async fn find(&self, network: &NetworkRecord) -> Result<Vec<NodeFault>, ControllerError> {
        let rows = self.handle.rows(ENDPOINTS.of(network.id)).await?;
        let own = rows.iter().filter(|row| row.owner == self.context.node());
        let own: BTreeSet<Mac> = own.map(|row| row.record.mac).collect();
        let mut holders = BTreeMap::<Mac, Vec<_>>::new();
        for row in rows.iter().filter(|row| own.contains(&row.record.mac)) {
            holders.entry(row.record.mac).or_default().push(row);
        }
        let duplicates = holders.into_iter().filter(|(_, rows)| rows.len() > 1);
        let mut faults = Vec::new();
        for (mac, rows) in duplicates.take(REPORTED_MAX) {
            let [one, other] = self.context.endpoint_labels([rows[0], rows[1]]).await?;
            let message = format!(
                "{one} and {other} both have the MAC address {mac} in network {}, so packets reach only one of them",
                network.name
            );
            let fault =
                FaultCode::DuplicateAddress.problem(FaultSubject::Network(network.id), message);
            faults.push(fault.with_remedy(
                ": ",
                "create one of them again with another `mac_address`, or with none",
            ));
        }
        Ok(faults)
    }
}

impl FaultSource for DuplicateMacs {
    fn faults<'a>(&'a self, inputs: FaultInputs<'a>) -> FoundFaults<'a> {
        let found = async move {
            let mut faults = Vec::new();
            for network in inputs
                .networks
                .iter()
                .filter(|network| network.driver.as_str() == OVERLAY)
            {
                faults.extend(self.find(network).await?);
            }
            Ok(faults)
        };
        found.boxed()
    }
}
