//! Requests to the kernel that are dropped at each of their suspensions.

use std::{future::poll_fn, pin::pin, task::Poll};

use super::{NETWORK, in_a_namespace, open, plane};
use crate::{Dataplane, reconcile};

/// More peers than the kernel lists in one message.
const PEERS: u32 = 1_000;

#[test]
#[ignore = "needs root"]
fn abandoned_list_does_not_affect_later_requests() {
    in_a_namespace(async |place| {
        let kernel = open(&place).await;
        let wanted = plane(PEERS, 1450);
        reconcile(&kernel, NETWORK, &wanted).await.unwrap();
        let space = kernel.find(NETWORK).await.unwrap().unwrap();

        for has_request_between in [false, true] {
            for suspension in 0.. {
                // Without its cache, the list also uses the socket of nftables.
                kernel.invalidate_cache().await;
                let is_abandoned = abandon_at(suspension, kernel.list(NETWORK)).await;

                if has_request_between {
                    let found = crate::linux::kernel::link::find(&space.netlink, "lo").await;
                    assert!(found.unwrap().is_some());
                }
                assert_eq!(kernel.list(NETWORK).await.unwrap(), wanted);
                if !is_abandoned {
                    assert!(suspension > 0);
                    break;
                }
            }
        }
    });
}

#[test]
#[ignore = "needs root"]
fn abandoned_change_is_reverted_by_the_next_reconciliation() {
    in_a_namespace(async |place| {
        let kernel = open(&place).await;
        let before = plane(0, 1450);
        let after = plane(100, 1300);
        reconcile(&kernel, NETWORK, &before).await.unwrap();

        let mut suspension = 0;
        while abandon_at(suspension, reconcile(&kernel, NETWORK, &after)).await {
            reconcile(&kernel, NETWORK, &before).await.unwrap();

            kernel.invalidate_cache().await;
            assert_eq!(kernel.list(NETWORK).await.unwrap(), before);
            suspension += 1;
        }

        assert!(suspension > 0);
        assert_eq!(kernel.list(NETWORK).await.unwrap(), after);
    });
}

/// Drops a future at its suspension with this number. Returns `false` if it has ended before.
async fn abandon_at(mut suspension: usize, future: impl Future) -> bool {
    let mut future = pin!(future);
    poll_fn(|context| match future.as_mut().poll(context) {
        Poll::Ready(_) => Poll::Ready(false),
        Poll::Pending if suspension == 0 => Poll::Ready(true),
        Poll::Pending => {
            suspension -= 1;
            Poll::Pending
        }
    })
    .await
}
