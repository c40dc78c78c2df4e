//! The histogram `weft_propagation_delay_seconds`.

use weft_protocol::node::PropagationDelays;

const NAME: &str = "weft_propagation_delay_seconds";

/// Returns the histogram in the text format of Prometheus.
pub(super) fn render(delays: &PropagationDelays) -> String {
    let seconds = |millis: u64| millis as f64 / 1_000.0;
    let bucket = |(bound, count)| format!("{NAME}_bucket{{le=\"{}\"}} {count}\n", seconds(bound));
    let buckets: String = delays.buckets().map(bucket).collect();
    let (count, sum) = (delays.count(), seconds(delays.sum_ms()));
    format!(
        "# HELP {NAME} Time from the write of an entry on another node until it is visible on this node. \
It includes the difference between the two wall clocks. Removals are not counted, nor are entries that were written before a \
member last came up or this node last attached to a network.
# TYPE {NAME} histogram
{buckets}{NAME}_bucket{{le=\"+Inf\"}} {count}
{NAME}_sum {sum}
{NAME}_count {count}
"
    )
}
