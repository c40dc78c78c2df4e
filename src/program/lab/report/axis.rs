//! An axis of a figure: its label, range and ticks.

/// Approximate number of intervals on a linear axis.
const INTERVALS: f64 = 8.0;
/// Limit of the values on a linear axis. An invalid range is replaced by one of length 1.
const VALUE_MAX: f64 = 1e12;
/// Range of a logarithmic axis, in powers of ten. Values outside are drawn at its ends.
const EXPONENTS: (f64, f64) = (-3.0, 9.0);

/// A labelled axis. Its range is extended to the next ticks.
#[derive(Clone, Debug)]
pub struct Axis {
    pub(super) label: String,
    is_logarithmic: bool,
    range: (f64, f64),
    /// Values with their texts.
    pub(super) ticks: Vec<(f64, String)>,
}

impl Axis {
    /// Creates a linear axis. The label should name the unit.
    pub fn linear(label: &str, least: f64, most: f64) -> Self {
        let least = if least.abs() < VALUE_MAX { least } else { 0.0 };
        let is_valid = (VALUE_MAX.recip()..VALUE_MAX).contains(&(most - least));
        let length = if is_valid { most - least } else { 1.0 };
        let power = 10_f64.powf((length / INTERVALS).log10().floor());
        let mut steps = [1.0, 2.0, 5.0].into_iter().map(|factor| factor * power);
        let step = steps.find(|step| length / step <= INTERVALS * 1.25);
        let step = step.unwrap_or(10.0 * power);
        let first = (least / step).floor();
        let count = (((least + length) / step).ceil() - first).clamp(1.0, 2.0 * INTERVALS);
        let values = (0..=count as u32).map(|tick| (first + f64::from(tick)) * step);
        Self {
            label: label.to_owned(),
            is_logarithmic: false,
            range: (first * step, (first + count) * step),
            ticks: values.map(|value| tick(value, step)).collect(),
        }
    }

    /// Creates a logarithmic axis. The label should name the unit.
    pub fn logarithmic(label: &str, least: f64, most: f64) -> Self {
        // `max` and `min` ignore the NaN of a negative number.
        let first = least.log10().floor().max(EXPONENTS.0);
        let first = first.min(EXPONENTS.1 - 1.0) as i32;
        let last = most.log10().ceil().max(f64::from(first + 1));
        let last = last.min(EXPONENTS.1) as i32;
        let factors: &[f64] = match last - first {
            ..=3 => &[1.0, 2.0, 5.0],
            _ => &[1.0],
        };
        let powers = (first..last).map(|exponent| 10_f64.powi(exponent));
        let values = powers.flat_map(|power| factors.iter().map(move |factor| factor * power));
        let values = values.chain([10_f64.powi(last)]);
        Self {
            label: label.to_owned(),
            is_logarithmic: true,
            range: (f64::from(first), f64::from(last)),
            ticks: values.map(|value| tick(value, value)).collect(),
        }
    }

    /// Creates an axis with equal space for each name. The value of a mark is the index of its name.
    pub fn named(label: &str, names: Vec<String>) -> Self {
        Self {
            label: label.to_owned(),
            is_logarithmic: false,
            range: (-0.5, names.len().max(1) as f64 - 0.5),
            ticks: names
                .into_iter()
                .enumerate()
                .map(|(at, name)| (at as f64, name))
                .collect(),
        }
    }

    /// Creates an axis with one row for each name, the first at the top. Only every `every`th name is shown.
    pub(super) fn rows(names: Vec<String>, every: usize) -> Self {
        let range = (names.len().max(1) as f64 - 0.5, -0.5);
        let named = names.into_iter().enumerate().step_by(every);
        Self {
            label: String::new(),
            is_logarithmic: false,
            range,
            ticks: named.map(|(row, name)| (row as f64, name)).collect(),
        }
    }

    /// Returns the position of a value, from 0 to 1.
    pub(super) fn position(&self, value: f64) -> f64 {
        let value = match self.is_logarithmic {
            true => value.log10(),
            false => value,
        };
        let position = (value - self.range.0) / (self.range.1 - self.range.0);
        match position.is_nan() {
            true => 0.0,
            false => position.clamp(0.0, 1.0),
        }
    }
}

/// Returns a value and its text, with as many decimals as `step` needs.
fn tick(value: f64, step: f64) -> (f64, String) {
    let decimals = (-(step * 1.001).log10().floor()).clamp(0.0, 9.0) as usize;
    (value, format!("{value:.decimals$}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ticks_are_round_numbers_that_cover_the_range() {
        let texts = |axis: Axis| {
            let texts: Vec<_> = axis.ticks.into_iter().map(|(_, text)| text).collect();
            texts.join(" ")
        };

        assert_eq!(texts(Axis::linear("", 0.0, 23.0)), "0 5 10 15 20 25");
        assert_eq!(
            texts(Axis::linear("", 0.0, 1.1)),
            "0.0 0.2 0.4 0.6 0.8 1.0 1.2"
        );
        assert_eq!(
            texts(Axis::logarithmic("", 0.3, 7.0)),
            "0.1 0.2 0.5 1 2 5 10"
        );
    }

    #[test]
    fn empty_and_invalid_ranges_give_positions_on_the_axis() {
        let values = [0.0, -1.0, 5.0, f64::MAX, f64::NAN, f64::INFINITY];
        for (least, most) in values.into_iter().flat_map(|a| values.map(|b| (a, b))) {
            for new in [Axis::linear, Axis::logarithmic] {
                let axis = new("", least, most);

                assert!((2..=20).contains(&axis.ticks.len()), "{axis:?}");
                assert!((0.0..=1.0).contains(&axis.position(most)), "{axis:?}");
            }
        }
    }
}
