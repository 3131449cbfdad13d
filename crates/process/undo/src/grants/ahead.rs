//! Saves old contents in front of a sequential overwrite, so that a grant can cover them.
//!
//! The copies grow with the program's speed. Once they are large, other threads make the next ones
//! while the program overwrites the current one. An unused copy is deleted with the other backups
//! of its epoch.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::thread::{self, JoinHandle};
use std::time::Instant;

use rustix::fs::OFlags;

use super::PERIODS;
use crate::access::open_as_owner;
use crate::backups::{CHUNK_BYTES, Extract, Purpose};
use crate::contents::Target;
use crate::{Files, Host, Location, Result, space};

/// Maximum size of one copy.
const BYTES_MAX: u64 = 32 << 20;
/// Minimum size of a copy that is made in the background.
const BACKGROUND_BYTES_MIN: u64 = 8 << 20;
/// Maximum number of concurrent copies. While the program waits for them, its core is free too.
const CONCURRENT_COPIES: usize = 2;

/// A copy, and the time at which it was complete.
type Copied = (Extract, Instant);

/// The copies of one file.
#[derive(Debug, Default)]
pub(crate) struct Ahead {
    current: Option<Copied>,
    /// The consecutive ranges that other threads are copying.
    pending: VecDeque<(Range<u64>, JoinHandle<io::Result<Copied>>)>,
    /// Number of old bytes that a recent grant has overwritten.
    bytes_per_grant: u64,
}

impl Ahead {
    pub(super) fn on_overwritten(&mut self, bytes: u64) {
        // A grant for the remainder of a copy does not show that the program has slowed down.
        self.bytes_per_grant = bytes.max(self.bytes_per_grant / 2);
    }

    /// Takes the copy that contains `range`, after waiting for it if necessary.
    fn take(&mut self, range: &Range<u64>) -> Option<Copied> {
        let fits = |it: &Range<u64>| it.start <= range.start && range.end <= it.end;
        let current = self.current.take().filter(|it| fits(&it.0.stored));
        current.or_else(|| {
            std::iter::from_fn(|| self.pending.pop_front())
                .filter_map(|(_, thread)| thread.join().ok()?.ok())
                .find(|it| fits(&it.0.stored))
        })
    }
}

impl Files {
    /// Returns a copy of the unsaved bytes from `offset` on, for a program that overwrites them in
    /// steps of `length` bytes.
    pub(super) fn save_ahead(
        &mut self,
        host: &mut dyn Host,
        target: &Target<'_>,
        offset: u64,
        length: u64,
    ) -> Result<Option<Extract>> {
        let source = open_as_owner(&target.link, OFlags::RDONLY).ok();
        let Some((source, changed)) = source.zip(self.changed.get_mut(&target.id)) else {
            return Ok(None);
        };
        let reach = (1 + CONCURRENT_COPIES as u64) * BYTES_MAX;
        let unsaved = changed.unsaved(offset..offset + reach, target.metadata.len());
        let first = unsaved.iter().next();
        let Some(Range { end, .. }) = first
            .filter(|it| it.start == offset && offset + length <= it.end && length <= BYTES_MAX)
        else {
            return Ok(None);
        };
        let (mut ahead, file) = (std::mem::take(&mut changed.ahead), changed.location.clone());
        let span = (2 * ahead.bytes_per_grant.max(length)).clamp(CHUNK_BYTES, BYTES_MAX);
        let mut found = ahead.take(&(offset..offset + length));
        found.take_if(|(it, copied_at)| {
            it.range = offset..end.min(it.stored.end);
            // Another process may have changed the bytes of an older copy.
            let is_recent =
                copied_at.elapsed() < 2 * PERIODS[usize::from(!host.survives_host_loss())];
            let is_current =
                |backup| is_recent || it.differences(&backup, &source).next().is_none();
            !it.open(&self.root).is_ok_and(is_current)
        });
        if found.is_none()
            && let range = (offset..end.min(offset + span))
            && let Ok((backup, extract)) = self.copy(host, &file, &source, range, Purpose::Write)?
        {
            self.backups.push(backup);
            found = Some((extract, Instant::now()));
        }
        let extract = found.as_ref().map(|it| it.0.clone());
        while let Some(current) = &extract
            && let last = ahead.pending.back()
            && let start = last.map_or(current.range.end, |it| it.0.end)
            && start < end
            && span >= BACKGROUND_BYTES_MIN
            && ahead.pending.len() < CONCURRENT_COPIES
            && space::has_room(&target.link)
            && let range = (start..end.min(start + span))
            && let Some(thread) = self.spawn_copy(host, (target, &file), range.clone())?
        {
            ahead.pending.push_back((range, thread));
        }
        ahead.current = found;
        (self.changed.entry(target.id)).and_modify(|it| it.ahead = ahead);
        Ok(extract)
    }

    /// Starts to copy `range` of `target`, which is at `file`, on another thread.
    fn spawn_copy(
        &mut self,
        host: &mut dyn Host,
        (target, file): (&Target<'_>, &Location),
        range: Range<u64>,
    ) -> Result<Option<JoinHandle<io::Result<Copied>>>> {
        // Each copy needs its own file offset.
        let Ok(source) = open_as_owner(&target.link, OFlags::RDONLY) else {
            return Ok(None);
        };
        let Ok((backup, fill)) = self.begin_copy(host, file, &source, range, Purpose::Write)?
        else {
            return Ok(None);
        };
        self.backups.push(backup);
        let thread = thread::Builder::new().name("plurix-backup".to_owned());
        let copy = move || Ok((fill(&source)?, Instant::now()));
        Ok(thread.spawn(copy).ok())
    }
}
