//! Copies old contents to a backup.
//!
//! `copy_file_range` shares blocks on XFS and Btrfs, and runs on the server with NFS 4.2. Elsewhere
//! it fills the page cache with bytes that only a rollback reads. Direct I/O avoids that, but waits
//! for the disk. Either can be several times faster, so both are timed.

use std::collections::VecDeque;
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
/// Each copy reduces the estimate of the slower method by this factor, until it is tried again.
const DECAY: f64 = 0.95;
/// Number of copies whose best time is the estimate. One stall of the disk delays all concurrent
/// copies, and must not change the method.
const SAMPLES: usize = 4;

/// The speed of the two methods on one device.
#[derive(Debug, Default)]
struct Costs {
    /// The latest times per byte in seconds, without and with direct I/O.
    samples: [VecDeque<f64>; 2],
    /// Number of copies since the slower method was chosen.
    streak: i32,
}

impl Costs {
    /// Returns whether the next copy uses direct I/O. A method without samples counts as free.
    fn choose(&mut self) -> bool {
        let best = |it: &VecDeque<f64>| it.iter().copied().reduce(f64::min).unwrap_or(0.0);
        let [cached, direct] = self.samples.each_ref().map(best);
        let is_trial = cached.max(direct) * DECAY.powi(self.streak) < cached.min(direct);
        self.streak = if is_trial { 0 } else { self.streak + 1 };
        (direct < cached) != is_trial
    }

    fn record(&mut self, is_direct: bool, seconds_per_byte: f64) {
        let samples = &mut self.samples[usize::from(is_direct)];
        samples.truncate(SAMPLES - 1);
        samples.push_front(seconds_per_byte);
    }
}

/// Copies the files on one device. Several threads can use it concurrently.
#[derive(Debug, Default)]
pub(crate) struct Copier(Mutex<Costs>);

impl Copier {
    fn costs(&self) -> MutexGuard<'_, Costs> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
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
        let (mut start, is_direct) = (Instant::now(), is_timed && self.costs().choose());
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
            let cost = start.elapsed().as_secs_f64() / data.len() as f64;
            self.costs().record(is_direct, cost);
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
    fn only_a_lasting_slowdown_changes_the_method() {
        let mut costs = Costs::default();
        let mut count_direct = |count, direct| {
            let copy = |_: &u32| {
                let is_direct = costs.choose();
                costs.record(is_direct, if is_direct { direct } else { 4.0 });
                is_direct
            };
            (0..count).filter(copy).count()
        };
        assert_eq!(count_direct(10, 1.0), 9);
        assert_eq!(count_direct(2, 99.0), 2);
        assert_eq!(count_direct(10, 1.0), 10);
        assert_eq!(count_direct(20, 99.0), SAMPLES);
        assert!(count_direct(100, 1.0) > 40);
    }

    #[test]
    fn both_methods_copy_several_parts_with_unaligned_ends() {
        let source = tempfile::tempfile().unwrap();
        let bytes = Vec::from_iter(1..=251).repeat(140_000);
        source.write_all_at(&bytes, 0).unwrap();
        for (start, costs) in [(4096, [0.0, 1.0]), (4096, [1.0, 0.0]), (7, [1.0, 0.0])] {
            let (target, end) = (tempfile::tempfile().unwrap(), bytes.len() as u64);
            let (samples, streak) = (costs.map(|it| [it].into()), 0);
            Copier(Costs { samples, streak }.into())
                .copy(&source, start..end, &target, Purpose::Write, false)
                .unwrap();
            assert_eq!(target.metadata().unwrap().len(), end - start);
            assert!(has_bytes(&target, 0, &bytes[start as usize..]));
        }
    }
}
