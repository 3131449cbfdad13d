//! Fixed-length memory-mapped files, used for the page server's write-ahead log segments. A store
//! to the mapping costs a tenth of a `write()` call and survives a process crash equally well. Only
//! large writes use a system call.
//!
//! **Hazard**: accessing a page that was truncated away, or whose block the file system cannot
//! allocate, raises `SIGBUS` and kills the process. The owner must therefore allocate all blocks
//! before mapping, never truncate a mapped file, and exclude other Plurix processes with the
//! directory lock. Reads copy the bytes instead of returning references, so an external write to
//! the file can change the data but cannot invalidate a reference.

#![allow(unsafe_code)]

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::mapping::Mapping;

/// Writes of at least this size use `pwrite`, which avoids zeroing and mapping the pages first.
const PWRITE_BYTES_MIN: usize = 64 << 10;

/// A mapped file of fixed length.
pub struct MappedFile {
    mapping: Mapping,
    file: Arc<File>,
}

impl MappedFile {
    /// Maps the first `length` bytes of `file`. The file must be open for reading and writing, and
    /// its blocks must be allocated.
    pub fn new(file: File, length: u64) -> io::Result<Self> {
        let failed = |reason| io::Error::other(format!("cannot map {length} bytes: {reason}"));
        let actual = file.metadata()?.len();
        // Accessing the excess would raise `SIGBUS`.
        if actual < length {
            return Err(failed(format!("the file has only {actual}")));
        }
        // The cast is lossless: `mapping` only compiles for 64-bit targets.
        let mapping = Mapping::file(&file, length as usize);
        let mapping = mapping.map_err(|error| failed(format!("{error}; check `ulimit -v`")))?;
        let file = Arc::new(file);
        Ok(Self { mapping, file })
    }

    /// Returns the underlying file, for example to sync it from another thread.
    #[must_use]
    pub fn file(&self) -> &Arc<File> {
        &self.file
    }

    /// Writes `bytes` at offset `at`. They are visible in the file immediately, and durable once
    /// the [file](Self::file) has been synced.
    ///
    /// # Panics
    /// If the range is out of bounds.
    pub fn write(&mut self, at: u64, bytes: &[u8]) {
        let start = self.checked_offset(at, bytes.len());
        // If `pwrite` fails, fall back to the mapping, where the store either succeeds or faults.
        if bytes.len() >= PWRITE_BYTES_MIN && self.file.write_all_at(bytes, at).is_ok() {
            return;
        }
        // SAFETY: no reference into the mapping is ever returned, so `bytes` cannot overlap it.
        unsafe { self.mapping.store(start, bytes) }
    }

    /// Atomically stores `value` in little-endian order, with release ordering. A reader that sees
    /// the new value also sees all earlier writes, even if it reads the file after this process was
    /// killed. This ordering does not survive a power failure, which checksums must detect.
    ///
    /// # Panics
    /// If `at` is not a multiple of 8 or the range is out of bounds.
    pub fn publish_u64(&mut self, at: u64, value: u64) {
        let is_aligned = at.is_multiple_of(8);
        assert!(is_aligned, "an atomic store requires an aligned offset");
        let start = self.checked_offset(at, 8);
        let word = self.mapping.pointer(start).cast::<u64>();
        // SAFETY: the word is in bounds and 8-byte aligned, because the mapping is page-aligned.
        // `&mut self` excludes other accesses from this process.
        let word = unsafe { AtomicU64::from_ptr(word) };
        word.store(value.to_le(), Ordering::Release);
    }

    /// Copies the bytes at offset `at` into `buffer`.
    ///
    /// # Panics
    /// If the range is out of bounds.
    pub fn read(&self, at: u64, buffer: &mut [u8]) {
        let source = self.mapping.pointer(self.checked_offset(at, buffer.len()));
        // SAFETY: the range is in bounds and initialized. `buffer` cannot overlap it, because no
        // reference into the mapping is ever returned. `&self` excludes writers.
        unsafe { source.copy_to_nonoverlapping(buffer.as_mut_ptr(), buffer.len()) }
    }

    fn checked_offset(&self, at: u64, length: usize) -> usize {
        let size = self.mapping.len();
        let is_inside = self.mapping.contains(at as usize, length);
        assert!(is_inside, "{length} bytes at {at} exceed file size {size}");
        at as usize
    }
}

#[cfg(test)]
#[cfg(all(target_os = "linux", not(miri)))]
mod tests {
    use super::*;
    use std::os::unix::fs::FileExt;

    fn mapped(length: u64) -> MappedFile {
        let file = tempfile::tempfile().unwrap();
        file.set_len(length).unwrap();
        MappedFile::new(file, length).unwrap()
    }

    #[test]
    fn writes_reach_file_and_can_be_read_back() {
        let mut mapped = mapped(10_000);
        mapped.write(9_990, b"0123456789");
        mapped.publish_u64(4096, 0x0102_0304_0506_0708);

        let (mut tail, mut word) = ([0; 10], [0; 8]);
        mapped.read(9_990, &mut tail);
        mapped.file().read_exact_at(&mut word, 4096).unwrap();
        assert_eq!(&tail, b"0123456789");
        assert_eq!(u64::from_le_bytes(word), 0x0102_0304_0506_0708);
    }

    #[test]
    fn short_or_empty_file_is_rejected() {
        for (length, reason) in [(1, "the file has only 0"), (0, "Invalid argument")] {
            let error = MappedFile::new(tempfile::tempfile().unwrap(), length).err();
            assert!(error.unwrap().to_string().contains(reason));
        }
    }

    #[test]
    #[should_panic(expected = "exceed file size")]
    fn out_of_bounds_write_panics() {
        mapped(4096).write(4090, b"0123456789");
    }

    #[test]
    #[should_panic(expected = "aligned")]
    fn unaligned_atomic_store_panics() {
        mapped(4096).publish_u64(4, 1);
    }
}
