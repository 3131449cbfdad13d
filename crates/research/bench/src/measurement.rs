//! Benchmark results: the measured value, its baseline, their ratio, and the target.

use serde::Serialize;

/// Distribution of a measured quantity over the rounds of a benchmark.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub(crate) struct Percentiles {
    pub(crate) median: f64,
    pub(crate) p10: f64,
    pub(crate) p90: f64,
}

impl Percentiles {
    /// Computes the percentiles of `samples`, interpolating linearly between ranks.
    ///
    /// # Panics
    /// If `samples` is empty.
    pub(crate) fn from_samples(mut samples: Vec<f64>) -> Self {
        assert!(!samples.is_empty(), "percentiles need at least one sample");
        samples.sort_by(f64::total_cmp);
        let percentile = |percent: usize| {
            let rank = (samples.len() - 1) * percent;
            let (below, above) = (samples[rank / 100], samples[rank.div_ceil(100)]);
            below + (above - below) * (rank % 100) as f64 / 100.0
        };
        Self {
            median: percentile(50),
            p10: percentile(10),
            p90: percentile(90),
        }
    }

    /// Formats the median, followed by the 10th and 90th percentiles in parentheses.
    fn formatted(&self) -> String {
        let [median, p10, p90] = [self.median, self.p10, self.p90].map(format_number);
        format!("{median} ({p10}–{p90})")
    }
}

/// One `(value, baseline)` pair per round.
pub(crate) type Rounds = Vec<(f64, f64)>;

/// Pairs each round's value with the baseline of the same round.
pub(crate) fn pair_rounds(values: &[f64], baselines: &[f64]) -> Rounds {
    std::iter::zip(values.to_vec(), baselines.to_vec()).collect()
}

/// Returns the median of `samples`, which must not be empty.
pub(crate) fn median(samples: impl IntoIterator<Item = f64>) -> f64 {
    Percentiles::from_samples(samples.into_iter().collect()).median
}

/// A bound for the median of a measurement.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Target {
    /// Upper bound on the value.
    ValueAtMost(f64),
    /// Lower bound on the value.
    ValueAtLeast(f64),
    /// Upper bound on the value divided by the baseline.
    RatioAtMost(f64),
    /// Lower bound on the value divided by the baseline.
    RatioAtLeast(f64),
    /// Upper bound on the value minus the baseline.
    ExcessAtMost(f64),
    /// No target: the measurement is informational.
    None,
}

/// Header of the Markdown table of measurements.
pub(crate) const MARKDOWN_HEADER: &str =
    "| Measurement | Value | Baseline | Ratio | Target |\n|---|---|---|---|---|";

/// The reference for a measurement: a limit of the machine, or a competing system.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct Baseline {
    pub(crate) description: String,
    /// The baseline's value, in the unit of the measurement.
    pub(crate) value: Percentiles,
}

/// One result of a benchmark.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct Measurement {
    pub(crate) name: String,
    pub(crate) description: String,
    pub(crate) unit: &'static str,
    pub(crate) value: Percentiles,
    pub(crate) baseline: Option<Baseline>,
    /// Value divided by baseline, computed per round.
    pub(crate) ratio: Option<Percentiles>,
    /// Value minus baseline, computed per round.
    pub(crate) excess: Option<Percentiles>,
    /// The bound that the project has committed to. Missing it fails the benchmark.
    pub(crate) requirement: Target,
    /// The bound that the project aims for.
    pub(crate) goal: Target,
}

impl Measurement {
    /// Creates a measurement without a baseline or targets.
    pub(crate) fn new(
        name: impl Into<String>,
        description: impl Into<String>,
        unit: &'static str,
        values: Vec<f64>,
    ) -> Self {
        Self {
            name: name.into(),
            description: description.into(),
            unit,
            value: Percentiles::from_samples(values),
            baseline: None,
            ratio: None,
            excess: None,
            requirement: Target::None,
            goal: Target::None,
        }
    }

    /// Creates a measurement from one `(value, baseline)` pair per round.
    pub(crate) fn with_baseline(
        name: impl Into<String>,
        description: impl Into<String>,
        unit: &'static str,
        baseline: impl Into<String>,
        rounds: &[(f64, f64)],
    ) -> Self {
        let (values, baselines) = rounds.iter().copied().unzip();
        let ratios: Vec<f64> = rounds.iter().map(|(value, base)| value / base).collect();
        let excess = rounds.iter().map(|(value, baseline)| value - baseline);
        Self {
            baseline: Some(Baseline {
                description: baseline.into(),
                value: Percentiles::from_samples(baselines),
            }),
            ratio: Some(Percentiles::from_samples(ratios)),
            excess: Some(Percentiles::from_samples(excess.collect())),
            ..Self::new(name, description, unit, values)
        }
    }

    pub(crate) fn requirement(mut self, requirement: Target) -> Self {
        self.requirement = requirement;
        self
    }

    pub(crate) fn goal(mut self, goal: Target) -> Self {
        self.goal = goal;
        self
    }

