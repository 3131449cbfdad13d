//! Saves old contents in front of a sequential overwrite, so that a grant can cover them.
//!
//! The copies grow with the program's speed. Once they are large, another thread makes the next one
//! while the program overwrites the current one. An unused copy is deleted with the other backups
//! of its epoch.

use std::fs::File;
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

/// The copies of one file, each with the time at which it began.
#[derive(Debug, Default)]
pub(crate) struct Ahead {
    current: Option<(Extract, Instant)>,
    next: Option<(JoinHandle<io::Result<Extract>>, Instant)>,
    /// Number of old bytes that a recent grant has overwritten.
    bytes_per_grant: u64,
}

impl Ahead {
    pub(super) fn on_overwritten(&mut self, bytes: u64) {
        // A grant for the remainder of a copy does not show that the program has slowed down.
        self.bytes_per_grant = bytes.max(self.bytes_per_grant / 2);
    }

    /// Takes the copy that contains `range`, after waiting for it if necessary.
    fn take(&mut self, range: &Range<u64>) -> Option<(Extract, Instant)> {
        let fits =
            |it: &(Extract, _)| it.0.stored.start <= range.start && range.end <= it.0.stored.end;
        self.current.take().filter(fits).or_else(|| {
            let (thread, started_at) = self.next.take()?;
            Some((thread.join().ok()?.ok()?, started_at)).filter(fits)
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
        let unsaved = changed.unsaved(offset..offset + 2 * BYTES_MAX, target.metadata.len());
        let first = unsaved.iter().next();
        let Some(Range { end, .. }) = first
            .filter(|it| it.start == offset && offset + length <= it.end && length <= BYTES_MAX)
        else {
            return Ok(None);
        };
        let (mut ahead, file) = (std::mem::take(&mut changed.ahead), changed.location.clone());
        let span = (2 * ahead.bytes_per_grant.max(length)).clamp(CHUNK_BYTES, BYTES_MAX);
        let mut found = ahead.take(&(offset..offset + length));
        found.take_if(|(it, started_at)| {
            it.range = offset..end.min(it.stored.end);
            // Another process may have changed the bytes of an older copy.
            let is_recent =
                started_at.elapsed() < 2 * PERIODS[usize::from(!host.survives_host_loss())];
            let is_current =
                |backup| is_recent || it.differences(&backup, &source).next().is_none();
            !it.open(&self.root).is_ok_and(is_current)
        });
        if found.is_none()
            && let (now, range) = (Instant::now(), offset..end.min(offset + span))
            && let Ok((backup, extract)) = self.copy(host, &file, &source, range, Purpose::Write)?
        {
            self.backups.push(backup);
            found = Some((extract, now));
        }
        let extract = found.as_ref().map(|it| it.0.clone());
        if let Some(start) = extract
            .as_ref()
            .map(|it| it.range.end)
            .filter(|it| *it < end)
            && span == BYTES_MAX
            && ahead.next.is_none()
            && space::has_room(&target.link)
        {
            let (now, range) = (Instant::now(), start..end.min(start + span));
            ahead.next = self.spawn_copy(host, &file, source, range)?.zip(Some(now));
        }
        ahead.current = found;
        (self.changed.entry(target.id)).and_modify(|it| it.ahead = ahead);
        Ok(extract)
    }

    /// Starts to copy `range` of `source` on another thread.
    fn spawn_copy(
        &mut self,
        host: &mut dyn Host,
        file: &Location,
        source: File,
        range: Range<u64>,
    ) -> Result<Option<JoinHandle<io::Result<Extract>>>> {
        let Ok((backup, fill)) = self.begin_copy(host, file, &source, range, Purpose::Write)?
        else {
            return Ok(None);
        };
        self.backups.push(backup);
        let thread = thread::Builder::new().name("plurix-backup".to_owned());
        Ok(thread.spawn(move || fill(&source)).ok())
    }
}
