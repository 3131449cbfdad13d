//! Turns two samples of a set of counters into rates.

use std::collections::BTreeMap;

use serde::Serialize;

use crate::units::{format_bytes, format_count};

/// The name of a counter, and how to read it from a sample.
pub(super) type Counter<T> = (&'static str, fn(&T) -> u64);

/// Rates between two samples.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub(super) struct Rates {
    /// Each key is the name of a counter with the suffix `_per_s`.
    #[serde(flatten)]
    per_second: BTreeMap<String, f64>,
    /// Fraction of time spent waiting. For several stations, this is the mean.
    pub(super) wait_fraction: f64,
}

impl Rates {
    /// Sets the rates of `counters` from two samples that are `seconds` apart.
    pub(super) fn measure<T>(
        &mut self,
        counters: &[Counter<T>],
        [old, new]: [&T; 2],
        seconds: f64,
    ) {
        for (name, read) in counters {
            *self.get_mut(name) = read(new).saturating_sub(read(old)) as f64 / seconds;
        }
    }

    /// Adds the rates of another station, but not its wait fraction.
    pub(super) fn add(&mut self, other: &Self) {
        for (key, rate) in &other.per_second {
            *self.per_second.entry(key.clone()).or_default() += rate;
        }
    }

    pub(super) fn get(&self, counter: &str) -> f64 {
        let rate = self.per_second.get(&format!("{counter}_per_s"));
        rate.copied().unwrap_or_default()
    }

    pub(super) fn get_mut(&mut self, counter: &str) -> &mut f64 {
        let key = format!("{counter}_per_s");
        self.per_second.entry(key).or_default()
    }

    /// Formats the rate of a counter, or the wait fraction for the name `wait`.
    pub(super) fn format(&self, name: &str) -> String {
        match name {
            "wait" => format!("{:.0} %", self.wait_fraction * 100.0),
            "bytes" => format_bytes(self.get(name) as u64),
            _ => format_count(self.get(name)),
        }
    }
}
