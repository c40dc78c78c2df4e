//! Histogram of delays in one line of a terminal.

use std::time::Duration;

use weft_sim::DelayHistogram;

const BARS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];
/// Percentile up to which delays are drawn; the few longer ones would compress the rest.
const PERCENTILE_MAX: f64 = 0.99;

/// Draws the delays from the shortest to the 99th percentile.
pub(super) fn draw(delays: &DelayHistogram, width: usize) -> String {
    let (Some(from), Some(to)) = (delays.quantile(0.0), delays.quantile(PERCENTILE_MAX)) else {
        return "no events arrived".to_owned();
    };
    let mut columns = vec![0u64; width];
    let step = to.saturating_sub(from).max(Duration::from_micros(1)) / width as u32;
    let mut before = 0;
    for (below, delay) in delays.shares().filter(|(_, delay)| *delay <= to) {
        let place = delay.saturating_sub(from).as_nanos() / step.as_nanos().max(1);
        let place = usize::try_from(place).unwrap_or(usize::MAX);
        columns[place.min(width - 1)] += below - before;
        before = below;
    }
    let most = columns.iter().copied().max().unwrap_or(0).max(1);
    let bars: String = columns.iter().map(|count| bar(*count, most)).collect();
    let millis = |delay: Duration| delay.as_secs_f64() * 1e3;
    format!(
        "{:.2} ms {bars} {:.2} ms   histogram: time until visible on all nodes, up to the 99th percentile",
        millis(from),
        millis(to)
    )
}

/// Returns the character for a column: a space for zero, at least the lowest bar for one event.
fn bar(count: u64, most: u64) -> char {
    if count == 0 {
        return ' ';
    }
    let height = (count * BARS.len() as u64).div_ceil(most).max(1);
    BARS[usize::try_from(height - 1).unwrap_or(0).min(BARS.len() - 1)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tallest_bar_is_the_most_frequent_delay() {
        let mut delays = DelayHistogram::default();
        for millis in [1, 5, 5, 5, 5, 5, 5, 5, 5, 9] {
            delays.record(Duration::from_millis(millis));
        }

        let drawn = draw(&delays, 9);

        assert!(drawn.starts_with("1.00 ms ▁   █   ▁ 9.00 ms"), "{drawn}");
    }

    #[test]
    fn zero_and_equal_delays_are_drawn() {
        let mut delays = DelayHistogram::default();
        assert_eq!(draw(&delays, 9), "no events arrived");

        delays.record(Duration::from_millis(3));

        assert!(draw(&delays, 9).contains('█'));
    }
}
