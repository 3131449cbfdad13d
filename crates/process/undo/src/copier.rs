//! Copies old contents to a backup.
//!
//! `copy_file_range` shares blocks on XFS and Btrfs, and runs on the server with NFS 4.2. Elsewhere
//! it fills the page cache with bytes that only a rollback reads. Direct I/O avoids that, but waits
//! for the disk. Either can be several times faster, so both are timed.

use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::ops::Range;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use rustix::fs::{OFlags, fcntl_setfl};

use crate::backups::Purpose;
use crate::{PAGE_BYTES, RangeSet, data_pages, sys};

/// Maximum size of one direct write.
const PART_BYTES: u64 = 32 << 20;
/// A smaller copy goes through the page cache, because its time says little about the bandwidth.
const TIMED_BYTES_MIN: u64 = 8 << 20;
/// Each copy reduces the estimate of the unused method by this factor, so that it is tried again.
const DECAY: f64 = 0.95;

/// Chooses how to copy the files on one device. Several threads can copy concurrently.
#[derive(Debug, Default)]
pub(crate) struct Copier {
    /// The two latest times per byte in seconds, without and with direct I/O.
    costs: Mutex<[[f64; 2]; 2]>,
}

impl Copier {
    fn costs(&self) -> MutexGuard<'_, [[f64; 2]; 2]> {
        self.costs.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Compares the better of each method's samples, so that one stall of the disk is ignored.
    fn prefers_direct(&self) -> bool {
        let [cached, direct] = self.costs().map(|[latest, earlier]| latest.min(earlier));
        direct < cached
    }

    fn record(&self, is_direct: bool, seconds_per_byte: f64) {
        let mut costs = self.costs();
        let used = &mut costs[usize::from(is_direct)];
        let earlier = Some(used[0]).filter(|it| *it > 0.0);
        *used = [seconds_per_byte, earlier.unwrap_or(seconds_per_byte)];
        costs[usize::from(!is_direct)] = costs[usize::from(!is_direct)].map(|it| it * DECAY);
    }

    /// Copies `range` of `source`, except for its holes, to the empty file `target`.
    pub(crate) fn copy(
        &self,
        source: &File,
        range: Range<u64>,
        target: &File,
        purpose: Purpose,
        needs_sync: bool,
    ) -> io::Result<()> {
        let data = RangeSet::from_iter(data_pages(source, range.clone()).within(range.clone()));
        // Checkpoints read the backup of a mapped file, so it should be cached.
        let is_timed = purpose != Purpose::Mapping
            && data.len() >= TIMED_BYTES_MIN
            && range.start.is_multiple_of(PAGE_BYTES);
        let (mut start, is_direct) = (Instant::now(), is_timed && self.prefers_direct());
        for parts in data.chunks(PART_BYTES) {
            for part in parts.iter() {
                let offset = part.start - range.start;
                let copy = || copy_directly(source, part.clone(), target, offset);
                match is_direct.then(copy).transpose()?.flatten() {
                    // Reading uncached bytes says nothing about the speed of direct writes.
                    Some(reading) => start += reading,
                    None => drop(copy_in_kernel(source, part, target, offset)?),
                }
            }
        }
        target.set_len(source.metadata()?.len().clamp(range.start, range.end) - range.start)?;
        needs_sync.then(|| target.sync_all()).transpose()?;
        if is_timed {
            self.record(is_direct, start.elapsed().as_secs_f64() / data.len() as f64);
        }
        Ok(())
    }
}

/// Returns the time that reading `source` has taken, or `None` if the copy is incomplete, for
/// example because `range` is not aligned.
fn copy_directly(
    source: &File,
    range: Range<u64>,
    target: &File,
    offset: u64,
) -> io::Result<Option<Duration>> {
    let write = |()| sys::write_from_mapping(source, range, target, offset).ok();
    let reading = fcntl_setfl(target, OFlags::DIRECT).ok().and_then(write);
    fcntl_setfl(target, OFlags::empty())?;
    Ok(reading)
}

/// Returns the number of bytes, which is smaller if `source` ends early.
pub(crate) fn copy_in_kernel(
    mut source: &File,
    range: Range<u64>,
    mut target: &File,
    offset: u64,
) -> io::Result<u64> {
    source.seek(SeekFrom::Start(range.start))?;
    target.seek(SeekFrom::Start(offset))?;
    io::copy(&mut source.take(range.end - range.start), &mut target)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use super::*;
    use crate::backups::has_bytes;

    #[test]
    fn one_slow_copy_does_not_change_the_method_but_two_do() {
        let copier = Copier::default();
        let samples = [(false, 4.0), (true, 1.0), (true, 9.0), (true, 9.0)];
        let choices = samples.map(|(is_direct, cost)| {
            copier.record(is_direct, cost);
            copier.prefers_direct()
        });
        assert_eq!(choices, [true, true, true, false]);
    }

    #[test]
    fn both_methods_copy_several_parts_with_unaligned_ends() {
        let (source, bytes) = (
            tempfile::tempfile().unwrap(),
            Vec::from_iter(1..=251).repeat(140_000),
        );
        source.write_all_at(&bytes, 0).unwrap();
        for (start, costs) in [(4096, [0.0, 1.0]), (4096, [1.0, 0.0]), (7, [1.0, 0.0])] {
            let (target, end) = (tempfile::tempfile().unwrap(), bytes.len() as u64);
            let costs = costs.map(|it| [it; 2]).into();
            Copier { costs }
                .copy(&source, start..end, &target, Purpose::Write, false)
                .unwrap();
            assert_eq!(target.metadata().unwrap().len(), end - start);
            assert!(has_bytes(&target, 0, &bytes[start as usize..]));
        }
    }
}
