//! Progress display of a run: a bar on a terminal, and one line per second otherwise. It writes to
//! standard error, because standard output is reserved for the program and for `--json`.

use std::fmt::Display;
use std::time::{Duration, Instant};

use indicatif::ProgressBar;
use plurix_jobs::app::Progress;
use plurix_launcher::{Level, MemberId};
use serde_json::Value;

use crate::output;
use crate::progress_bar::terminal_bar;
use crate::units::{format_count, format_duration};

const BAR_TEMPLATE: &str = "{bar:32} {pos}/{len} {prefix}, {msg}";
const BAR_PERIOD: Duration = Duration::from_millis(100);
const LINE_PERIOD: Duration = Duration::from_secs(1);
/// Window over which the commit rate is averaged.
const RATE_PERIOD: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub(super) struct ProgressView {
    verbosity: Level,
    /// `None` unless progress is shown on a terminal.
    bar: Option<ProgressBar>,
    /// Time of the next redraw. `None` before the first update.
    next_update: Option<Instant>,
    /// Start time of the current rate window, and the commit number at that time.
    rate_window: Option<(Instant, u64)>,
    commits_per_second: f64,
}

impl ProgressView {
    pub(super) fn new(verbosity: Level) -> Self {
        let bar = (verbosity == Level::Progress).then(|| terminal_bar("", BAR_TEMPLATE));
        Self {
            verbosity,
            bar: bar.flatten(),
            next_update: None,
            rate_window: None,
            commits_per_second: 0.0,
        }
    }

    /// Prints a member's text or JSON log record with the member's name, even with `--quiet`.
    pub(super) fn forward(&self, member: MemberId, line: &str) {
        let Ok(Value::Object(mut record)) = serde_json::from_str(line) else {
            return self.announce(format_args!("{member}: {line}"));
        };
        record.insert("member".to_owned(), member.to_string().into());
        self.announce(Value::Object(record));
    }

    /// Prints a line if its level is enabled.
    pub(super) fn print(&self, level: Level, text: impl Display) {
        if self.verbosity >= level {
            self.announce(text);
        }
    }

    /// Prints a line about a failure or a recovery, unless `--quiet` is set.
    pub(super) fn info(&self, text: impl Display) {
        self.print(Level::Failures, text);
    }

    /// Prints a line, even with `--quiet`.
    pub(super) fn announce(&self, text: impl Display) {
        match &self.bar {
            Some(bar) => bar.suspend(|| output::eprint_line(text)),
            None => output::eprint_line(text),
        }
    }

    /// Displays the program's progress if a redraw is due. `since` is the time since its setup.
    pub(super) fn update(
        &mut self,
        progress: &Progress,
        commit: u64,
        restarts: usize,
        since: Duration,
    ) {
        let now = Instant::now();
        self.measure_rate(commit, now);
        if self.verbosity < Level::Progress {
            return;
        }
        let period = if self.bar.is_some() {
            BAR_PERIOD
        } else {
            LINE_PERIOD
        };
        if now < *self.next_update.get_or_insert(now + period) {
            return;
        }
        self.next_update = Some(now + period);

        let rate = format_count(self.commits_per_second);
        let restarts = match restarts {
            0 => String::new(),
            1 => ", 1 restart".to_owned(),
            _ => format!(", {restarts} restarts"),
        };
        let Progress { done, total, unit } = progress;
        match &self.bar {
            None => {
                let since = format_duration(since);
                let line = format!("{since}: {done}/{total} {unit}, {rate} commits/s{restarts}");
                self.info(line);
            }
            Some(bar) => {
                bar.set_length(*total);
                bar.set_prefix(*unit);
                bar.set_message(format!("{rate} commits/s{restarts}"));
                bar.set_position(*done);
            }
        }
    }

    /// Updates the commit rate at the end of each window. `commit` is the latest commit number.
    fn measure_rate(&mut self, commit: u64, now: Instant) {
        let (begin, first) = *self.rate_window.get_or_insert((now, commit));
        let elapsed = now.duration_since(begin);
        if elapsed >= RATE_PERIOD {
            self.commits_per_second = commit.saturating_sub(first) as f64 / elapsed.as_secs_f64();
            self.rate_window = Some((now, commit));
        }
    }

    /// Removes the bar.
    pub(super) fn clear(&self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}
