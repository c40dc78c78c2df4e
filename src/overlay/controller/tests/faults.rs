//! The faults of different features in the status of a node.

use tempfile::tempdir;
use weft_cluster::Faults;
use weft_core::diagnosis::fault::{FaultCode, FaultSubject};

use super::cluster::{Spy, TestCluster};

#[tokio::test]
async fn status_has_the_current_faults_of_all_registered_sources() {
    let cluster = TestCluster::new();
    let disk = tempdir().unwrap();
    let node = cluster.start(1, &disk, Spy::new().0).await;
    let controller = &node.controller;
    let external = |text: &str| Faults {
        problems: vec![text.to_owned()],
        warnings: Vec::new(),
    };
    let address = FaultCode::OwnAddress.problem(FaultSubject::ThisNode, "no address");
    let feature = controller.context.faults().reporter();

    feature.report([
        FaultCode::Balancer.problem(FaultSubject::ThisNode, "no maps"),
        FaultCode::NotRouted.warning(FaultSubject::ThisNode, "of the data plane"),
    ]);
    controller
        .reachability
        .report_faults("task", external("replaced"));
    controller
        .reachability
        .report_faults("task", external("current"));
    controller
        .reachability
        .report_own_address(Some(address.with_remedy(": ", "add it")));

    let faults = controller.status().await.unwrap().faults;
    assert_eq!(
        faults.problems,
        ["no address: add it", "current", "no maps"]
    );
    assert_eq!(faults.warnings, [""; 0]);
}
