//! Direct I/O (`O_DIRECT`) baselines for sequential reads and writes, and page cache eviction.

use std::fs::{self, File, OpenOptions};
use std::io::{Read as _, Write as _};
use std::ops::Range;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context, Result};
use plurix_apps::bank::SplitMix64;
use rustix::fs::{Advice, OFlags, fadvise};

/// Size of one read or write call.
const CHUNK_BYTES: usize = 1 << 20;
/// Alignment of buffer addresses and lengths that `O_DIRECT` requires.
const ALIGNMENT: usize = 4096;

/// A buffer of [`CHUNK_BYTES`] that is aligned for direct I/O.
struct AlignedBuffer {
    memory: Vec<u8>,
    aligned: Range<usize>,
}

impl AlignedBuffer {
    /// Creates a buffer of pseudo-random bytes, which a disk cannot compress.
    fn new() -> Self {
        let mut memory = vec![0; CHUNK_BYTES + ALIGNMENT];
        let mut random = SplitMix64::new(3);
        memory
            .chunks_exact_mut(8)
            .for_each(|word| word.copy_from_slice(&random.next_u64().to_le_bytes()));
        let begin = memory.as_ptr().align_offset(ALIGNMENT);
        Self {
            memory,
            aligned: begin..begin + CHUNK_BYTES,
        }
    }

    fn bytes(&mut self) -> &mut [u8] {
        &mut self.memory[self.aligned.clone()]
    }
}

fn open_direct(options: &mut OpenOptions, path: &Path) -> Result<File> {
    options
        .custom_flags(OFlags::DIRECT.bits() as i32)
        .open(path)
        .with_context(|| format!("cannot open {} with O_DIRECT", path.display()))
}

/// Returns the time in seconds to write and sync a new file of `bytes` bytes, which must be a
/// multiple of [`ALIGNMENT`].
pub(crate) fn time_direct_write(directory: &Path, bytes: u64) -> Result<f64> {
    let path = &directory.join("raw");
    let mut buffer = AlignedBuffer::new();
    let started = Instant::now();
    let mut file = open_direct(OpenOptions::new().write(true).create_new(true), path)?;
    let mut remaining = bytes as usize;
    while remaining > 0 {
        let len = remaining.min(CHUNK_BYTES);
        file.write_all(&buffer.bytes()[..len])?;
        remaining -= len;
    }
    file.sync_data()?;
    let elapsed = started.elapsed();
    fs::remove_file(path)?;
    Ok(elapsed.as_secs_f64())
}

/// Reads a file with direct I/O and returns its length.
pub(crate) fn read_direct(path: &Path) -> Result<u64> {
    let mut buffer = AlignedBuffer::new();
    let mut file = open_direct(OpenOptions::new().read(true), path)?;
    let mut bytes = 0;
    loop {
        match file.read(buffer.bytes())? {
            0 => return Ok(bytes),
            read => bytes += read as u64,
        }
    }
}

/// Lists the files in `directory`, recursively.
pub(crate) fn list_files(directory: &Path) -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            found.extend(list_files(&entry.path())?);
        } else if entry.file_type()?.is_file() {
            found.push(entry.path());
        }
    }
    Ok(found)
}

/// Evicts the file at `path` from the kernel's page cache.
pub(crate) fn drop_from_page_cache(path: &Path) -> Result<()> {
    let file = File::open(path)?;
    // The kernel only evicts clean pages.
    file.sync_all()?;
    fadvise(&file, 0, None, Advice::DontNeed).context("cannot evict a file from the page cache")
}
