//! Chooses the ticks of an axis, and maps values to coordinates.

use crate::format::grouped;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Scale {
    /// The axis starts at zero.
    Linear,
    /// The axis runs between two powers of ten.
    Logarithmic,
    /// Each distinct value has a tick, and the ticks are evenly spaced.
    Ordinal,
}

impl Scale {
    pub(super) fn can_show(self, value: f64) -> bool {
        value.is_finite() && (self != Scale::Logarithmic || value > 0.0)
    }
}

pub(super) struct Axis {
    scale: Scale,
    /// The values of the ticks, in ascending order.
    ticks: Vec<f64>,
    /// The coordinate of the low end.
    start: f64,
    /// The coordinate of the high end.
    end: f64,
}

impl Axis {
    /// Creates an axis that covers `values`. The scale must be able to show all of them.
    pub(super) fn over(mut values: Vec<f64>, scale: Scale, start: f64, end: f64) -> Axis {
        values.sort_by(f64::total_cmp);
        values.dedup();
        let min = values.first().copied().unwrap_or(1.0);
        let max = values.last().copied().filter(|max| *max > 0.0).unwrap_or(1.0);
        let ticks = match scale {
            Scale::Linear => linear_ticks(max),
            Scale::Logarithmic => logarithmic_ticks(min, max),
            Scale::Ordinal => values,
        };
        Axis { scale, ticks, start, end }
    }

    pub(super) fn position(&self, value: f64) -> f64 {
        let low = self.ticks[0];
        let high = self.ticks[self.ticks.len() - 1];
        let share = match self.scale {
            Scale::Linear => value / high,
            Scale::Logarithmic => (value.log10() - low.log10()) / (high.log10() - low.log10()),
            Scale::Ordinal => {
                let index = self.ticks.partition_point(|tick| *tick < value);
                (index as f64 + 0.5) / self.ticks.len() as f64
            }
        };
        self.start + share * (self.end - self.start)
    }

    /// Returns the position and the label of each tick.
    pub(super) fn ticks(&self) -> impl Iterator<Item = (f64, String)> {
        self.ticks.iter().map(|tick| (self.position(*tick), label(*tick)))
    }
}

/// Covers `max` with at least three steps of 1, 2 or 5 times a power of ten.
fn linear_ticks(max: f64) -> Vec<f64> {
    let power = 10f64.powf((max / 4.0).log10().floor());
    let step = [5.0 * power, 2.0 * power].into_iter().find(|step| max / step >= 3.0).unwrap_or(power);
    whole_numbers(0.0, (max / step).ceil()).map(|number| number * step).collect()
}

fn logarithmic_ticks(min: f64, max: f64) -> Vec<f64> {
    let first = min.log10().floor();
    let last = max.log10().ceil().max(first + 1.0);
    whole_numbers(first, last).map(|exponent| 10f64.powf(exponent)).collect()
}

fn whole_numbers(first: f64, last: f64) -> impl Iterator<Item = f64> {
    (0..).map(move |offset| first + f64::from(offset)).take_while(move |number| *number <= last)
}

fn label(tick: f64) -> String {
    // Rounding hides the error of a product such as 3 × 0.2.
    let rounded = format!("{tick:.9}");
    let text = rounded.trim_end_matches('0');
    text.strip_suffix('.').map_or_else(|| text.to_owned(), grouped)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn axis(values: &[f64], scale: Scale) -> Axis {
        Axis::over(values.to_vec(), scale, 0.0, 100.0)
    }

    #[test]
    fn an_axis_covers_its_values_with_round_ticks() {
        let cases: [(&[f64], Scale, &str); 4] = [
            (
                &[3.0, 141_000.0],
                Scale::Linear,
                "0 20,000 40,000 60,000 80,000 100,000 120,000 140,000 160,000",
            ),
            (&[0.0], Scale::Linear, "0 0.2 0.4 0.6 0.8 1"),
            (&[0.03, 4.0], Scale::Logarithmic, "0.01 0.1 1 10"),
            (&[64.0, 1.0, 16.0, 64.0], Scale::Ordinal, "1 16 64"),
        ];
        for (values, scale, expected) in cases {
            let axis = axis(values, scale);
            let labels: Vec<String> = axis.ticks().map(|(_, label)| label).collect();
            assert_eq!(labels.join(" "), expected);
            assert!(values.iter().all(|value| (0.0..=100.0).contains(&axis.position(*value))), "{values:?}");
        }
    }

    #[test]
    fn an_axis_with_one_value_or_none_has_finite_positions() {
        assert!(axis(&[1.0], Scale::Logarithmic).position(1.0).is_finite());
        assert!(axis(&[], Scale::Linear).position(0.0).is_finite());
    }
}
