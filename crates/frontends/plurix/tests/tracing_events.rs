//! Tests the `tracing` spans and events that the library emits.

#![allow(clippy::unwrap_used)]

use std::io;
use std::sync::{Arc, Mutex, PoisonError};

use plurix::{Cluster, Ptr};
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::fmt::format::FmtSpan;

/// Offset of a cache line that is unused, because these tests do not allocate.
const WORD: u64 = 1 << 34;

/// In-memory buffer for the subscriber's output.
#[derive(Debug, Clone, Default)]
struct Captured(Arc<Mutex<Vec<u8>>>);

impl Captured {
    /// Returns the output lines that contain `needle`.
    fn lines(&self, needle: &str) -> Vec<String> {
        let bytes = self.0.lock().unwrap().clone();
        let text = String::from_utf8(bytes).unwrap();
        let lines = text.lines().filter(|line| line.contains(needle));
        lines.map(str::to_owned).collect()
    }
}

impl io::Write for Captured {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut traced = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        traced.extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl<'a> MakeWriter<'a> for Captured {
    type Writer = Self;

    fn make_writer(&'a self) -> Self {
        self.clone()
    }
}

/// Runs `body` and returns the tracing output of the current thread.
fn capture(body: impl FnOnce()) -> Captured {
    let traced = Captured::default();
    let subscriber = tracing_subscriber::fmt()
        .with_max_level(LevelFilter::DEBUG)
        .with_span_events(FmtSpan::CLOSE)
        .with_ansi(false)
        .with_writer(traced.clone())
        .finish();
    tracing::subscriber::with_default(subscriber, body);
    traced
}

#[test]
fn each_attempt_is_a_span_with_its_outcome() {
    let mut cluster = Cluster::local(2).unwrap();
    let [first, second] = cluster.stations() else {
        panic!("expected two stations")
    };
    let word = Ptr::<u64>::at(WORD);
    let traced = capture(|| {
        let mut is_first = true;
        let counted = first.transaction(|tx| {
            let number = *tx.get(word)?;
            if std::mem::take(&mut is_first) {
                second.transaction(|tx| tx.set(word, 5)).unwrap();
            }
            tx.set(word, number + 1)?;
            Ok(number + 1)
        });
        assert_eq!(counted.unwrap(), 6);
    });
    let attempts = traced.lines("plurix::transaction: close");
    // The other station's transaction is nested in the first attempt, so its span closes first.
    let outcomes = ["done", "conflict", "done"];
    assert_eq!(attempts.len(), outcomes.len(), "{attempts:?}");
    for (attempt, outcome) in attempts.iter().zip(outcomes) {
        assert!(
            attempt.contains(&format!("outcome=\"{outcome}\"")),
            "{attempt}"
        );
        assert_eq!(attempt.contains("commit="), outcome == "done", "{attempt}");
    }
}

#[test]
fn pipeline_retry_emits_an_event() {
    let mut cluster = Cluster::local(1).unwrap();
    let mut other = cluster.join().unwrap();
    let station = &mut cluster.stations()[0];
    let word = Ptr::<u64>::at(WORD);
    let mut is_first = true;
    let traced = capture(|| {
        let commit = station.submit(move |tx| {
            let number = *tx.get(word)?;
            if std::mem::take(&mut is_first) {
                other.transaction(|tx| tx.set(word, 5)).unwrap();
            }
            tx.set(word, number + 1)?;
            Ok(number + 1)
        });
        assert_eq!(commit.wait(station).unwrap(), 6);
    });
    assert_eq!(
        traced.lines("settled").len(),
        2,
        "one conflict, then one commit"
    );
    assert_eq!(traced.lines("requeued").len(), 1);
}
