//! Writes checkpoint files from background jobs, using direct I/O and large buffers.

use std::fs::{self, File};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::{io, mem};

use plurix_sys::private;
use rustix::fs::{FallocateFlags, OFlags};
use rustix::io::Errno;
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

use super::worker::Worker;
use super::{RealDirectory, temp_path};
use crate::disk::{Directory, Files, ReadFiles as _};

/// Size of one write.
const BUFFER_BYTES: usize = 1 << 20;
/// Number of bytes at the start of each file that are written and read through the page cache. The
/// restore of a small job on the same host then does not wait for the disk.
pub(super) const CACHED_BYTES: u64 = 8 * BUFFER_BYTES as u64;
/// Maximum number of write buffers: one being filled, one queued and one being written. They are
/// allocated on demand, because clearing them would delay the page server's start.
const BUFFER_COUNT: usize = 3;
/// Maximum number of bytes to preallocate at a time.
const PREALLOCATE_BYTES_MAX: u64 = 32 << 20;

/// A block aligned for direct I/O.
#[derive(Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C, align(4096))]
struct Block([u8; 4096]);

/// File access for the thread that builds checkpoint files. A separate thread performs the writes,
/// so that encoding and disk I/O overlap.
pub(crate) struct RealFiles {
    directory: Arc<RealDirectory>,
    pending: Option<PendingFile>,
    /// The buffer that is being filled. It is empty until the first file is created.
    buffer: Vec<Block>,
    free_buffers: Vec<Vec<Block>>,
    writer: Worker<WriteRequest, (Vec<Block>, io::Result<()>)>,
    /// Number of buffers submitted to the writer thread and not yet returned.
    in_flight: usize,
}

/// A file that is being written under a temporary name.
struct PendingFile {
    path: PathBuf,
    file: Arc<File>,
    /// Number of bytes submitted to the writer thread.
    offset: u64,
    /// Number of bytes in the current buffer.
    buffered: usize,
    /// Number of bytes preallocated so far.
    allocated: u64,
}

/// A buffer for the writer thread to write.
struct WriteRequest {
    file: Arc<File>,
    offset: u64,
    bytes: usize,
    blocks: Vec<Block>,
    /// Byte range to preallocate before writing.
    preallocate: Option<Range<u64>>,
    /// Whether this write and all later ones bypass the page cache.
    starts_direct_io: bool,
}

impl RealFiles {
    pub(crate) fn new(directory: Arc<RealDirectory>) -> io::Result<Self> {
        let write = |request: WriteRequest| {
            let outcome = request.write();
            (request.blocks, outcome)
        };
        Ok(Self {
            directory,
            pending: None,
            buffer: Vec::new(),
            free_buffers: Vec::new(),
            writer: Worker::start("plurix-pieces", write, || {})?,
            in_flight: 0,
        })
    }

    /// Submits the current buffer to the writer thread.
    fn flush(&mut self) -> io::Result<()> {
        let free = match self.free_buffers.pop() {
            Some(free) => free,
            None if self.in_flight + 1 < BUFFER_COUNT => new_buffer(),
            None => self.wait_for_write()?,
        };
        let pending = require_pending(&mut self.pending)?;
        let bytes = mem::take(&mut pending.buffered);
        let is_direct = self.directory.writes_directly();
        self.writer.send(WriteRequest {
            file: Arc::clone(&pending.file),
            offset: pending.offset,
            bytes,
            blocks: mem::replace(&mut self.buffer, free),
            preallocate: pending.reserve_blocks(bytes as u64).filter(|_| is_direct),
            starts_direct_io: is_direct && pending.offset == CACHED_BYTES,
        });
        pending.offset += bytes as u64;
        self.in_flight += 1;
        Ok(())
    }

    /// Waits for the oldest outstanding write and returns its buffer.
    fn wait_for_write(&mut self) -> io::Result<Vec<Block>> {
        self.in_flight -= 1;
        let (blocks, outcome) = self.writer.wait()?;
        if let Err(error) = outcome {
            self.free_buffers.push(blocks);
            return Err(error);
        }
        Ok(blocks)
    }

