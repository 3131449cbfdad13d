//! Non-parametric statistics for small samples, and formulas for the optimal checkpoint interval.

use std::cmp::Ordering;

/// A sample median with a confidence interval for the population median.
#[derive(Debug, Clone, Copy, PartialEq, serde::Serialize)]
pub struct Estimate {
    /// The sample median.
    pub median: f64,
    /// Lower bound of the confidence interval.
    pub low: f64,
    /// Upper bound of the confidence interval.
    pub high: f64,
    /// The confidence level. At least 0.95, unless the sample has fewer than six values.
    pub confidence: f64,
}

impl Estimate {
    /// Computes the estimate from order statistics: the number of sample values below the
    /// population median is binomially distributed (David, Nagaraja, "Order Statistics", 2003,
    /// section 7.1). Returns `None` for an empty sample.
    #[must_use]
    pub fn of(values: impl IntoIterator<Item = f64>) -> Option<Self> {
        let mut values: Vec<f64> = values.into_iter().collect();
        values.sort_by(f64::total_cmp);
        let count = values.len();
        let last = count.checked_sub(1)?;
        let (rank, confidence) = confidence_rank(count);
        Some(Self {
            median: f64::midpoint(values[last / 2], values[count / 2]),
            low: values[rank],
            high: values[last - rank],
            confidence,
        })
    }

    /// Converts the estimate to another unit. `convert` must be non-decreasing.
    #[must_use]
    pub fn map(self, convert: impl Fn(f64) -> f64) -> Self {
        let [median, low, high] = [self.median, self.low, self.high].map(convert);
        Self {
            median,
            low,
            high,
            ..self
        }
    }

    /// Compares the population median with `value`. Returns `None` if the difference is not
    /// significant at the 95% level, or if the sample is too small.
    #[must_use]
    pub fn significant_cmp(&self, value: f64) -> Option<Ordering> {
        match self.confidence >= 0.95 {
            true if self.low > value => Some(Ordering::Greater),
            true if self.high < value => Some(Ordering::Less),
            _ => None,
        }
    }
}

/// Returns how many values can be dropped from each end of a sorted sample so that the rest still
/// contains the median with 95% confidence, and the exact confidence level.
fn confidence_rank(count: usize) -> (usize, f64) {
    let mut term = 0.5_f64.powi(count as i32);
    let mut outside = 2.0 * term;
    let mut rank = 0;
    loop {
        term *= (count - rank) as f64 / (rank + 1) as f64;
        if outside + 2.0 * term > 0.05 || 2 * (rank + 1) >= count {
            return (rank, (1.0 - outside).max(0.0));
        }
        outside += 2.0 * term;
        rank += 1;
    }
}

/// Returns the geometric mean, which is the appropriate average for ratios. Returns 1 for no
/// values.
#[must_use]
pub fn geometric_mean(values: impl IntoIterator<Item = f64>) -> f64 {
    let (mut sum, mut count) = (0.0, 0.0);
    for value in values {
        sum += value.ln();
        count += 1.0;
    }
    f64::exp(sum / f64::max(count, 1.0))
}

/// Returns Young's optimal checkpoint interval, given the `cost` of one checkpoint and the mean
/// time between failures in the same unit (Young, "A first order approximation to the optimum
/// checkpoint interval", CACM 17(9), 1974).
#[must_use]
pub fn young(cost: f64, mtbf: f64) -> f64 {
    (2.0 * cost * mtbf).sqrt()
}

/// Returns Daly's optimal checkpoint interval, which is more accurate than [`young`] when failures
/// are frequent (Daly, "A higher order estimate of the optimum checkpoint interval for restart
/// dumps", Future Generation Computer Systems 22(3), 2006).
#[must_use]
pub fn daly(cost: f64, mtbf: f64) -> f64 {
    if cost >= 2.0 * mtbf {
        return mtbf;
    }
    let share = cost / (2.0 * mtbf);
    young(cost, mtbf) * (1.0 + share.sqrt() / 3.0 + share / 9.0) - cost
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected ranks are from Conover, "Practical Nonparametric Statistics".
    #[test]
    fn confidence_ranks_match_published_tables() {
        let ranks = [
            (5, 0),
            (6, 0),
            (8, 0),
            (9, 1),
            (10, 1),
            (15, 3),
            (20, 5),
            (30, 9),
        ];
        for (count, expected) in ranks {
            assert_eq!(confidence_rank(count).0, expected, "{count} values");
        }
        for (count, confidence) in [(5, 0.9375), (6, 0.96875), (10, 0.978_515_625)] {
            let error = confidence_rank(count).1 - confidence;
            assert!(error.abs() < 1e-12, "{count} values");
        }
    }

    #[test]
    fn estimate_is_robust_to_an_outlier() {
        let values = [3.0, 1.0, 2.0, 5.0, 4.0, 6.0, 7.0, 8.0, 9.0, 1000.0];
        let estimate = Estimate::of(values).expect("the sample is not empty");
        let (median, low, high) = (estimate.median, estimate.low, estimate.high);
        assert_eq!((median, low, high), (5.5, 2.0, 9.0));
        assert!(Estimate::of([]).is_none());
        let one = Estimate::of([4.0]).expect("the sample is not empty");
        assert_eq!((one.low, one.high, one.confidence), (4.0, 4.0, 0.0));
        assert_eq!(one.significant_cmp(5.0), None);
        let against = [1.5, 2.0, 9.5].map(|value| estimate.significant_cmp(value));
        let expected = [Some(Ordering::Greater), None, Some(Ordering::Less)];
        assert_eq!(against, expected);
    }

    /// The expected values were computed by hand, for a 5-minute checkpoint and one failure per
    /// day.
    #[test]
    fn optimal_intervals_match_young_and_daly() {
        assert!((young(5.0, 1440.0) - 120.0).abs() < 1e-9);
        assert!((daly(5.0, 1440.0) - 116.689_814_814).abs() < 1e-6);
        assert_eq!(daly(10.0, 4.0), 4.0);
    }

    #[test]
    fn geometric_mean_of_reciprocals_is_one() {
        assert!((geometric_mean([2.0, 0.5]) - 1.0).abs() < 1e-12);
        assert_eq!(geometric_mean([]), 1.0);
    }
}
