//! Drops the appends that the program repeats after a rollback has left a shared log in place.
//!
//! A *shared log* is a file to which both the job and other processes append, so that a rollback
//! cannot truncate it. Its *filter* has the bytes that the program is expected to append again.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write as _;
use std::sync::{Arc, Mutex};

use crate::error::Context as _;
use crate::shared_paths::summarize;
use crate::warnings::WarnOnce;
use crate::{
    Caller, Error, FileId, Host, LineOrder, Location, OnConflict, Policy, Replay, Result, Root,
    lock,
};

/// The logs that still have bytes which the program has appended before a rollback.
#[derive(Debug)]
pub(crate) struct SharedLogs {
    root: Root,
    host: Arc<dyn Host>,
    logs: Mutex<BTreeMap<FileId, SharedLog>>,
    policy: Policy,
    difference_warning: WarnOnce,
}

#[derive(Debug)]
struct SharedLog {
    location: Location,
    /// Has the bytes that the program has not repeated yet.
    filter: Replay,
}

impl SharedLogs {
    pub(super) fn new(root: &Root, host: &Arc<dyn Host>, policy: &Policy) -> Self {
        Self {
            root: root.clone(),
            host: Arc::clone(host),
            logs: Mutex::default(),
            policy: policy.clone(),
            difference_warning: WarnOnce::default(),
        }
    }

    pub(super) fn contains(&self, id: FileId) -> bool {
        lock(&self.logs).contains_key(&id)
    }

    pub(crate) fn ids(&self) -> Vec<FileId> {
        lock(&self.logs).keys().copied().collect()
    }

    /// Adds a log with its `filter` from a checkpoint.
    pub(crate) fn restore(&self, id: FileId, location: Location, filter: Replay) {
        lock(&self.logs).insert(id, SharedLog { location, filter });
    }

    /// Returns the logs with their filters, for a checkpoint.
    pub(crate) fn capture(&self) -> Vec<(Location, Replay)> {
        let copy = |log: &SharedLog| (log.location.clone(), log.filter.clone());
        lock(&self.logs).values().map(copy).collect()
    }

    /// Notes that the program will repeat its append of `bytes` to file `id`.
    pub(crate) fn expect(&self, id: FileId, location: Location, bytes: &[u8]) {
        let mut logs = lock(&self.logs);
        let log = logs.entry(id).or_insert(SharedLog {
            location,
            filter: Replay::default(),
        });
        log.filter.expect(bytes);
    }

    /// Notes that file `id` no longer has the earlier appends.
    pub(super) fn forget(&self, id: FileId) {
        lock(&self.logs).remove(&id);
    }

    pub(super) fn on_renamed(&self, from: &Location, to: &Location) {
        for log in lock(&self.logs).values_mut() {
            log.location.on_rename(from, to);
        }
    }

    /// Returns whether [`check_read`](Self::check_read) can fail for any file.
    pub(crate) fn checks_reads(&self) -> bool {
        lock(&self.logs)
            .iter()
            .any(|(id, log)| self.would_mislead_program(*id, log))
    }

    fn would_mislead_program(&self, id: FileId, log: &SharedLog) -> bool {
        !log.filter.unrepeated().is_empty()
            && self.root.output(id).is_none()
            && self.policy.on_conflict == OnConflict::Stop
    }

    /// Fails if the program is about to read file `id`, and would find lines there that it has yet
    /// to append again. A script that keeps a list of finished tasks would then skip those tasks,
    /// although the rollback has deleted their results.
    pub(crate) fn check_read(&self, id: FileId) -> Result<()> {
        let (location, unrepeated) = match lock(&self.logs).get(&id) {
            Some(log) if self.would_mislead_program(id, log) => (
                log.location.clone(),
                String::from_utf8_lossy(log.filter.unrepeated()).into_owned(),
            ),
            _ => return Ok(()),
        };
        let name = self.root.describe(&location);
        let contents =
            std::fs::read(self.root.resolve(&location)).context(format_args!("read {name}"))?;
        let first_line = unrepeated.lines().next().unwrap_or_default();
        if !String::from_utf8_lossy(&contents)
            .lines()
            .any(|line| line == first_line)
        {
            // The user has followed the advice below.
            self.forget(id);
            return Ok(());
        }
        let lines = Vec::from_iter(unrepeated.lines().map(|line| format!("\"{line:.80}\"")));
        let command = self.policy.resume_command();
        Err(Error::Incompatible(format!(
            "the program reads {name}, which other processes write too, and which therefore still \
             has its lines about work that was rolled back: {}; delete those lines and run \
             `{command}`, or let the program see them with `{command} --on-conflict keep`",
            summarize(&lines)
        )))
    }

    /// Filters an append of `bytes` to file `id`, which a rollback may have left in place because
    /// others write to it too. The program then repeats appends that the file already has.
    ///
    /// Returns the bytes that are really new, or `None` if `bytes` must be written unfiltered.
    /// Lines with other timings count as repetitions only on standard output and standard error.
    pub(super) fn drop_repeated(
        &self,
        caller: &dyn Caller,
        id: FileId,
        bytes: &[u8],
    ) -> Option<Vec<u8>> {
        // Take the filter out, if the file has one, so that it runs without holding the mutex.
        // Requests for one file are serialized, so no other append misses the filter meanwhile.
        let mut log = lock(&self.logs).remove(&id)?;
        let mut new_bytes = Vec::new();
        let order = if self.root.output(id).is_none() {
            LineOrder::Unknown
        } else if caller.is_alone() {
            LineOrder::Reproducible
        } else {
            LineOrder::Varying
        };

        // If binary data differs from the earlier output, discard the filter for good.
        let has_diverged = log.filter.filter(bytes, order, &mut new_bytes).is_err();
        if has_diverged {
            self.warn_of_different_appends(&log.location);
            return None;
        }
        // Text that differs only needs a warning, because the filter continues line by line.
        if log.filter.take_difference() {
            self.warn_of_different_appends(&log.location);
        }

        // Keep the filter until the program has caught up with its earlier output.
        if !log.filter.is_idle() {
            lock(&self.logs).insert(id, log);
        }
        Some(new_bytes)
    }

    /// Flushes the filters that drop repeated appends after a rollback, once the program has ended.
    /// A filter holds back an unterminated last line, which is now appended to its file.
    pub(crate) fn finish(&self) -> Result<()> {
        let logs = std::mem::take(&mut *lock(&self.logs));
        for SharedLog {
            location,
            mut filter,
        } in logs.into_values()
        {
            let mut last_line = Vec::new();
            let has_diverged = filter.finish(&mut last_line).is_err();
            if has_diverged || filter.take_difference() {
                self.warn_of_different_appends(&location);
            }
            if !last_line.is_empty() {
                let file = File::options()
                    .append(true)
                    .open(self.root.resolve(&location));
                let written = file.and_then(|mut file| file.write_all(&last_line));
                written.context(format_args!("append to {}", self.root.describe(&location)))?;
            }
        }
        Ok(())
    }

    /// Warns that, after a rollback, the program has appended other data to `file` than before.
    /// Only the first such warning of this execution is shown.
    fn warn_of_different_appends(&self, file: &Location) {
        if !self.difference_warning.is_first() {
            return;
        }
        self.host.warn(format!(
            "after the rollback, the program did not append the same data to {} again; the \
             earlier data remains, because Plurix or other processes also write to the file",
            self.root.describe(file)
        ));
    }
}
