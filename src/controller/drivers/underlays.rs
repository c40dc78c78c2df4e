//! The underlays of the nodes. Each node publishes its tunnel endpoint and MTU, and a key for tunnel probes. The overlay driver of the
//! others uses the smallest MTU in a network, and probes the tunnels.

use std::{convert::Infallible, sync::Arc};

use rand::RngExt;

use crate::{
    controller::{
        Context, DriverReports,
        context::{
            entropy,
            node_records::{self, NodeRecordEvent, NodeRecords},
        },
        networks::encryption,
    },
    core::{
        model::TableName,
        overlay::{ProbeKey, Underlay, UnderlayRecord},
    },
    driver::Overlay,
    runtime::Stopped,
};

impl DriverReports {
    /// Publishes the underlay and the WireGuard keys of this node, and passes those of other nodes to the driver. Returns when the
    /// node stops.
    pub async fn exchange_underlays(self, overlay: Arc<Overlay>) {
        if overlay.carries() {
            let Err(Stopped) = tokio::try_join!(
                publish(&self.context, &overlay),
                follow(&self.context, &overlay),
                encryption::exchange_keys(&self.context, &overlay)
            );
        }
    }
}

async fn publish(context: &Context, overlay: &Overlay) -> Result<Infallible, Stopped> {
    let key: ProbeKey = entropy().random();
    overlay.start_probes(context.parts.node, key);
    let record = |&Underlay { vtep, mtu, .. }: &Underlay| UnderlayRecord { vtep, mtu, key };
    node_records::publish(
        context,
        underlays_table(),
        overlay.underlay_changes(),
        record,
    )
    .await
}

async fn follow(context: &Context, overlay: &Overlay) -> Result<Infallible, Stopped> {
    let mut records = NodeRecords::follow(context, underlays_table());
    loop {
        if let NodeRecordEvent::Changed(changed) = records.next().await? {
            for (node, record) in changed {
                overlay.set_underlay_of(node, record);
            }
        }
    }
}

fn underlays_table() -> TableName {
    TableName::new("underlays").expect("letters are a table name")
}
