//! A fixed-size latency histogram with log-linear buckets, like Tene's HdrHistogram.
//!
//! Histograms can be merged, and recording a sample takes a few instructions.
//!
//! ```text
//!   nanoseconds  0..256 | 256 320 384 448 | 512 640 768 896 | 1024 ...   four buckets per doubling:
//!   bucket          0   |  1   2   3   4  |  5   6   7   8  |  9   ...   at most 25% error
//! ```
//!
//! Histograms are received from peers, so decoding rejects excess buckets and all sums saturate.

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Base-2 logarithm of the number of buckets per doubling.
const SUB_BUCKET_BITS: u32 = 2;
/// All samples below `2^MIN_EXPONENT` nanoseconds fall into the first bucket.
const MIN_EXPONENT: u32 = 8;
/// All samples of at least `2^MAX_EXPONENT` nanoseconds (69 s) fall into the last bucket.
const MAX_EXPONENT: u32 = 36;
/// Number of buckets in a histogram.
pub const BUCKETS: usize = 1 + ((MAX_EXPONENT - MIN_EXPONENT) << SUB_BUCKET_BITS) as usize;

/// A histogram of durations.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct LatencyHistogram {
    counts: [u64; BUCKETS],
    sum_ns: u64,
    max_ns: u64,
}

/// Wire representation of a histogram, which omits trailing empty buckets.
#[derive(Serialize, Deserialize)]
struct Packed {
    counts: Vec<u64>,
    sum_ns: u64,
    max_ns: u64,
}

/// Summary statistics of a histogram, in microseconds.
#[derive(Debug, Clone, Copy, PartialEq, Default, Serialize)]
pub struct Percentiles {
    /// Number of samples.
    pub count: u64,
    /// Arithmetic mean.
    pub mean_us: f64,
    /// Median.
    pub p50_us: f64,
    /// 90th percentile.
    pub p90_us: f64,
    /// 99th percentile.
    pub p99_us: f64,
    /// Largest sample.
    pub max_us: f64,
}

impl Default for LatencyHistogram {
    fn default() -> Self {
        Self {
            counts: [0; BUCKETS],
            sum_ns: 0,
            max_ns: 0,
        }
    }
}

impl LatencyHistogram {
    /// Records a sample of `nanos` nanoseconds.
    #[inline]
    pub fn record(&mut self, nanos: u64) {
        let count = &mut self.counts[bucket(nanos)];
        *count = count.saturating_add(1);
        self.sum_ns = self.sum_ns.saturating_add(nanos);
        self.max_ns = self.max_ns.max(nanos);
    }

    /// Adds the samples of `other` to this histogram.
    pub fn merge(&mut self, other: &Self) {
        for (count, more) in self.counts.iter_mut().zip(&other.counts) {
            *count = count.saturating_add(*more);
        }
        self.sum_ns = self.sum_ns.saturating_add(other.sum_ns);
        self.max_ns = self.max_ns.max(other.max_ns);
    }

    /// Returns the samples recorded since the earlier state `before`. The maximum cannot be
    /// computed for that period, so the result keeps the overall maximum.
    #[must_use]
    pub fn since(&self, before: &Self) -> Self {
        let mut since = self.clone();
        for (count, less) in since.counts.iter_mut().zip(&before.counts) {
            *count = count.saturating_sub(*less);
        }
        since.sum_ns = since.sum_ns.saturating_sub(before.sum_ns);
        since
    }

    /// Returns the number of samples.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.counts.iter().copied().fold(0, u64::saturating_add)
    }

    /// Returns the sum of all samples, in nanoseconds.
    #[must_use]
    pub fn sum_ns(&self) -> u64 {
        self.sum_ns
    }

    /// Returns the number of samples below `limit_ns`, rounded down to a bucket boundary.
    #[must_use]
    pub fn count_within(&self, limit_ns: u64) -> u64 {
        let within = (0..BUCKETS).take_while(|&at| bucket_end(at) <= limit_ns);
        within.fold(0, |sum: u64, at| sum.saturating_add(self.counts[at]))
    }

    /// Returns the quantile `permille / 1000` in nanoseconds, or zero if the histogram is empty.
    #[must_use]
    pub fn permille(&self, permille: u64) -> u64 {
        let count = u128::from(self.count());
        let rank = (count * u128::from(permille)).div_ceil(1000).max(1);
        let mut seen = 0;
        for (at, in_bucket) in self.counts.iter().enumerate() {
            seen += u128::from(*in_bucket);
            if seen >= rank {
                return bucket_end(at).min(self.max_ns);
            }
        }
        0
    }

    /// Returns the summary statistics.
    #[must_use]
    pub fn percentiles(&self) -> Percentiles {
        let us = |nanos: u64| nanos as f64 / 1e3;
        let count = self.count();
        if count == 0 {
            return Percentiles::default();
        }
        Percentiles {
            count,
            mean_us: us(self.sum_ns) / count as f64,
            p50_us: us(self.permille(500)),
            p90_us: us(self.permille(900)),
            p99_us: us(self.permille(990)),
            max_us: us(self.max_ns),
        }
    }
}

