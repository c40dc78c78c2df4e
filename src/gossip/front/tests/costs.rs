//! What a light node stores for each member.

use weft_protocol::model::NetworkId;

use super::{idle, wait};

#[test]
fn new_member_costs_three_entries_and_one_change() {
    idle(0, 2).run(async |cluster| {
        cluster.kill(1);
        wait(10).await;
        let (running, _end) = cluster.node(0).await.runtime.current_start().await.unwrap();
        let handle = &running.agent.handle;
        let before = *handle.revision().borrow();

        cluster.restart(1);
        let member = cluster.node(1).await.id();
        wait(10).await;

        let mut entries = handle.list(NetworkId::CLUSTER, None).await.unwrap();
        entries.retain(|entry| entry.owner == member);
        assert_eq!(entries.len(), 3, "{entries:?}");
        assert_eq!(*handle.revision().borrow() - before, 1);
    });
}
