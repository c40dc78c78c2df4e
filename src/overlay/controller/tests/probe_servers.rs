//! The servers that answer probes in a container.

use std::pin::pin;

use futures_util::{FutureExt, future::maybe_done};
use tempfile::tempdir;

use super::cluster::{Spy, TestCluster};

#[tokio::test]
#[ignore = "needs root"]
async fn server_that_ends_during_the_list_is_no_port_of_the_container() {
    let disk = tempdir().unwrap();
    let node = TestCluster::new().start(1, &disk, Spy::new().0).await;
    let container = node.controller.diagnosis.test_container().await;
    let _unsupported = container.listen(50_051);
    let ended = container.serve_probes().await;

    let mut list = pin!(maybe_done(container.unprobed_ports()));
    // This starts the thread that reads the sockets.
    list.as_mut().now_or_never();
    // Another port needs another server.
    let _added = container.listen(80);
    assert_ne!(container.serve_probes().await, ended);
    list.as_mut().await;

    assert_eq!(list.take_output().unwrap(), ["port 50051/tcp of web"]);
}
