//! The [`Disk`] implementation for a real file system. Segments are memory-mapped, so a write
//! reaches the page cache immediately. Background threads create, sync and close them.

mod direct_io;
mod directory;
mod install_snapshot;
mod store_only;
mod syncer;
mod worker;

use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _, Write as _};
use std::ops::Range;
use std::os::unix::fs::{FileExt as _, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;

use plurix_sys::{LockedFile, MappedFile, private};
use rustix::fs::{Advice, FallocateFlags, FlockOperation, OFlags, fadvise};
use rustix::io::Errno;

use crate::directory::LOCK_FILE;
use crate::disk::{Directory, Disk, Job, NewSegment, ReadFiles as _, SegmentFile, UnsyncedRange};
use crate::identity::BootId;
use crate::segment;
pub(crate) use direct_io::RealFiles;
pub(crate) use directory::{RealDirectory, make_directory, rename, temp_path};
pub use install_snapshot::{install_snapshot, mark_recovering, prepare_incoming_dir, remove_heap};
pub use store_only::StoreOnlyDirectory;
use syncer::Syncer;
use worker::Worker;

const READ_WRITE: OFlags = OFlags::RDWR.union(OFlags::NOFOLLOW);
/// Maximum length of the line with which the lock file names its holder.
const PID_LINE_BYTES_MAX: usize = 11;
const BLOCK_BYTES: usize = 4096;
const ZEROS: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];

/// Returns the kernel's boot id.
pub fn boot_id() -> io::Result<BootId> {
    let text = fs::read_to_string("/proc/sys/kernel/random/boot_id")?;
    let digits: String = text.trim().chars().filter(|&digit| digit != '-').collect();
    match u128::from_str_radix(&digits, 16) {
        Ok(id) if digits.len() == 32 => Ok(BootId(id.to_be_bytes())),
        _ => Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "the kernel's boot id is not a UUID",
        )),
    }
}

/// A [`Disk`] backed by a file system directory.
pub struct RealDisk {
    directory: Arc<RealDirectory>,
    workers: Option<Workers>,
    on_done: Arc<dyn Fn() + Send + Sync>,
    /// Declared after `workers`, so that the lock is released only after they have stopped writing.
    lock: Option<[LockedFile; 2]>,
}

/// Background threads for I/O that would block the leader's event loop.
struct Workers {
    creator: Worker<NewSegment, io::Result<MappedSegment>>,
    syncer: Syncer,
    job_runner: Worker<Job, ()>,
}

impl RealDisk {
    /// Creates a handle for the directory at `path`, which does not have to exist yet.
    #[must_use]
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self {
            directory: Arc::new(RealDirectory::new(path)),
            workers: None,
            on_done: Arc::new(|| {}),
            lock: None,
        }
    }

    /// Omits the syncs if `is_temporary` is set. The store then survives the crash of its
    /// process, but must not be opened after a power failure.
    #[must_use]
    pub fn temporary(mut self, is_temporary: bool) -> Self {
        let mut directory = RealDirectory::new(self.directory.path(""));
        directory.is_temporary = is_temporary;
        self.directory = Arc::new(directory);
        self
    }

    /// Registers `wake`, which a background thread calls when [`poll_sync`](Disk::poll_sync) may
    /// have a result or a [`Job`] has finished. This avoids busy polling.
    #[must_use]
    pub fn on_done(mut self, wake: impl Fn() + Send + Sync + 'static) -> Self {
        self.on_done = Arc::new(wake);
        self
    }

    fn workers(&mut self) -> &mut Workers {
        let workers = self.workers.as_mut();
        workers.expect("the directory is locked before it is written")
    }
}

impl Disk for RealDisk {
    type File = MappedSegment;

    fn directory(&self) -> Arc<dyn Directory> {
        self.directory.clone()
    }

