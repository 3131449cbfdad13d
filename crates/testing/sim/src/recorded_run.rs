//! Records the events of a run, so that they can be printed or compared.

use crate::trace::{Entry, TraceOptions};
use crate::{Failure, Options, Report, run, run_recording};

/// The most recent events of a run, and its result.
#[derive(Debug)]
pub struct RecordedRun {
    /// The result of the run.
    pub report: Report,
    entries: Vec<Entry>,
}

/// Runs one seed like [`run`] and retains its last `keep` events. If `print` is set, also prints
/// every event as it occurs.
#[must_use]
pub fn record(seed: u64, options: &Options, keep: usize, print: bool) -> RecordedRun {
    let (report, trace) = run_recording(seed, options, TraceOptions { print, keep });
    let entries = Vec::from(trace.entries);
    RecordedRun { report, entries }
}

/// Runs one seed twice. If the traces differ, reports a `determinism` failure that names the first
/// differing event.
#[must_use]
pub fn run_twice(seed: u64, options: &Options) -> Report {
    let (mut report, second) = (run(seed, options), run(seed, options));
    if report.trace_hash != second.trace_hash {
        let [one, other] = [(); 2].map(|()| record(seed, options, usize::MAX, false));
        report.failure = Some(Failure {
            oracle: "determinism".to_owned(),
            message: one.first_difference(&other).unwrap_or_else(|| {
                "two runs produced different traces, but two further runs did not".to_owned()
            }),
            location: None,
        });
    }
    report
}

impl RecordedRun {
    /// Describes the first event at which two runs differ.
    fn first_difference(&self, other: &Self) -> Option<String> {
        let describe =
            |entry: Option<&Entry>| entry.map_or("end of trace".to_owned(), Entry::to_string);
        let length = self.entries.len().max(other.entries.len());
        let pairs = (0..length).map(|at| (self.entries.get(at), other.entries.get(at)));
        let (at, (one, two)) = pairs.enumerate().find(|(_, (one, two))| one != two)?;
        let (one, two) = (describe(one), describe(two));
        Some(format!(
            "the second run diverges from the first at entry {at}:\n  {one}\n  {two}"
        ))
    }

    /// Returns one line of text per event.
    pub fn lines(&self) -> impl Iterator<Item = String> {
        self.entries.iter().map(ToString::to_string)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record_until(until_event: Option<u64>) -> RecordedRun {
        let mut options = Options::default();
        options.mask.until_event = until_event;
        record(3, &options, usize::MAX, false)
    }

    #[test]
    fn text_has_one_line_per_retained_event() {
        let mut options = Options::default();
        options.mask.until_event = Some(2000);
        assert_eq!(record(7, &options, 500, false).lines().count(), 500);
    }

    #[test]
    fn first_difference_finds_where_runs_diverge() {
        let whole = record_until(None);
        assert_eq!(whole.first_difference(&record_until(None)), None);
        let shorter = record_until(Some(300));
        let difference = whole.first_difference(&shorter).expect("they differ");
        assert!(difference.contains("FAULTS END"), "{difference}");
        assert_ne!(whole.report.trace_hash, shorter.report.trace_hash);
    }
}
