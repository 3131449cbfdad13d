//! Keeps the old contents of scattered overwrites out of the log.
//!
//! The *shadow* of a large file is a sparse backup with the same offsets. It collects the old bytes
//! of one epoch, so each overwrite needs only a short record. If backups must be synced, the record
//! instead refers to the [reserve](crate::durability) copy of the block, which is durable already.
//!
//! **Invariant**: a byte of a shadow is written at most once, before the record that refers to it.

use std::fs::File;
use std::ops::Range;

use rustix::fs::OFlags;

use crate::access::open_as_owner;
use crate::backups::{Extract, Purpose, needs_sync};
use crate::contents::Target;
use crate::copier::copy_in_kernel;
use crate::{Files, Host, Location, PAGE_BYTES, RangeSet, Result, procfs, space};

/// Minimum size of a file with a shadow.
const FILE_BYTES_MIN: u64 = 8 << 20;

#[derive(Debug)]
pub(crate) struct Shadow {
    /// Identifies the backup.
    extract: Extract,
    used: RangeSet,
}

impl Files {
    /// Returns the part of a reserve copy that equals `range` of `source`, if there is one.
    pub(crate) fn find_in_reserve(
        &self,
        target: &Target<'_>,
        source: &File,
        range: Range<u64>,
    ) -> Option<Extract> {
        let reserves = &self.changed.get(&target.id)?.reserves;
        let (_, reserve) = reserves.range(..=range.start).next_back()?;
        let is_usable = range.end <= reserve.stored.end && range.end - range.start >= PAGE_BYTES;
        let mut extract = is_usable.then(|| reserve.clone())?;
        extract.range = range;
        let backup = extract.open(&self.root).ok()?;
        let is_equal = extract.differences(&backup, source).next().is_none();
        is_equal.then_some(extract)
    }

    /// Adds `range` of `source` to its shadow. Returns `None` if it must be saved elsewhere.
    pub(crate) fn save_in_shadow(
        &mut self,
        host: &mut dyn Host,
        (target, file): (&Target<'_>, &Location),
        source: &File,
        range: Range<u64>,
    ) -> Result<Option<Extract>> {
        let length = range.end - range.start;
        if target.metadata.len() < FILE_BYTES_MIN
            || length < PAGE_BYTES
            || needs_sync(host, source)
            || !self.space.admits_copy(source, length)
        {
            return Ok(None);
        }
        let changed = self.changed.get_mut(&target.id);
        let current = changed.and_then(|it| it.shadow.take());
        let mut shadow = match current.filter(|it| it.used.within(range.clone()).next().is_none()) {
            Some(shadow) => shadow,
            // With a backup on a nearly full disk, every write would need a request.
            None if !space::has_room(&target.link) => return Ok(None),
            None => match self.copy(host, file, source, 0..0, Purpose::Write)? {
                Ok((backup, extract)) => {
                    self.backups.push(backup);
                    let used = RangeSet::default();
                    Shadow { extract, used }
                }
                Err(_) => return Ok(None),
            },
        };
        let mut fill = || {
            let mut backups = self.backups.iter_mut();
            let entry = backups.rfind(|it| it.location == shadow.extract.backup)?;
            entry.bytes += length;
            let backup = shadow.extract.open(&self.root).ok()?;
            let backup = open_as_owner(&procfs::path_of(&backup), OFlags::WRONLY).ok()?;
            let count = copy_in_kernel(source, range.clone(), &backup, range.start).ok()?;
            (count == length).then_some(())
        };
        Ok(fill().map(|()| {
            let mut extract = shadow.extract.clone();
            shadow.used.insert(range.clone());
            (extract.stored.end, extract.range) = (range.end, range);
            self.changed
                .entry(target.id)
                .and_modify(|it| it.shadow = Some(shadow));
            extract
        }))
    }
}
