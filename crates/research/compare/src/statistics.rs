//! Non-parametric statistics for small samples.

/// A sample median with a confidence interval for the population median.
#[derive(Debug, Clone, Copy, PartialEq, serde::Serialize)]
pub(crate) struct Estimate {
    /// The sample median.
    pub(crate) median: f64,
    /// Lower bound of the confidence interval.
    pub(crate) low: f64,
    /// Upper bound of the confidence interval.
    pub(crate) high: f64,
    /// The confidence level. At least 0.95, unless the sample has fewer than six values.
    pub(crate) confidence: f64,
}

impl Estimate {
    /// Computes the estimate from order statistics: the number of sample values below the
    /// population median is binomially distributed (David, Nagaraja, "Order Statistics", 2003,
    /// section 7.1). Returns `None` for an empty sample.
    #[must_use]
    pub(crate) fn of(values: impl IntoIterator<Item = f64>) -> Option<Self> {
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
        let median = estimate.median;
        let low = estimate.low;
        let high = estimate.high;
        assert_eq!((median, low, high), (5.5, 2.0, 9.0));
        assert!(Estimate::of([]).is_none());
        let one = Estimate::of([4.0]).expect("the sample is not empty");
        assert_eq!((one.low, one.high, one.confidence), (4.0, 4.0, 0.0));
    }
}
