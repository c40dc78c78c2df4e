//! Labels and capabilities of nodes, and their lifetime.

use tempfile::tempdir;
use weft_cluster::{ControllerError, NamedMember};
use weft_core::{
    model::{Label, LabelChange, LabelError, Labels, NetworkId, NodeId},
    netdb::BarrierResult,
};

use super::cluster::{Node, SOON, Spy, TestCluster};

#[tokio::test]
async fn changed_labels_are_published_and_survive_a_restart() {
    let mut cluster = TestCluster::new();
    let disks = (tempdir().unwrap(), tempdir().unwrap());
    cluster.labels = labels(&["zone=a"]);
    let a = cluster.start(1, &disks.0, Spy::new().0).await;
    cluster.labels = Labels::default();
    let b = cluster.start(2, &disks.1, Spy::new().0).await;
    b.connect(&a).await;
    b.until(NetworkId::CLUSTER, "capabilities", |nodes| nodes == 2)
        .await;
    assert_eq!(seen(&b).await.labels.get("zone"), Some("a"));
    assert_eq!(seen(&b).await.capabilities.len(), 1);

    let changed = a
        .controller
        .members
        .change_labels(changes(&["zone=b", "rack=7", "none-"]));

    assert_eq!(changed.await.unwrap(), labels(&["rack=7", "zone=b"]));
    let handle = &a.controller.cluster.parts.handle;
    let applied = handle.applied(NetworkId::CLUSTER, SOON).await.unwrap();
    assert_eq!(applied.1, BarrierResult::Everywhere);
    assert_eq!(seen(&b).await.labels, labels(&["rack=7", "zone=b"]));

    a.stop().await;
    cluster.labels = labels(&["zone=c"]);
    let again = cluster.start(1, &disks.0, Spy::new().0).await;
    let kept = again.controller.members.labels().await.unwrap();
    assert_eq!(
        kept,
        labels(&["rack=7", "zone=c"]),
        "labels from the start options override stored ones"
    );
}

#[tokio::test]
async fn change_during_a_long_start_is_sent_at_once() {
    let mut cluster = TestCluster::new();
    cluster.holds_entries = true;
    let disks = (tempdir().unwrap(), tempdir().unwrap());
    let a = cluster.start(1, &disks.0, Spy::new().0).await;
    let network = cluster.network("app", &[&a]).await;
    super::join(&a, "web").await;
    a.stop().await;
    let b = cluster.start(2, &disks.1, Spy::new().0).await;
    let a = cluster.start(1, &disks.0, Spy::new().0).await;
    // The start needs this lock to restore the endpoint.
    let _lock = a.controller.cluster.locks.lock(network.id).await;
    b.connect(&a).await;

    let changed = a.controller.members.change_labels(changes(&["zone=b"]));
    changed.await.unwrap();

    b.until(NetworkId::CLUSTER, "labels", |nodes| nodes == 1)
        .await;
}

#[tokio::test]
async fn labels_are_changed_atomically() {
    let (cluster, disk) = (TestCluster::new(), tempdir().unwrap());
    let a = cluster.start(1, &disk, Spy::new().0).await;
    let numbered = |number| format!("k{number}=").parse().unwrap();
    let many: Vec<LabelChange> = (0..=Labels::MAX).map(numbered).collect();

    let refused = a.controller.members.change_labels(many.clone()).await;

    assert!(matches!(
        refused,
        Err(ControllerError::Labels(LabelError::TooMany(33)))
    ));
    assert_eq!(
        a.controller.members.labels().await.unwrap(),
        Labels::default()
    );
    let fit = many[1..].to_vec();
    assert!(
        a.controller
            .members
            .change_labels(fit.clone())
            .await
            .is_ok()
    );
    let removals = (1..=Labels::MAX).map(|number| format!("k{number}-").parse().unwrap());
    let none = a
        .controller
        .members
        .change_labels(removals.collect())
        .await
        .unwrap();
    assert_eq!(none, Labels::default());
    a.until(NetworkId::CLUSTER, "labels", |nodes| nodes == 0)
        .await;
}

/// Returns node 1 as seen by another node.
async fn seen(node: &Node) -> NamedMember {
    let members = node.controller.members.list().await.unwrap();
    let mut members = members.into_iter();
    members.find(|view| view.member.node == NodeId(1)).unwrap()
}

fn labels(texts: &[&str]) -> Labels {
    Labels::new(texts.iter().map(|text| text.parse::<Label>().unwrap())).unwrap()
}

fn changes(texts: &[&str]) -> Vec<LabelChange> {
    texts.iter().map(|text| text.parse().unwrap()).collect()
}
