//! What a few measurements say of all that could have been made. Nothing is assumed of how they are distributed.

use std::cmp::Ordering;

/// The median of a sample, and between which values that of all measurements lies.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Estimate {
    /// The sample's median.
    pub median: f64,
    /// Of all measurements it is between this
    pub low: f64,
    /// and this,
    pub high: f64,
    /// with this probability: 0.95 at least, unless there are fewer than six values.
    pub confidence: f64,
}

impl Estimate {
    /// By order statistics: of `n` values, the number below the true median follows a binomial distribution (David,
    /// Nagaraja, "Order Statistics", 2003, section 7.1). `None` for an empty sample.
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

    /// The same in another unit; `convert` must not fall.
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

    /// Whether the true median is surely above `value` or surely below it: too few values say nothing for sure.
    #[must_use]
    pub fn significant_cmp(&self, value: f64) -> Option<Ordering> {
        match self.confidence >= 0.95 {
            true if self.low > value => Some(Ordering::Greater),
            true if self.high < value => Some(Ordering::Less),
            _ => None,
        }
    }
}

/// How many values may be left out at each end, so that the rest holds the median with a probability of 0.95; and the
/// probability.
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

/// The geometric mean, which treats twice as long and half as long alike. Of nothing it is 1.
#[must_use]
pub fn geometric_mean(values: impl IntoIterator<Item = f64>) -> f64 {
    let (mut sum, mut count) = (0.0, 0.0);
    for value in values {
        sum += value.ln();
        count += 1.0;
    }
    if count == 0.0 {
        1.0
    } else {
        f64::exp(sum / count)
    }
}

/// How long to compute from one checkpoint to the next, if each costs `cost` and something fails every `mtbf`: all in
/// one unit. Young, "A first order approximation to the optimum checkpoint interval", CACM 17(9), 1974.
#[must_use]
pub fn young(cost: f64, mtbf: f64) -> f64 {
    (2.0 * cost * mtbf).sqrt()
}

/// The same, more exactly where failures are frequent. Daly, "A higher order estimate of the optimum checkpoint interval
/// for restart dumps", Future Generation Computer Systems 22(3), 2006.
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

    /// The ranks are those of printed tables, as in Conover, "Practical Nonparametric Statistics".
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
            assert!(
                (confidence_rank(count).1 - confidence).abs() < 1e-12,
                "{count} values"
            );
        }
    }

    #[test]
    fn estimate_is_robust_to_an_outlier() {
        let values = [3.0, 1.0, 2.0, 5.0, 4.0, 6.0, 7.0, 8.0, 9.0, 1000.0];
        let estimate = Estimate::of(values).expect("there are some");
        assert_eq!(
            (estimate.median, estimate.low, estimate.high),
            (5.5, 2.0, 9.0)
        );
        assert!(Estimate::of([]).is_none());
        let one = Estimate::of([4.0]).expect("there is one");
        assert_eq!((one.low, one.high, one.confidence), (4.0, 4.0, 0.0));
        assert_eq!(one.significant_cmp(5.0), None);
        let against = [1.5, 2.0, 9.5].map(|value| estimate.significant_cmp(value));
        assert_eq!(
            against,
            [Some(Ordering::Greater), None, Some(Ordering::Less)]
        );
    }

    /// By hand, from the formulas of the papers: a checkpoint of 5 minutes and a failure a day.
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
