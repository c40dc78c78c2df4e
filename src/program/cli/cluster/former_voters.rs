//! Finds the voters that a recovery or a restore takes for lost, but that still run. They would keep their own leader.

use std::time::Duration;

use futures_util::future::join_all;
use tokio::{net::TcpStream, time::timeout};
use weft_core::{
    membership::MemberUpdate,
    model::{Name, NodeId},
};

use crate::output::print_notice;

/// Time limit for the connection to a voter.
const CONNECT_WITHIN: Duration = Duration::from_secs(1);

/// Warns of each voter whose last address accepts a connection. That is no proof, because another node may have the address by now.
pub(super) async fn warn_of_running(
    voters: impl IntoIterator<Item = (NodeId, Name)>,
    members: &[MemberUpdate],
) {
    let checks = voters.into_iter().map(async |(node, name)| {
        let mut identities = members.iter().map(|member| &member.identity);
        let addr = identities.find(|identity| identity.node == node)?.addr;
        let connected = timeout(CONNECT_WITHIN, TcpStream::connect(addr)).await;
        matches!(connected, Ok(Ok(_))).then_some((name, addr))
    });
    for (name, addr) in join_all(checks).await.into_iter().flatten() {
        print_notice(&format!(
            "warning: the former voter {name} at {addr} accepts connections: stop it before you start this node, or the cluster gets two leaders"
        ));
    }
}