/// Returns the index of the bucket that contains `nanos`.
#[inline]
fn bucket(nanos: u64) -> usize {
    if nanos < 1 << MIN_EXPONENT {
        return 0;
    }
    let bits = nanos.ilog2();
    if bits >= MAX_EXPONENT {
        return BUCKETS - 1;
    }
    let sub_bucket = (nanos >> (bits - SUB_BUCKET_BITS)) & ((1 << SUB_BUCKET_BITS) - 1);
    1 + (((bits - MIN_EXPONENT) << SUB_BUCKET_BITS) as usize) + sub_bucket as usize
}

/// Returns the exclusive upper bound of bucket `at`, in nanoseconds.
fn bucket_end(at: usize) -> u64 {
    if at + 1 == BUCKETS {
        return u64::MAX;
    }
    let (doublings, sub_bucket) = (at >> SUB_BUCKET_BITS, at % (1 << SUB_BUCKET_BITS));
    let begin = 1u64 << (MIN_EXPONENT as usize + doublings);
    begin + sub_bucket as u64 * (begin >> SUB_BUCKET_BITS)
}

impl Serialize for LatencyHistogram {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            return self.percentiles().serialize(serializer);
        }
        let used = self.counts.iter().rposition(|count| *count > 0);
        let used = used.map_or(0, |last| last + 1);
        let packed = Packed {
            counts: self.counts[..used].to_vec(),
            sum_ns: self.sum_ns,
            max_ns: self.max_ns,
        };
        packed.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for LatencyHistogram {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let packed = Packed::deserialize(deserializer)?;
        let mut latencies = Self {
            sum_ns: packed.sum_ns,
            max_ns: packed.max_ns,
            ..Self::default()
        };
        let into = latencies.counts.get_mut(..packed.counts.len());
        let into = into.ok_or_else(|| serde::de::Error::custom("too many histogram buckets"))?;
        into.copy_from_slice(&packed.counts);
        Ok(latencies)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_are_contiguous() {
        for at in 0..BUCKETS - 1 {
            let end = bucket_end(at);
            assert_eq!((bucket(end - 1), bucket(end)), (at, at + 1), "{end}");
        }
        assert_eq!((bucket(0), bucket(u64::MAX)), (0, BUCKETS - 1));
    }

    #[test]
    fn percentile_error_is_below_25_percent() {
        let mut latencies = LatencyHistogram::default();
        (1..=1000).for_each(|us| latencies.record(us * 1000));
        let found = latencies.percentiles();
        let estimates = [found.p50_us, found.p90_us, found.p99_us];
        for (found, exact) in estimates.into_iter().zip([500.0, 900.0, 990.0]) {
            assert!((exact..exact * 1.25).contains(&found), "{found} {exact}");
        }
        assert_eq!((found.count, found.max_us), (1000, 1000.0));
        let empty = LatencyHistogram::default();
        assert_eq!(empty.percentiles(), Percentiles::default());
    }

    #[test]
    fn encoding_round_trips_and_rejects_excess_buckets() {
        let mut latencies = LatencyHistogram::default();
        latencies.record(3_000);
        latencies.record(1_000_000_000_000);
        for sent in [LatencyHistogram::default(), latencies] {
            let bytes = postcard::to_vec(&sent).unwrap();
            assert_eq!(postcard::from_bytes(&bytes), Ok(sent));
        }
        let long = Packed {
            counts: vec![1; BUCKETS + 1],
            sum_ns: 0,
            max_ns: 0,
        };
        let bytes = postcard::to_vec(&long).unwrap();
        assert!(postcard::from_bytes::<LatencyHistogram>(&bytes).is_err());
    }

    #[test]
    fn extreme_counts_saturate() {
        let saturated = LatencyHistogram {
            counts: [u64::MAX; BUCKETS],
            sum_ns: u64::MAX,
            max_ns: 0,
        };
        let mut sum = saturated.clone();
        sum.merge(&saturated);
        sum.record(u64::MAX);
        assert_eq!(sum.count(), u64::MAX);
        assert_eq!(LatencyHistogram::default().since(&sum).count(), 0);
        assert!(sum.percentiles().p99_us >= 0.0);
        assert_eq!(saturated.permille(500), 0);
    }
}
