//! A client that calls the routes of the API on random nodes, and abandons about half of its requests.
//!
//! It ignores the responses: a request that damages a node violates the other checks. It changes only objects of its own, so
//! their histories stay exact. Routes that change the cluster itself (members, keys, labels, pools) are not called, because the
//! cluster may belong to the user.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::future::join_all;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::{sync::RwLock, time::sleep};
use weft_api::http::types::{CreateEndpoint, CreateNetwork};
use weft_core::model::Name;

use super::{
    impatience::Impatience,
    networks::{MAIN, REQUEST, SERVICE, WIDE},
    subscriber::DRIVER,
    traffic,
};
use crate::cluster::NodeSlot;

const REQUEST_INTERVAL: Duration = Duration::from_millis(60);
/// The range of the estimated duration of a request.
const DURATION_MIN: Duration = Duration::from_millis(2);
const DURATION_MAX: Duration = Duration::from_millis(500);
/// One in this many requests reads the data plane, which shares its netlink sockets with the reconciliation.
const DATAPLANE_ONE_IN: u32 = 5;
/// Number of those requests that are sent together, so that one is probably being served when they end.
const DATAPLANE_COPIES: usize = 4;
/// The name of the network, and the start of the names of the endpoints, that this client changes.
const OWN_NAME: &str = "chaos-abandoned";

const DATAPLANE: Route = Route::Get("networks/{network}/dataplane");
const ROUTES: &[Route] = &[
    Route::Get("cluster/arrivals"),
    Route::Get("cluster/authority"),
    Route::Get("cluster/backup"),
    Route::Get("cluster/status"),
    Route::Get("cluster/verification"),
    Route::Get("cluster/voters"),
    Route::Get("dataplane"),
    Route::Get("diagnosis"),
    Route::Get("discovery/prometheus?network={network}"),
    Route::Get("discovery/traefik?network={network}"),
    Route::Get("drivers"),
    Route::Get("drivers/{driver}"),
    Route::Get("endpoints"),
    Route::Get("healthz"),
    Route::Get("ipam"),
    Route::Get("ipam/pools"),
    Route::Get("keys"),
    Route::Get("labels"),
    Route::Get("members"),
    Route::Get("members/{member}"),
    Route::Get("membership"),
    Route::Get("metrics"),
    Route::Get("nat"),
    Route::Get("networks"),
    Route::Get("networks/{network}?wait_ms=100"),
    Route::Get("networks/{network}/endpoints"),
    Route::Get("networks/{network}/endpoints/{endpoint}"),
    Route::Get("networks/{network}/services"),
    Route::Get("networks/{network}/services/{service}"),
    Route::Get("networks/{network}/tables"),
    Route::Get("networks/{network}/tables/endpoints"),
    Route::Get("networks/{network}/tables/endpoints/entries?key=none"),
    Route::Get("plugins"),
    Route::Get("plugins/{driver}"),
    Route::Get("policy"),
    Route::Get("policy/denied"),
    Route::Get("services"),
    Route::Get("status?check=true&host=true"),
    Route::Get("token"),
    Route::Get("trace?source={endpoint}.{network}&destination={service}"),
    Route::Get("watch?network={network}"),
    Route::Get("watch/cluster"),
    Route::Get("watch/members"),
    Route::Applied,
    Route::Confirm,
    Route::CreateNetwork,
    Route::RemoveNetwork,
    Route::CreateEndpoint,
    Route::JoinEndpoint,
    Route::LeaveEndpoint,
    Route::RemoveEndpoint,
];

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Route {
    /// A path below `/v1/`, with placeholders.
    Get(&'static str),
    Applied,
    Confirm,
    CreateNetwork,
    RemoveNetwork,
    CreateEndpoint,
    JoinEndpoint,
    LeaveEndpoint,
    RemoveEndpoint,
}

/// Sends requests until it is dropped, except while `pause` is held for writing.
pub(super) async fn abandon_requests(
    slots: Vec<NodeSlot>,
    impatience: Impatience,
    pause: Arc<RwLock<()>>,
    seed: u64,
) {
    let mut rng = StdRng::seed_from_u64(seed);
    // The timeout follows the duration of each route, so that requests end at all stages on any machine.
    let mut durations = BTreeMap::new();
    loop {
        drop(pause.read().await);
        let slot = &slots[rng.random_range(0..slots.len())];
        let (route, copies) = if rng.random_ratio(1, DATAPLANE_ONE_IN) {
            (DATAPLANE, DATAPLANE_COPIES)
        } else {
            (ROUTES[rng.random_range(0..ROUTES.len())], 1)
        };
        let duration = durations.entry(route).or_insert(DURATION_MIN);
        let patience = duration.mul_f64(rng.random_range(0.0..2.0));
        let requests = join_all((0..copies).map(|_| route.call(slot)));
        *duration = match impatience.after(patience, requests).await {
            Some(_responses) => (*duration / 2).max(DURATION_MIN),
            None => (*duration * 2).min(DURATION_MAX),
        };
        // Other nodes may still work for an abandoned request, so a slow machine gets fewer of them.
        sleep(REQUEST_INTERVAL + *duration * 2).await;
    }
}

impl Route {
    async fn call(self, slot: &NodeSlot) -> anyhow::Result<()> {
        let client = &slot.client;
        let endpoint = format!("{OWN_NAME}-{}", slot.node + 1);
        match self {
            Self::Get(path) => {
                let path = path
                    .replace("{network}", MAIN)
                    .replace("{endpoint}", &traffic::endpoint_name(slot))
                    .replace("{service}", SERVICE)
                    .replace("{driver}", DRIVER)
                    .replace("{member}", &slot.name);
                let mut response = client.get_stream(&format!("/v1/{path}")).await?;
                // The body of a watch has no end.
                response.next().await.transpose()?;
            }
            Self::Applied => {
                client.applied(MAIN, DURATION_MAX).await?;
            }
            Self::Confirm => {
                client.confirm(DURATION_MAX).await?;
            }
            Self::CreateNetwork => {
                let requested = CreateNetwork {
                    options: BTreeMap::from([(REQUEST.to_owned(), "abandoned".to_owned())]),
                    ..CreateNetwork::overlay(Name::new(OWN_NAME)?)
                };
                client.network_create(&requested).await?;
            }
            Self::RemoveNetwork => client.network_remove(OWN_NAME).await?,
            Self::CreateEndpoint => {
                let requested = CreateEndpoint::new(Name::new(&endpoint)?);
                client.endpoint_create(WIDE, &requested).await?;
            }
            Self::JoinEndpoint => {
                client.endpoint_join(WIDE, &endpoint).await?;
            }
            Self::LeaveEndpoint => {
                client.endpoint_leave(WIDE, &endpoint).await?;
            }
            Self::RemoveEndpoint => client.endpoint_remove(WIDE, &endpoint).await?,
        }
        Ok(())
    }
}
