//! Publishes only the addresses that a container has. One with both families may have disabled IPv6, and clients would wait for
//! that address.
//!
//! The endpoint keeps the address, so that no other one gets it, and it is published again when the container has it.

use std::{net::IpAddr, path::PathBuf, time::Duration};

use tokio::time::{Instant, sleep};
use weft_cluster::EntryPublisher;
use weft_core::model::EndpointRecord;
use weft_dataplane::OpenSandbox;
use weft_transport::Backoff;

/// First and longest pause between checks. A runtime applies its settings just after it has added the addresses.
const CHECKS: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(30));
/// Interval between checks until the sandbox has the interface, and the maximum time for that.
const UNTIL_PLACED: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(120));

/// Compares the two addresses of an endpoint with those in its sandbox. It does not end.
pub(super) async fn follow(publisher: EntryPublisher, record: EndpointRecord, sandbox: PathBuf) {
    let missing = async || -> Option<Vec<IpAddr>> {
        let there = OpenSandbox::at(&sandbox).ok()??.addresses().await.ok()?;
        let own = record.addresses().map(|prefix| prefix.0.addr());
        let (present, missing): (Vec<_>, _) = own.partition(|address| there.contains(address));
        // Without any of them, the interface is not in the sandbox.
        (!present.is_empty()).then_some(missing)
    };
    let begun = Instant::now();
    while missing().await.is_none() && begun.elapsed() < UNTIL_PLACED.1 {
        sleep(UNTIL_PLACED.0).await;
    }
    let mut backoff = Backoff::new(CHECKS);
    let mut published = publisher.missing_address(record.id);
    loop {
        backoff.wait().await;
        let Some(now) = missing().await.map(|missing| missing.first().copied()) else {
            continue;
        };
        if now == published {
            continue;
        }
        // The runtime may be adding the second address right now.
        sleep(CHECKS.0).await;
        if missing().await.map(|missing| missing.first().copied()) != Some(now) {
            continue;
        }
        match publisher.omit_address(&record, now).await {
            Ok(()) => published = now,
            Err(error) => {
                tracing::debug!(endpoint = %record.id, %error, "cannot publish the addresses of a container, retrying");
            }
        }
    }
}
