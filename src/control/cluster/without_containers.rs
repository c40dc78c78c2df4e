//! The extension of a member without the container network. It carries no packets, and answers the questions to all members.

use std::sync::Arc;

use futures_util::future::{BoxFuture, ready};
use serde_json::{Value, json};
use weft_agent::members::capabilities::is_light;
use weft_contract::{DriverError, Options};
use weft_state::{
    diagnosis::NodeReport,
    ipam::check_range,
    keys,
    model::{Name, Prefix},
};
use weft_transport::{clock::next_tick, host_address::host_addresses, streams::CallRejection};

use crate::{
    ChangeRecorder, Context, ControllerError, Networks, NodeHealth,
    calls::queries::MemberQuery,
    extension::{BackgroundTask, Extension, HostPrefixes, StepResult},
    feature::NetworkFeature,
    networks::routes::READ_EVERY,
};

/// The capability of such a member. If it leads, another member does the leader's work for the container network.
pub const NO_CONTAINERS_CAPABILITY: &str = "no-containers";

/// Returns whether a node with these capabilities has no container network.
pub fn lacks_containers(capabilities: &[Name]) -> bool {
    is_light(capabilities)
        || capabilities
            .iter()
            .any(|name| name.as_str() == NO_CONTAINERS_CAPABILITY)
}

/// The options that only the container network can check.
const UNCHECKED_OPTIONS: [&str; 5] = [
    keys::POLICY,
    keys::POLICY_REVISION,
    keys::ALLOW,
    keys::HOSTS,
    keys::LABELS,
];

pub(crate) struct WithoutContainers {
    pub(crate) context: Context,
    pub(crate) networks: Networks,
    pub(crate) health: Arc<NodeHealth>,
    pub(crate) changes: Arc<ChangeRecorder>,
}

impl WithoutContainers {
    async fn answer(&self, query: MemberQuery) -> Result<Value, ControllerError> {
        Ok(match query {
            MemberQuery::Report {} => {
                let mut report = json!(NodeReport {
                    node: self.context.node(),
                    name: self.context.own_name().clone(),
                    diagnosis: self.health.diagnose().await?,
                    tunnels: Vec::new(),
                });
                report["failures"] = json!([]);
                report
            }
            MemberQuery::AwayAt(_) => Value::Null,
            MemberQuery::Replica => json!(self.health.summarise_replica().await?),
            MemberQuery::Entries(table) => json!(self.health.hash_entries(table).await?),
            MemberQuery::Arrivals => json!(self.changes.own_arrivals().await),
            MemberQuery::Denials(_) => json!([]),
        })
    }
}

impl Extension for WithoutContainers {
    fn tasks(&self) -> Vec<BackgroundTask> {
        let networks = self.networks.clone();
        vec![Box::pin(async move {
            loop {
                next_tick(READ_EVERY).await;
                networks.publish_routes().await?;
            }
        })]
    }

    /// Returns the subnets of the interfaces. Other routes would need netlink.
    fn read_prefixes(&self) -> BoxFuture<'_, HostPrefixes> {
        let mut prefixes = HostPrefixes::default();
        for (address, _) in host_addresses() {
            if check_range(Prefix(address.trunc())).is_ok() {
                prefixes.routed.push(Prefix(address.trunc()));
                prefixes.addresses.push(Prefix(address.addr().into()));
            }
        }
        Box::pin(ready(prefixes))
    }

    fn answer_diagnosis<'a>(
        &'a self,
        query: &'a [u8],
    ) -> BoxFuture<'a, Result<Vec<u8>, CallRejection>> {
        Box::pin(async {
            let query = serde_json::from_slice(query).map_err(|_unknown| {
                CallRejection(
                    "it is a node of the library without the container network".to_owned(),
                )
            })?;
            let answer = self.answer(query).await;
            let answer = answer.map_err(|error| CallRejection(error.to_string()))?;
            Ok(answer.to_string().into_bytes())
        })
    }
}

impl NetworkFeature for WithoutContainers {
    fn check<'a>(&'a self, _driver: &'a Name, options: &'a Options) -> StepResult<'a> {
        let mut unchecked = UNCHECKED_OPTIONS
            .iter()
            .filter_map(|name| options.get_key_value(*name));
        let refusal = unchecked.next().map(|(option, value)| DriverError::Option {
            option: option.clone(),
            value: value.clone(),
            expected: "this option needs the container network, which this node lacks: create the network on a daemon",
        });
        Box::pin(ready(refusal.map_or(Ok(()), |refusal| Err(refusal.into()))))
    }
}