    fn lock(&mut self) -> io::Result<()> {
        let (directory, path) = (self.directory.path(""), self.directory.path(LOCK_FILE));
        self.directory.make_directory(&directory)?;
        private::secure_dir(&directory)?;
        // The files of a copied directory may be readable by other users.
        let mode = directory.metadata()?.permissions().mode();
        if mode & 0o077 != 0 {
            fs::set_permissions(&directory, PermissionsExt::from_mode(mode & !0o077))?;
        }
        let mut file = private::open_with(&path, READ_WRITE | OFlags::CREATE)?;
        match rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => {}
            Err(Errno::WOULDBLOCK) => {
                let pid = fs::read_to_string(&path)?.trim().parse::<u32>();
                let holder = pid.map_or("another process".into(), |pid| format!("process {pid}"));
                return Err(io::Error::new(io::ErrorKind::ResourceBusy, holder));
            }
            // Locks are mandatory, because two page servers in one directory would corrupt it.
            Err(errno) => {
                return Err(io::Error::other(format!(
                    "the file system at {} does not support file locks ({errno}); choose a \
                     directory on another file system, or enable flock (Lustre: the flock option; \
                     NFS: rpc.statd, and no nolock option; BeeGFS: tuneUseGlobalFileLocks; \
                     OrangeFS: local_lock, if only one machine uses the heap)",
                    directory.display()
                )));
            }
        }
        // Any other contents are a user's, who has named the wrong directory. Without the pid, as
        // on a full disk, the lock still works, but errors cannot name its holder.
        let mut old = Vec::new();
        let limit = PID_LINE_BYTES_MAX as u64 + 1;
        (&file).take(limit).read_to_end(&mut old)?;
        if old.len() <= PID_LINE_BYTES_MAX
            && old.iter().all(|it| matches!(it, b'0'..=b'9' | b'\n' | 0))
        {
            file.set_len(0)?;
            file.rewind()?;
            let _ = writeln!(file, "{}", std::process::id());
        }
        let opened = File::open(&directory)?;
        // Temporary-file cleaners skip locked directories (tmpfiles.d(5)). This is best effort.
        let _ = rustix::fs::flock(&opened, FlockOperation::NonBlockingLockShared);
        self.lock = Some([file, opened].map(LockedFile));
        let directory = Arc::clone(&self.directory);
        let create = move |segment| create(&directory, &segment);
        let (synced, done) = (Arc::clone(&self.on_done), Arc::clone(&self.on_done));
        let mut files = RealFiles::new(Arc::clone(&self.directory))?;
        let run_job = move |job: Job| job(&mut files);
        self.workers = Some(Workers {
            creator: Worker::start("plurix-segments", create, || {})?,
            syncer: Syncer::start(Arc::clone(&self.directory), move || synced())?,
            job_runner: Worker::start("plurix-images", run_job, move || done())?,
        });
        Ok(())
    }

    fn open(
        &mut self,
        name: &str,
        bytes: u64,
        offset: u64,
        cold: bool,
    ) -> io::Result<MappedSegment> {
        let file = private::open_with(&self.directory.path(name), READ_WRITE)?;
        allocate(&file, bytes)?;
        if cold {
            // Readahead has filled the page cache with large folios, and a sync writes a whole
            // folio even if one byte changed. Evict them, so that page faults reload single pages.
            fadvise(&file, 0, None, Advice::DontNeed)?;
        }
        let prefault_file = cold.then(|| file.try_clone()).transpose()?;
        let segment = MappedSegment(MappedFile::new(file, bytes)?, Arc::clone(&self.directory));
        if let Some(file) = prefault_file {
            prefault(file, offset..bytes)?;
        }
        Ok(segment)
    }

    fn rewrite(&mut self, range: &UnsyncedRange) -> io::Result<()> {
        self.directory.sync(|| rewrite(&*self.directory, range))
    }

    fn create(&mut self, segment: NewSegment) -> io::Result<MappedSegment> {
        create(&self.directory, &segment)
    }

    fn start_create(&mut self, segment: NewSegment) {
        self.workers().creator.send(segment);
    }

    fn poll_create(&mut self) -> Option<io::Result<MappedSegment>> {
        self.workers().creator.poll().map(Result::flatten)
    }

    fn retire(&mut self, file: MappedSegment) {
        self.workers().syncer.retire(file);
    }

    fn start_sync(&mut self, file: &MappedSegment, earlier: Vec<UnsyncedRange>) {
        let file = Arc::clone(file.0.file());
        self.workers().syncer.start_sync(file, earlier);
    }

    fn poll_sync(&mut self) -> Option<io::Result<()>> {
        self.workers().syncer.poll()
    }

    fn finish_syncs(&mut self) -> io::Result<()> {
        self.workers().syncer.finish()
    }

    fn start_job(&mut self, job: Job) {
        self.workers().job_runner.send(job);
    }

    fn poll_jobs(&mut self) {
        while let Some(Ok(())) = self.workers().job_runner.poll() {}
    }

    fn drain(&mut self) {
        let runner = &mut self.workers().job_runner;
        // An error means that the thread panicked, which has already been reported.
        while runner.pending > 0 && runner.wait().is_ok() {}
    }
}

/// Returns the data directory at `path` for use by a [`ShardStore`](crate::ShardStore).
/// `is_temporary` has the same effect as in [`RealDisk::temporary`].
#[must_use]
pub fn shard_directory(path: &Path, is_temporary: bool) -> Arc<dyn Directory> {
    let mut directory = RealDirectory::new(path);
    (directory.is_for_shards, directory.is_temporary) = (true, is_temporary);
    Arc::new(directory)
}

