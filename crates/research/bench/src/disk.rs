//! Direct I/O (`O_DIRECT`) baselines for sequential reads and writes, and page cache eviction.

use std::fs::{self, File, OpenOptions};
use std::io::{Read as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use plurix_apps::bank::SplitMix64;
use rustix::fs::{Advice, OFlags, fadvise};

/// Description of the baseline that [`time_direct_write`] measures.
pub(crate) const DIRECT_WRITE: &str = "O_DIRECT writes of 1 MiB + fdatasync, same size";
/// Size of one read or write call.
const CHUNK_BYTES: usize = 1 << 20;
/// Alignment of buffer addresses and lengths that `O_DIRECT` requires.
const ALIGNMENT: usize = 4096;

/// Returns [`CHUNK_BYTES`] of `memory` that are aligned for direct I/O. They are pseudo-random, so
/// that a disk cannot compress them.
fn aligned_buffer(memory: &mut Vec<u8>) -> &mut [u8] {
    let mut random = SplitMix64::new(3);
    *memory = vec![0; CHUNK_BYTES + ALIGNMENT];
    for word in memory.as_chunks_mut().0 {
        *word = random.next_u64().to_le_bytes();
    }
    let begin = memory.as_ptr().align_offset(ALIGNMENT);
    &mut memory[begin..begin + CHUNK_BYTES]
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
    let mut memory = Vec::new();
    let buffer = aligned_buffer(&mut memory);
    let started = Instant::now();
    let mut file = open_direct(OpenOptions::new().write(true).create_new(true), path)?;
    let mut remaining = bytes as usize;
    while remaining > 0 {
        let len = remaining.min(CHUNK_BYTES);
        file.write_all(&buffer[..len])?;
        remaining -= len;
    }
    file.sync_data()?;
    let elapsed = started.elapsed();
    fs::remove_file(path)?;
    Ok(elapsed.as_secs_f64())
}

/// Reads the files in `directory` with direct I/O. Returns their total length and the time in
/// seconds.
pub(crate) fn time_direct_read(directory: &Path) -> Result<(u64, f64)> {
    let mut memory = Vec::new();
    let buffer = aligned_buffer(&mut memory);
    let (started, mut bytes) = (Instant::now(), 0);
    for path in list_files(directory)? {
        let mut file = open_direct(OpenOptions::new().read(true), &path)?;
        while let read @ 1.. = file.read(buffer)? {
            bytes += read as u64;
        }
    }
    Ok((bytes, started.elapsed().as_secs_f64()))
}

/// Returns the time in seconds to read the first `bytes` of the files at `paths` with direct I/O,
/// into memory that has not been touched. `bytes` must be a multiple of [`CHUNK_BYTES`].
pub(crate) fn time_read_into_memory(paths: &[PathBuf], bytes: u64) -> Result<f64> {
    let started = Instant::now();
    let mut memory = vec![0; bytes as usize + ALIGNMENT];
    let begin = memory.as_ptr().align_offset(ALIGNMENT);
    let mut chunks = memory[begin..][..bytes as usize].chunks_mut(CHUNK_BYTES);
    for path in paths {
        if chunks.len() == 0 {
            break;
        }
        let mut file = open_direct(OpenOptions::new().read(true), path)?;
        let whole_chunks = file.metadata()?.len() as usize / CHUNK_BYTES;
        for chunk in chunks.by_ref().take(whole_chunks) {
            file.read_exact(chunk)?;
        }
    }
    ensure!(chunks.len() == 0, "the files have fewer than {bytes} bytes");
    Ok(started.elapsed().as_secs_f64())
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

/// Evicts the files in `directory` from the kernel's page cache.
pub(crate) fn drop_from_page_cache(directory: &Path) -> Result<()> {
    list_files(directory)?.iter().try_for_each(|path| {
        let file = File::open(path)?;
        // The kernel only evicts clean pages.
        file.sync_all()?;
        fadvise(&file, 0, None, Advice::DontNeed).context("cannot evict a file from the page cache")
    })
}