    /// Waits for all outstanding writes and returns the first error.
    fn wait_for_all_writes(&mut self) -> io::Result<()> {
        let mut outcome = Ok(());
        while self.in_flight > 0 {
            let written = self.wait_for_write();
            outcome = outcome.and(written.map(|blocks| self.free_buffers.push(blocks)));
        }
        outcome
    }
}

impl PendingFile {
    /// Returns the range to preallocate before writing `more` bytes. Allocating in large extents
    /// avoids a metadata update for each block.
    fn reserve_blocks(&mut self, more: u64) -> Option<Range<u64>> {
        let begin = self.allocated;
        while self.offset + more > self.allocated {
            self.allocated += PREALLOCATE_BYTES_MAX.min(self.allocated.max(BUFFER_BYTES as u64));
        }
        (begin < self.allocated).then_some(begin..self.allocated)
    }
}

impl WriteRequest {
    fn write(&self) -> io::Result<()> {
        if let Some(range) = &self.preallocate {
            allocate(&self.file, range)?;
        }
        if self.starts_direct_io {
            // A file system without direct I/O rejects the flag.
            let _ = rustix::fs::fcntl_setfl(&self.file, OFlags::DIRECT);
        }
        let bytes = &self.blocks.as_bytes()[..self.bytes];
        self.file.write_all_at(bytes, self.offset).or_else(|error| {
            // The file system or the length does not allow direct I/O. Fall back to buffered I/O.
            if error.raw_os_error() != Some(Errno::INVAL.raw_os_error()) {
                return Err(error);
            }
            rustix::fs::fcntl_setfl(&self.file, OFlags::empty())?;
            self.file.write_all_at(bytes, self.offset)
        })
    }
}

fn new_buffer() -> Vec<Block> {
    vec![Block([0; 4096]); BUFFER_BYTES / size_of::<Block>()]
}

fn allocate(file: &File, range: &Range<u64>) -> io::Result<()> {
    loop {
        let flags = FallocateFlags::KEEP_SIZE;
        match rustix::fs::fallocate(file, flags, range.start, range.end - range.start) {
            // Preallocation is best effort, because the write allocates any missing blocks.
            Ok(()) | Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::NOSPC) => return Ok(()),
            Err(Errno::INTR) => {}
            Err(errno) => return Err(errno.into()),
        }
    }
}

impl Files for RealFiles {
    fn directory(&self) -> Arc<dyn Directory> {
        self.directory.clone()
    }

    fn create(&mut self, name: &str) -> io::Result<()> {
        self.abort();
        if self.buffer.is_empty() {
            self.buffer = new_buffer();
        }
        let path = self.directory.path(name);
        if let Some(parent) = path.parent() {
            self.directory.make_subdirectory(parent)?;
        }
        let file = private::create(&temp_path(&path))?;
        self.pending = Some(PendingFile {
            path,
            file: Arc::new(file),
            offset: 0,
            buffered: 0,
            allocated: 0,
        });
        Ok(())
    }

    fn append(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        loop {
            let buffered = &mut require_pending(&mut self.pending)?.buffered;
            let buffer = &mut self.buffer.as_mut_bytes()[*buffered..];
            let taken = bytes.len().min(buffer.len());
            buffer[..taken].copy_from_slice(&bytes[..taken]);
            *buffered += taken;
            bytes = &bytes[taken..];
            if *buffered < BUFFER_BYTES {
                return Ok(());
            }
            self.flush()?;
        }
    }

    fn finish(&mut self) -> io::Result<()> {
        self.flush()?;
        self.wait_for_all_writes()?;
        let pending = require_pending(&mut self.pending)?;
        // Release the preallocated blocks that were not used.
        pending.file.set_len(pending.offset)?;
        self.directory.publish(&pending.file, &pending.path)?;
        self.pending = None;
        Ok(())
    }

    fn abort(&mut self) {
        // Write errors are irrelevant for a file that is being discarded.
        let _ = self.wait_for_all_writes();
        if let Some(pending) = self.pending.take() {
            // If removal fails, the file is removed when the store is next opened.
            let _ = fs::remove_file(temp_path(&pending.path));
        }
    }
}

fn require_pending(pending: &mut Option<PendingFile>) -> io::Result<&mut PendingFile> {
    let pending = pending.as_mut();
    pending.ok_or_else(|| io::Error::other("no file is open for writing"))
}