/// A memory-mapped WAL segment.
pub struct MappedSegment(MappedFile, Arc<RealDirectory>);

impl SegmentFile for MappedSegment {
    fn write(&mut self, offset: u64, bytes: &[u8]) {
        self.0.write(offset, bytes);
    }

    fn publish(&mut self, offset: u64, word: u64) {
        self.0.publish_u64(offset, word);
    }

    fn sync(&mut self) -> io::Result<()> {
        self.1.sync(|| self.0.file().sync_data())
    }
}

/// Creates a segment under a temporary name and renames it after it has been synced.
fn create(directory: &Arc<RealDirectory>, segment: &NewSegment) -> io::Result<MappedSegment> {
    let path = directory.path(&segment.name);
    let temp_path = temp_path(&path);
    directory.make_directory(&directory.path(segment::DIRECTORY))?;
    let created = initialize(&temp_path, segment).and_then(|file| {
        directory.publish(&file, &path)?;
        let mapped = MappedFile::new(file, segment.bytes)?;
        Ok(MappedSegment(mapped, Arc::clone(directory)))
    });
    if created.is_err() {
        // If removal fails, the file is removed when the store is next opened.
        let _ = fs::remove_file(&temp_path);
    }
    created
}

fn initialize(path: &Path, segment: &NewSegment) -> io::Result<File> {
    let file = private::create(path)?;
    allocate(&file, segment.bytes)?;
    if segment.zero_fill {
        write_zeros(&file, segment.bytes)?;
    }
    file.write_all_at(&segment.header, 0)?;
    Ok(file)
}

/// Implements [`Disk::rewrite`]. Skips the header's seal (the word that marks the segment as full),
/// because the leader may write it concurrently through its mapping. The seal still reaches the
/// disk with the rest of the header's block.
fn rewrite(directory: &dyn Directory, range: &UnsyncedRange) -> io::Result<()> {
    let path = directory.path(&range.name);
    let file = private::open_with(&path, READ_WRITE)?;
    let bytes = &range.bytes;
    let records = bytes.start.max(segment::SEGMENT_HEADER_BYTES as u64)..bytes.end;
    let mut block = [0; BLOCK_BYTES];
    for span in [0..segment::SEAL_OFFSET as u64, records] {
        let mut offset = span.start;
        while offset < span.end {
            let block_end = (offset + 1).next_multiple_of(BLOCK_BYTES as u64);
            let end = block_end.min(span.end);
            let block = &mut block[..(end - offset) as usize];
            file.read_exact_at(block, offset)?;
            file.write_all_at(block, offset)?;
            offset = end;
        }
    }
    file.sync_data()
}

/// Allocates every block of `file`. A new file is filled with zeros if the file system does not
/// support `fallocate`.
fn allocate(file: &File, bytes: u64) -> io::Result<()> {
    let length = file.metadata()?.len();
    loop {
        match rustix::fs::fallocate(file, FallocateFlags::empty(), 0, bytes) {
            Ok(()) => return Ok(()),
            Err(Errno::INTR) => {}
            Err(Errno::OPNOTSUPP | Errno::NOSYS) if length == 0 => return write_zeros(file, bytes),
            Err(Errno::OPNOTSUPP | Errno::NOSYS) => return Ok(()),
            Err(errno) => return Err(errno.into()),
        }
    }
}

/// Writes zeros one block at a time. Larger writes would create large folios in the page cache, and
/// a sync writes a whole folio even if one byte changed (five times slower on ext4, Linux 6.18).
fn write_zeros(file: &File, bytes: u64) -> io::Result<()> {
    let mut blocks = (0..bytes).step_by(BLOCK_BYTES);
    blocks.try_for_each(|offset| {
        let length = BLOCK_BYTES.min((bytes - offset) as usize);
        file.write_all_at(&ZEROS[..length], offset)
    })
}

/// Faults `range` of a segment into the page cache on a background thread, so that later appends do
/// not wait for the disk.
#[expect(
    clippy::disallowed_methods,
    reason = "the thread only keeps disk reads off the driver's thread"
)]
fn prefault(file: File, range: Range<u64>) -> io::Result<()> {
    let segment = MappedFile::new(file, range.end)?;
    let touch = move || {
        let touch = |offset| segment.read(offset, &mut [0]);
        range.step_by(BLOCK_BYTES).for_each(touch);
    };
    let thread = thread::Builder::new().name("plurix-warm".into());
    thread.spawn(touch).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn boot_id_is_stable_and_nonzero() {
        assert_eq!(boot_id().unwrap(), boot_id().unwrap());
        assert_ne!(boot_id().unwrap(), BootId::default());
    }
}
