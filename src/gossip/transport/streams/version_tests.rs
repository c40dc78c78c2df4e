//! Nodes with different versions: each pair uses the highest version that both support.

use bytes::Bytes;

use super::{
    Dialer, Limits, Service, Tls,
    testing::{Cluster, Listening, TIME_LIMIT, raw},
};
use crate::core::wire::versions::{NEWEST, OLDEST};

#[tokio::test]
async fn highest_common_version_is_negotiated() {
    let cluster = Cluster::new(1);
    let with_version =
        |node, newest| Tls::with_version(newest, &cluster.credentials(node)).unwrap();

    for (theirs, ours) in [
        (OLDEST, OLDEST),
        (OLDEST, NEWEST),
        (NEWEST, OLDEST),
        (NEWEST, NEWEST),
    ] {
        let server = Listening::echo(with_version(2, theirs), Limits::default()).await;
        let caller = with_version(5, ours);

        let agreed = raw(&caller, &server).await;
        let dialer = Dialer::new(caller, &Limits::default());
        let request = Bytes::from_static(b"x");
        let answer = dialer.call(
            server.tls.node(),
            server.addr,
            Service::Raft,
            request,
            TIME_LIMIT,
        );

        assert_eq!(answer.await.unwrap(), "x");
        let protocol = agreed.get_ref().1.alpn_protocol();
        assert_eq!(super::tls::version(protocol), theirs.min(ours));
    }
}
