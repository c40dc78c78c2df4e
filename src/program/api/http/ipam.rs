//! `GET /v1/ipam`: number of addresses of each subnet that exist, are leased and are in use.

use metrics::gauge;

pub use weft_controller::{BlockUsage, SubnetUsage as Pool};

/// Records the gauges of a scrape.
#[expect(
    clippy::cast_precision_loss,
    reason = "a gauge is a float, and what is in use stays below 2^53"
)]
pub(super) fn record(pools: &[Pool]) {
    for pool in pools {
        let counts = [
            ("capacity", pool.capacity),
            ("leased", pool.leased),
            ("in_use", pool.in_use),
        ];
        for (state, count) in counts {
            gauge!(
                "weft_ipam_addresses",
                "network" => pool.name.to_string(), "subnet" => pool.subnet.to_string(), "state" => state
            )
            .set(count as f64);
        }
        gauge!(
            "weft_ipam_low",
            "network" => pool.name.to_string(), "subnet" => pool.subnet.to_string()
        )
        .set(f64::from(u8::from(pool.low)));
    }
}
