//! A node of chitchat: the writer sets a key of its own state, and all nodes subscribe to it.

use std::{sync::Arc, time::Duration};

use chitchat::{
    ChitchatConfig, ChitchatHandle, ChitchatId, FailureDetectorConfig, ProtocolVersion,
    spawn_chitchat, transport::UdpTransport,
};

use super::{FIRST_VALUE, Peer, Settings, address};
use crate::{arrivals::Arrivals, payload};

const KEY: &str = "bench";
/// The interval of Quickwit, and the default of chitchat's tests.
const DEFAULT_INTERVAL: Duration = Duration::from_secs(1);

/// A node.
pub struct ChitchatPeer(ChitchatHandle);

impl Peer for ChitchatPeer {
    async fn start(
        settings: Settings,
        number: u16,
        seeds: u16,
        arrivals: &Arc<Arrivals>,
    ) -> anyhow::Result<Self> {
        let config = ChitchatConfig {
            chitchat_id: ChitchatId::new(format!("node-{number}"), 0, address(number)),
            cluster_id: "bench".to_owned(),
            gossip_interval: match settings {
                Settings::Default => DEFAULT_INTERVAL,
                Settings::Fast { every, .. } => every,
            },
            listen_addr: address(number),
            seed_nodes: Vec::from_iter((0..seeds).map(|seed| address(seed).to_string())),
            failure_detector_config: FailureDetectorConfig::default(),
            marked_for_deletion_grace_period: Duration::from_mins(15),
            catchup_callback: None,
            extra_liveness_predicate: None,
            // The newest version, which compresses digests.
            protocol_version: ProtocolVersion::V1,
        };
        let first = vec![(KEY.to_owned(), FIRST_VALUE.to_owned())];
        let node = spawn_chitchat(config, first, &UdpTransport).await?;
        node.with_chitchat(|chitchat| {
            let arrivals = Arc::clone(arrivals);
            let subscription = chitchat.subscribe_event(KEY, move |event| {
                if let Some(round) = payload::round(event.value.as_bytes()) {
                    arrivals.arrived(number.into(), round);
                }
            });
            subscription.forever();
        })
        .await;
        Ok(Self(node))
    }

    async fn known(&self) -> usize {
        (self
            .0
            .with_chitchat(|chitchat| chitchat.live_nodes().count()))
        .await
    }

    async fn write(&self, payload: String) -> anyhow::Result<()> {
        (self
            .0
            .with_chitchat(|chitchat| chitchat.self_node_state().set(KEY, &payload)))
        .await;
        Ok(())
    }
}
