//! Tests the `tracing` spans and events that the library emits.

#![allow(clippy::unwrap_used)]

mod common;

use std::sync::Once;

use plurix::{Result, Station, Transaction};
use tempfile::NamedTempFile;
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::fmt::format::FmtSpan;

use common::{increment, run, stations, word};

/// Runs `body` and returns the tracing output of the current thread.
fn capture(body: impl FnOnce()) -> String {
    static INIT: Once = Once::new();
    thread_local!(static OUTPUT: NamedTempFile = NamedTempFile::new().unwrap());
    // A scoped subscriber would miss the call sites that a thread without one has reached first.
    INIT.call_once(|| {
        tracing_subscriber::fmt()
            .with_max_level(LevelFilter::DEBUG)
            .with_span_events(FmtSpan::CLOSE)
            .with_ansi(false)
            .with_writer(|| OUTPUT.with(|it| it.as_file().try_clone().unwrap()))
            .init();
    });
    let output = || OUTPUT.with(|it| std::fs::read_to_string(it).unwrap());
    let start = output().len();
    body();
    output().split_off(start)
}

/// Returns a transaction that increments a word. Its first attempt conflicts with `other`, which
/// sets the word to 5.
fn conflict_once(mut other: Station) -> impl FnMut(&mut Transaction<'_>) -> Result<u64> {
    let mut is_first = true;
    move |tx| {
        let number = increment(tx, word(0))?;
        if std::mem::take(&mut is_first) {
            run(&mut other, |tx| tx.set(word(0), 5));
        }
        Ok(number)
    }
}

#[test]
fn each_attempt_is_a_span_with_its_outcome() {
    let ([station], cluster) = &mut stations();
    let body = conflict_once(cluster.join().unwrap());
    let traced = capture(|| assert_eq!(run(station, body), 6));
    let is_attempt = |line: &&str| line.contains("plurix::transaction: close");
    let attempts: Vec<_> = traced.lines().filter(is_attempt).collect();
    // The other station's transaction is nested in the first attempt, so its span closes first.
    let outcomes = ["done", "conflict", "done"];
    assert_eq!(attempts.len(), outcomes.len(), "{attempts:?}");
    for (attempt, outcome) in attempts.iter().zip(outcomes) {
        let field = format!("outcome=\"{outcome}\"");
        assert!(attempt.contains(&field), "{attempt}");
        assert_eq!(attempt.contains("commit="), outcome == "done", "{attempt}");
    }
}

#[test]
fn pipeline_retry_emits_an_event() {
    let ([station], cluster) = &mut stations();
    let body = conflict_once(cluster.join().unwrap());
    let traced = capture(|| assert_eq!(station.submit(body).wait(station).unwrap(), 6));
    // The submission is settled once with a conflict, and once with a commit.
    assert_eq!(traced.matches("settled").count(), 2, "{traced}");
    assert_eq!(traced.matches("requeued").count(), 1, "{traced}");
}
