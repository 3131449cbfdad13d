//! Copies old contents to a backup.
//!
//! `copy_file_range` shares blocks on XFS and Btrfs, and runs on the server with NFS 4.2. Elsewhere
//! it fills the page cache with bytes that only a rollback reads. Direct I/O avoids that, but waits
//! for the disk. Either can be several times faster, so both are timed.

use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::ops::Range;
use std::time::Instant;

use rustix::fs::{OFlags, fcntl_setfl};

use crate::backups::Purpose;
use crate::{PAGE_BYTES, RangeSet, data_pages, sys};

/// Maximum size of one direct write.
const PART_BYTES: u64 = 32 << 20;
/// A smaller copy goes through the page cache, because its time says little about the bandwidth.
const TIMED_BYTES_MIN: u64 = 8 << 20;
/// Each copy reduces the estimate of the unused method by this factor, so that it is tried again.
const DECAY: f64 = 0.95;

/// Chooses how to copy the files on one device.
#[derive(Debug, Default)]
pub(crate) struct Copier {
    /// The estimated seconds per byte, without and with direct I/O.
    costs: [f64; 2],
}

impl Copier {
    /// Copies `range` of `source`, except for its holes, to the empty file `target`.
    pub(crate) fn copy(
        &mut self,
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
        let (start, is_direct) = (Instant::now(), is_timed && self.costs[1] < self.costs[0]);
        for parts in data.chunks(PART_BYTES) {
            for part in parts.iter() {
                let offset = part.start - range.start;
                if !(is_direct && copy_directly(source, part.clone(), target, offset)?) {
                    copy_in_kernel(source, part, target, offset)?;
                }
            }
        }
        target.set_len(source.metadata()?.len().clamp(range.start, range.end) - range.start)?;
        needs_sync.then(|| target.sync_all()).transpose()?;
        if is_timed {
            self.costs[usize::from(is_direct)] = start.elapsed().as_secs_f64() / data.len() as f64;
            self.costs[usize::from(!is_direct)] *= DECAY;
        }
        Ok(())
    }
}

/// Returns `false` if the copy is incomplete, for example because `range` is not aligned.
fn copy_directly(source: &File, range: Range<u64>, target: &File, offset: u64) -> io::Result<bool> {
    let is_copied = fcntl_setfl(target, OFlags::DIRECT).is_ok()
        && sys::write_from_mapping(source, range, target, offset).is_ok();
    fcntl_setfl(target, OFlags::empty())?;
    Ok(is_copied)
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
    fn both_methods_copy_several_parts_with_unaligned_ends() {
        let (source, bytes) = (
            tempfile::tempfile().unwrap(),
            Vec::from_iter(1..=251).repeat(140_000),
        );
        source.write_all_at(&bytes, 0).unwrap();
        for (start, costs) in [(4096, [0.0, 1.0]), (4096, [1.0, 0.0]), (7, [1.0, 0.0])] {
            let (target, end) = (tempfile::tempfile().unwrap(), bytes.len() as u64);
            Copier { costs }
                .copy(&source, start..end, &target, Purpose::Write, false)
                .unwrap();
            assert_eq!(target.metadata().unwrap().len(), end - start);
            assert!(has_bytes(&target, 0, &bytes[start as usize..]));
        }
    }
}
