//! Explains to the user why a running job makes no progress.

use std::time::{Duration, Instant};

use plurix::{Result, Transaction};

use crate::Obstacle;
use crate::record::Record;
use crate::slots::{Slot, slots};
use crate::unmodified::{NEW_STATION, UnmodifiedState, awaits_station};

/// Minimum duration of a job's wait before it is reported, and minimum time between two reports.
const REPORT_AFTER: Duration = Duration::from_secs(3);
/// An unchanged report is repeated at this interval.
const REPEAT_AFTER: Duration = Duration::from_secs(60);
/// Maximum number of workers whose notes are shown.
const NOTES_MAX: usize = 4;

/// Explains why a running job makes no progress, phrased to follow "the job is waiting for".
/// Returns the first reason that applies: it is suspended, its checkpoint is unreadable, no host
/// can run it, it lacks stations, or workers are stalled. Returns `None` if there is none.
pub(crate) fn wait_reason(tx: &Transaction<'_>, job: &Record) -> Result<Option<String>> {
    let number = job.number;
    if !job.is_running() {
        return Ok(None);
    }
    if awaits_station(tx, number)? {
        return Ok(Some(NEW_STATION.to_owned()));
    }

    // A station that gives up a worker stores the obstacle and a note in the worker's slot.
    let slots = slots(tx, number)?;
    let lacks_checkpoint = |slot: &&Slot| slot.has_obstacle(Obstacle::CheckpointUnavailable);
    if let Some(slot) = slots.iter().find(lacks_checkpoint) {
        let note = slot.note(tx)?;
        return Ok(Some(format!(
            "its checkpoint, and retries every few seconds; to give up, run 'plurix cluster \
             cancel {number}' ({note})"
        )));
    }
    if let Some(slot) = slots.first()
        && (slot.has_obstacle(Obstacle::NoHost) || slot.has_obstacle(Obstacle::NoSuitableHost))
    {
        let note = slot.note(tx)?;
        return Ok(Some(format!(
            "a suitable host; to give up, run 'plurix cluster cancel {number}': {note}"
        )));
    }

    let mut unclaimed = job.free_slots(tx);
    if UnmodifiedState::exists(tx, number)? {
        // An unmodified job needs only its first worker.
        unclaimed.retain(|slot_index| *slot_index == 0);
    }
    if !unclaimed.is_empty() {
        return Ok(Some(format!(
            "a station to run {} of its {} workers; start one with 'plurix cluster station'",
            unclaimed.len(),
            job.workers
        )));
    }
    describe_stalled_workers(tx, slots)
}

/// Lists the workers in `slots` whose stations have noted why they cannot keep them running,
/// phrased to follow "the job is waiting for". Several are listed, because one failure makes the
/// other workers restart too, and only the failed worker's note has the real cause.
fn describe_stalled_workers(tx: &Transaction<'_>, slots: &[Slot]) -> Result<Option<String>> {
    let mut notes = Vec::new();
    for (slot_index, slot) in slots.iter().enumerate() {
        let note = slot.note(tx)?;
        if !note.is_empty() {
            notes.push(format!("worker {slot_index}, which {note}"));
        }
    }
    if notes.is_empty() {
        return Ok(None);
    }
    notes.truncate(NOTES_MAX);
    Ok(Some(notes.join("; and for ")))
}

/// Rate limit for the messages of a client that follows a job and reports what it is waiting for.
#[derive(Debug, Default)]
pub struct WaitReporter {
    /// The start of the current wait.
    since: Option<Instant>,
    /// The time and the reason of the latest report about that wait.
    reported: Option<(Instant, String)>,
}

impl WaitReporter {
    /// Takes [`Job::waiting`](crate::Job::waiting) of job `number`. Returns a message when the job
    /// has waited for 3 s, when the reason changes, and once a minute.
    pub fn report(&mut self, number: u64, waiting: Option<&str>) -> Option<String> {
        self.report_at(Instant::now(), number, waiting)
    }

    /// Rate-limits the messages about what job `number` is `waiting` for, and returns one if it is
    /// due at `now`. The first is due once the wait has lasted `REPORT_AFTER`. A changed reason is
    /// reported after the same interval, and an unchanged one only every `REPEAT_AFTER`.
    fn report_at(&mut self, now: Instant, number: u64, waiting: Option<&str>) -> Option<String> {
        let Some(reason) = waiting else {
            // The job is no longer waiting, so the next wait starts afresh.
            *self = Self::default();
            return None;
        };
        let due = match &self.reported {
            Some((at, reported)) if reported == reason => *at + REPEAT_AFTER,
            Some((at, _)) => *at + REPORT_AFTER,
            None => *self.since.get_or_insert(now) + REPORT_AFTER,
        };
        if now < due {
            return None;
        }
        self.reported = Some((now, reason.to_owned()));
        Some(format!("job {number} is waiting for {reason}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lasting_waits_are_reported_and_not_too_often() {
        let (mut reporter, start) = (WaitReporter::default(), Instant::now());
        for (second, waiting, is_reported) in [
            (0, Some("a"), false),
            (2, None, false),
            (4, Some("a"), false),
            (7, Some("a"), true),
            (8, Some("b"), false),
            (10, Some("b"), true),
            (30, Some("b"), false),
            (70, Some("b"), true),
        ] {
            let report = reporter.report_at(start + Duration::from_secs(second), 1, waiting);
            assert_eq!(report.is_some(), is_reported, "at {second} s");
        }
    }
}
