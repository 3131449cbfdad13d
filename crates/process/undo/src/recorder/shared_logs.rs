//! Drops the appends that the program repeats after a rollback has left a shared log in place.
//!
//! A *shared log* is a file to which both the job and other processes append, so that a rollback
//! cannot truncate it. Its *filter* has the bytes that the program is expected to append again.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write as _;
use std::sync::{Arc, Mutex};

use crate::access::create_private;
use crate::error::Context as _;
use crate::rollback::conflict_name;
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
    /// The lines that the program had not repeated yet at the latest checkpoint.
    rolled_back_lines: Vec<u8>,
    /// Number of lines, equal or not, that the program must append to be as far as before.
    lines_to_catch_up: usize,
}

/// Iterates over the lines of `text` that end with a newline.
fn complete_lines(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    text.split_inclusive(|byte| *byte == b'\n')
        .filter(|line| line.ends_with(b"\n"))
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

    /// Adds a log with its `filter` from a checkpoint, unless the file has lost the lines that the
    /// filter would drop. The file on standard output or standard error is always added.
    pub(crate) fn restore(&self, id: FileId, location: Location, filter: Replay) {
        let rolled_back_lines = filter.unrepeated();
        let is_output = self.root.output(id).is_some();
        if !is_output && self.has_lost_last_line(&location, &rolled_back_lines) {
            return;
        }
        lock(&self.logs).insert(
            id,
            SharedLog {
                location,
                filter,
                lines_to_catch_up: complete_lines(&rolled_back_lines).count(),
                rolled_back_lines,
            },
        );
    }

    /// Returns whether the file at `location` is known to lack the last of `lines`, as after a log
    /// rotation.
    fn has_lost_last_line(&self, location: &Location, lines: &[u8]) -> bool {
        if !Replay::is_text(lines) {
            return false;
        }
        let Some(last_line) = complete_lines(lines).last() else {
            return false;
        };
        fs::read(self.root.resolve(location))
            .is_ok_and(|contents| !complete_lines(&contents).any(|line| line == last_line))
    }

    /// Returns the logs with their filters, for a checkpoint.
    pub(crate) fn capture(&self) -> Vec<(Location, Replay)> {
        let mut captured = Vec::new();
        for log in lock(&self.logs).values_mut() {
            log.rolled_back_lines = log.filter.unrepeated();
            captured.push((log.location.clone(), log.filter.clone()));
        }
        captured
    }

    /// Notes that the program will repeat its append of `bytes` to file `id`.
    pub(crate) fn expect(&self, id: FileId, location: Location, bytes: &[u8]) {
        let mut logs = lock(&self.logs);
        let log = logs.entry(id).or_insert(SharedLog {
            location,
            filter: Replay::default(),
            rolled_back_lines: Vec::new(),
            lines_to_catch_up: 0,
        });
        log.filter.expect(bytes);
        log.rolled_back_lines.extend(bytes);
        log.lines_to_catch_up += complete_lines(bytes).count();
    }

    /// Notes that file `id` no longer has the earlier appends.
    pub(super) fn forget(&self, id: FileId) {
        lock(&self.logs).remove(&id);
    }

    /// Forgets the log `id` if `name`, which it has lost, is the one under which it is known.
    pub(super) fn on_deleted(&self, id: FileId, name: &Location) {
        lock(&self.logs).retain(|known, log| *known != id || log.location != *name);
    }

    pub(super) fn on_renamed(&self, from: &Location, to: &Location) {
        for log in lock(&self.logs).values_mut() {
            log.location.on_rename(from, to);
        }
    }

    /// Returns whether [`check_read`](Self::check_read) can fail for any file.
    pub(crate) fn checks_reads(&self) -> bool {
        lock(&self.logs).keys().any(|id| self.refuses_reads_of(*id))
    }

    fn refuses_reads_of(&self, id: FileId) -> bool {
        self.root.output(id).is_none() && self.policy.on_conflict == OnConflict::Stop
    }

    /// Fails if the program could read lines in file `id` that it has yet to append again. A script
    /// that keeps a list of finished tasks would then skip those tasks, although the rollback has
    /// deleted their results. Lists those lines in a file next to the log, for the user.
    pub(crate) fn check_read(&self, id: FileId) -> Result<()> {
        let (location, lines) = match lock(&self.logs).get(&id) {
            Some(log) if self.refuses_reads_of(id) && log.lines_to_catch_up > 0 => {
                (log.location.clone(), log.rolled_back_lines.clone())
            }
            _ => return Ok(()),
        };
        let list = conflict_name(&location);
        let (name, list_name) = (self.root.describe(&location), self.root.describe(&list));
        create_private(&self.root.resolve(&list))
            .and_then(|mut file| file.write_all(&lines))
            .context(format_args!("list the lines of rolled-back work in {name}"))?;
        let command = self.policy.resume_command();
        Err(Error::Incompatible(format!(
            "the program opens {name} for reading, which other processes write too, and which \
             therefore still has its lines about work that was rolled back; delete the lines that \
             {list_name} lists if the program would skip work because of them, and then run \
             `{command} --on-conflict keep`"
        )))
    }

    /// Filters an append of `bytes` to file `id`, which a rollback may have left in place because
    /// others write to it too. The program then repeats appends that the file already has.
    ///
    /// Returns the bytes that are really new, or `None` if `bytes` must be written unfiltered.
    pub(super) fn drop_repeated(
        &self,
        caller: &dyn Caller,
        id: FileId,
        bytes: &[u8],
    ) -> Option<Vec<u8>> {
        let order = self.line_order(caller, id);
        let mut logs = lock(&self.logs);
        let log = logs.get_mut(&id)?;
        log.lines_to_catch_up = log
            .lines_to_catch_up
            .saturating_sub(complete_lines(bytes).count());
        let mut new_bytes = Vec::new();
        // Text that differs is compared line by line, but binary data that differs ends the filter.
        let is_binary_mismatch = log.filter.filter(bytes, order, &mut new_bytes).is_err();
        let must_warn = is_binary_mismatch || log.filter.take_difference();
        let location = log.location.clone();
        if is_binary_mismatch || log.filter.has_caught_up() {
            logs.remove(&id);
        }
        drop(logs);

        if must_warn {
            self.warn_of_different_appends(&location);
        }
        if is_binary_mismatch {
            None
        } else {
            Some(new_bytes)
        }
    }

    /// Returns how the lines that `caller` appends to file `id` are matched with earlier ones.
    /// Lines with other timings count as repetitions only on standard output and standard error.
    fn line_order(&self, caller: &dyn Caller, id: FileId) -> LineOrder {
        if self.root.output(id).is_none() {
            LineOrder::Unknown
        } else if caller.is_alone() {
            LineOrder::Reproducible
        } else {
            LineOrder::Varying
        }
    }

    /// Flushes the filters that drop repeated appends after a rollback, once the program has ended.
    /// A filter holds back an unterminated last line, which is now appended to its file.
    pub(crate) fn finish(&self) -> Result<()> {
        let logs = std::mem::take(&mut *lock(&self.logs));
        for SharedLog {
            location,
            mut filter,
            ..
        } in logs.into_values()
        {
            let mut last_line = Vec::new();
            let is_binary_mismatch = filter.finish(&mut last_line).is_err();
            if is_binary_mismatch || filter.take_difference() {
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
            "after the rollback, the program did not append the same data to {} in the same order; \
             the earlier lines remain, because Plurix or other processes also write to the file, \
             and only identical writes are dropped; check it for duplicate or split records",
            self.root.describe(file)
        ));
    }
}
