//! The faults of links in chaos tests.

use std::{net::Ipv4Addr, time::Duration};

use super::{in_a_namespace, nft};
use crate::{LinkEffect, LinkFault, VirtualHost};

#[test]
#[ignore = "needs root and nft"]
fn slot_is_free_when_a_delay_has_ended() {
    in_a_namespace(async |_place| {
        let host = VirtualHost::open("/proc/thread-self/ns/net".into()).unwrap();
        let queues = || {
            let listed = std::fs::read_to_string("/proc/thread-self/net/netfilter/nfnetlink_queue");
            listed.unwrap().lines().count()
        };
        let delay = LinkEffect::Delay(Box::new(|| Duration::from_millis(5)));
        let fault = LinkFault::begin(&host, 0, vec![Ipv4Addr::LOCALHOST], delay);
        let fault = fault.await.unwrap();
        assert_eq!(queues(), 1);

        fault.end().await.unwrap();

        assert_eq!(queues(), 0);
        assert_eq!(nft(&["list", "tables"]), "");
    });
}
