//! The capability `StaleEntries`: the plugin checks the endpoints of nodes that are down.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use serde::{Deserialize, Serialize};
use weft_contract::DriverError;
use weft_core::model::{EndpointId, EndpointRecord, NetworkId, NodeId};

use super::{
    Remote,
    message::{Interface, NetworkCall, endpoint_id},
};

/// Time limit of a check. It is shorter than the time for which names are kept without one.
const DEADLINE: Duration = Duration::from_secs(3);

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct CheckEndpoints {
    #[serde(flatten)]
    network: NetworkCall,
    endpoints: Vec<StaleEndpoint>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct StaleEndpoint {
    #[serde(rename = "EndpointID")]
    endpoint: String,
    owner: String,
    interface: BTreeMap<&'static str, String>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct CheckReply {
    alive: BTreeSet<String>,
}

impl Remote {
    pub(super) async fn check_endpoints_now(
        &self,
        network: NetworkId,
        endpoints: &[(NodeId, EndpointRecord)],
    ) -> Result<BTreeSet<EndpointId>, DriverError> {
        let describe = |(owner, record): &(NodeId, EndpointRecord)| StaleEndpoint {
            endpoint: endpoint_id(record.id),
            owner: owner.to_string(),
            interface: Interface::of(record).into_set_fields(),
        };
        let request = CheckEndpoints {
            network: NetworkCall::of(network),
            endpoints: endpoints.iter().map(describe).collect(),
        };
        let reply = self
            .link
            .ask_within("CheckEndpoints", &request, DEADLINE)
            .await?;
        let CheckReply { alive } = reply.map_err(|error| self.link.failure(&error))?;
        let ids = endpoints.iter().map(|(_, record)| record.id);
        Ok(ids.filter(|id| alive.contains(&endpoint_id(*id))).collect())
    }
}
