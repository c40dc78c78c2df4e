//! The counters of `weft status` and of the metrics: those of gossip, and those of the container network.

use weft_agent::metrics::counters::{self, CounterSample};
use weft_dns::DnsLimit;
use weft_ports::PortLimit;
use weft_transport::{NodeStatus, streams::StreamStats};

/// Returns all counters and gauges.
pub(super) fn of(node: &NodeStatus, streams: &StreamStats) -> Vec<CounterSample> {
    let mut counts = counters::of(node, streams);
    counts.extend(
        DnsLimit::ALL
            .map(|limit| CounterSample::of("dns_limited_total", limit.as_str(), limit.total())),
    );
    counts.extend(
        PortLimit::ALL
            .map(|limit| CounterSample::of("ports_limited_total", limit.as_str(), limit.total())),
    );
    counts
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::metric_help::HELP;

    #[test]
    fn help_describes_every_limit() {
        let of_dns = DnsLimit::ALL.map(|limit| ("dns_limited_total", limit.as_str()));
        let of_ports = PortLimit::ALL.map(|limit| ("ports_limited_total", limit.as_str()));

        for (counter, reason) in of_dns.into_iter().chain(of_ports) {
            let (_, text) = HELP
                .iter()
                .find(|(name, _)| *name == counter)
                .expect(counter);
            assert!(
                text.split([' ', ',']).any(|word| word == reason),
                "{counter} lacks {reason}"
            );
        }
    }
}
