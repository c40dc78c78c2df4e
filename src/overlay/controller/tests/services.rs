//! The list of services.

use serde_json::json;
use weft_core::tables::SERVICES;

use super::reservations::start;

/// The web page reads the list as soon as it has the event, which can be before the balancer has started.
#[tokio::test]
async fn first_service_of_a_network_is_listed_with_its_backends() {
    let (node, _disk) = start().await;
    let services = &node.controller.services;
    let mut records = node.controller.cluster.parts.handle.watch_table(SERVICES);
    records.next().await.unwrap();
    let request = serde_json::from_value(json!({ "name": "container" })).unwrap();

    let (created, listed) = tokio::join!(services.create("app", request), async {
        records.next().await.unwrap();
        services.list(None).await
    });

    let created = created.unwrap();
    assert_eq!(created.backends.len(), 1);
    assert_eq!(listed.unwrap(), [created]);
}