    /// Returns whether the median meets `target`, or `None` without a target or its baseline.
    pub(crate) fn meets(&self, target: Target) -> Option<bool> {
        let ratio = self.ratio.map(|ratio| ratio.median);
        match target {
            Target::ValueAtMost(max) => Some(self.value.median <= max),
            Target::ValueAtLeast(min) => Some(self.value.median >= min),
            Target::RatioAtMost(max) => ratio.map(|ratio| ratio <= max),
            Target::RatioAtLeast(min) => ratio.map(|ratio| ratio >= min),
            Target::ExcessAtMost(max) => self.excess.map(|excess| excess.median <= max),
            Target::None => None,
        }
    }

    /// Formats the measurement as a row for the table that [`MARKDOWN_HEADER`] starts.
    pub(crate) fn markdown_row(&self) -> String {
        let baseline = self.baseline.as_ref().map_or_else(String::new, |baseline| {
            let value = format_number(baseline.value.median);
            format!("{value} {} ({})", self.unit, baseline.description)
        });
        let ratio = self.ratio.map(|it| it.formatted()).unwrap_or_default();
        let describe = |(kind, target)| {
            let verdict = if self.meets(target)? {
                ""
            } else {
                " (**missed**)"
            };
            Some(format!("{kind} {}{verdict}", self.target_text(target)))
        };
        let targets = [("required", self.requirement), ("goal", self.goal)];
        let target = Vec::from_iter(targets.into_iter().filter_map(describe)).join("; ");
        let (name, description, unit) = (&self.name, &self.description, self.unit);
        let value = self.value.formatted();
        format!("| `{name}`: {description} | {value} {unit} | {baseline} | {ratio} | {target} |")
    }

    fn target_text(&self, target: Target) -> String {
        let unit = self.unit;
        match target {
            Target::ValueAtMost(max) => format!("≤ {} {unit}", format_number(max)),
            Target::ValueAtLeast(min) => format!("≥ {} {unit}", format_number(min)),
            Target::RatioAtMost(max) => format!("≤ {max} × baseline"),
            Target::RatioAtLeast(min) => format!("≥ {min} × baseline"),
            Target::ExcessAtMost(max) => format!("≤ baseline + {} {unit}", format_number(max)),
            Target::None => "none".to_owned(),
        }
    }
}

/// Formats `value` with two decimals below 10, one decimal below 100, and none from 100.
pub(crate) fn format_number(value: f64) -> String {
    let magnitude = value.abs();
    if magnitude >= 100.0 {
        group_digits(value)
    } else if magnitude >= 10.0 {
        format!("{value:.1}")
    } else {
        format!("{value:.2}")
    }
}

/// Rounds `value` to an integer and separates its thousands with spaces.
fn group_digits(value: f64) -> String {
    let digits = format!("{value:.0}");
    let mut text = String::new();
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            text.push(' ');
        }
        text.push(digit);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ratio_is_computed_per_round() {
        // The machine is twice as slow in the second round, which must not affect the ratio.
        let rounds = [(3.0, 2.0), (6.0, 4.0), (3.0, 2.0)];
        let measurement = Measurement::with_baseline("n", "w", "µs", "f", &rounds);
        let ratio = measurement.ratio.unwrap();
        assert_eq!((ratio.p10, ratio.p90), (1.5, 1.5));
        assert_eq!(measurement.meets(Target::RatioAtMost(1.5)), Some(true));
    }

    #[test]
    fn ratio_target_without_baseline_is_undecided() {
        let measurement = Measurement::new("n", "w", "1/s", vec![1.0]);
        assert_eq!(measurement.meets(Target::RatioAtLeast(3.0)), None);
    }

    #[test]
    fn excess_is_computed_per_round() {
        let rounds = [(3.0, 2.0), (6.0, 5.5), (3.0, 1.0)];
        let measurement = Measurement::with_baseline("n", "w", "ms", "f", &rounds);
        assert_eq!(measurement.excess.map(|excess| excess.median), Some(1.0));
        assert_eq!(measurement.meets(Target::ExcessAtMost(1.0)), Some(true));
    }

    #[test]
    fn a_row_distinguishes_the_requirement_from_the_goal() {
        let measurement = Measurement::new("n", "w", "s", vec![2.0])
            .requirement(Target::ValueAtMost(3.0))
            .goal(Target::ValueAtMost(1.0));
        let expected = "| required ≤ 3.00 s; goal ≤ 1.00 s (**missed**) |";
        assert!(measurement.markdown_row().ends_with(expected));
    }

    #[test]
    fn percentiles_are_interpolated() {
        let found = Percentiles::from_samples((0..=100).rev().map(f64::from).collect());
        assert_eq!((found.p10, found.median, found.p90), (10.0, 50.0, 90.0));
        assert_eq!(Percentiles::from_samples(vec![7.0]).p90, 7.0);
        let found = Percentiles::from_samples(vec![10.0, 0.0]);
        assert_eq!((found.p10, found.median, found.p90), (1.0, 5.0, 9.0));
    }
}
