//! A store's directory in a file system. Segments are mapped, so that a store to one is in the
//! kernel's cache at once; threads of its own prepare, sync and close them.

mod direct_io;
mod directory;
mod install_snapshot;
mod mount;
mod syncer;
mod witness;
mod worker;

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;

use plurix_memory::MappedFile;
use rustix::fs::{Advice, FallocateFlags, FlockOperation, fadvise};
use rustix::io::Errno;

use crate::directory::{LOCK_FILE, TEMP_SUFFIX};
use crate::disk::{Directory, Disk, Job, LockError, NewSegment, SegmentFile, UnsyncedRange};
use crate::identity::BootId;
use crate::segment;
pub(crate) use direct_io::RealFiles;
pub(crate) use directory::RealDirectory;
pub(crate) use directory::{make_directory, rename};
pub use install_snapshot::{install_snapshot, mark_recovering, prepare_incoming_dir, remove_heap};
use syncer::Syncer;
pub use witness::{WitnessState, WitnessStore};
use worker::Worker;

const BLOCK_BYTES: usize = 4096;
const ZEROS: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];

/// The id of this run of the kernel.
pub fn boot_id() -> io::Result<BootId> {
    let text = fs::read_to_string("/proc/sys/kernel/random/boot_id")?;
    let digits: String = text.trim().chars().filter(|&digit| digit != '-').collect();
    match u128::from_str_radix(&digits, 16) {
        Ok(id) if digits.len() == 32 => Ok(BootId(id.to_be_bytes())),
        _ => Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "the kernel's boot id is no UUID",
        )),
    }
}

/// A directory of a file system.
pub struct RealDisk {
    directory: Arc<RealDirectory>,
    workers: Option<Workers>,
    on_done: Arc<dyn Fn() + Send + Sync>,
    /// Dropped after the workers, who write under it.
    lock: Option<Lock>,
}

/// Threads that do what would stop the leader's loop.
struct Workers {
    creator: Worker<NewSegment, io::Result<MappedSegment>>,
    syncer: Syncer,
    job_runner: Worker<Job, ()>,
    /// Jobs whose end was not noticed yet.
    pending_jobs: usize,
}

/// A file that is locked as long as this lives, and its directory.
struct Lock {
    file: File,
    _directory: File,
}

impl Drop for Lock {
    fn drop(&mut self) {
        // To close it is not enough: a process that is just being started by another thread has a
        // copy of the descriptor until it executes its program, and with it the lock.
        let _ = rustix::fs::flock(&self.file, FlockOperation::Unlock);
    }
}

impl RealDisk {
    /// The directory at `path`, which may be yet to be made.
    #[must_use]
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self {
            directory: Arc::new(RealDirectory::new(path)),
            workers: None,
            on_done: Arc::new(|| {}),
            lock: None,
        }
    }

    /// Has `wake` called, on another thread, whenever [`poll_sync`](Disk::poll_sync) may have
    /// something to say or a [`Job`] was done, so that nobody needs to ask in vain.
    #[must_use]
    pub fn on_done(mut self, wake: impl Fn() + Send + Sync + 'static) -> Self {
        self.on_done = Arc::new(wake);
        self
    }

    fn workers(&mut self) -> &mut Workers {
        self.workers
            .as_mut()
            .expect("the directory is locked before it is written")
    }
}

impl Disk for RealDisk {
    type File = MappedSegment;

    fn directory(&self) -> Arc<dyn Directory> {
        self.directory.clone()
    }

    fn lock(&mut self) -> Result<(), LockError> {
        let (directory, path) = (self.directory.path(""), self.directory.path(LOCK_FILE));
        make_directory(&directory)?;
        let mut options = OpenOptions::new();
        let mut file = options
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(&path)?;
        match rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => {}
            Err(Errno::WOULDBLOCK) => {
                let pid = fs::read_to_string(&path)?.trim().parse().ok();
                return Err(LockError::Held { pid });
            }
            Err(errno) => {
                return Err(LockError::Io(mount::explain_lock_error(
                    &path,
                    errno.into(),
                )));
            }
        }
        file.set_len(0)?;
        // Without room for the number the lock still holds; only its holder has no name then.
        let _ = writeln!(file, "{}", std::process::id());
        let _directory = File::open(&directory)?;
        // Whoever clears old files away spares what is in a locked directory (tmpfiles.d(5)). The heap does
        // not depend on it.
        let _ = rustix::fs::flock(&_directory, FlockOperation::NonBlockingLockShared);
        self.lock = Some(Lock { file, _directory });
        let create = move |segment| create(&directory, &segment);
        let (synced, done) = (Arc::clone(&self.on_done), Arc::clone(&self.on_done));
        let mut files = RealFiles::new(Arc::clone(&self.directory))?;
        self.workers = Some(Workers {
            creator: Worker::start("plurix-segments", create, || {})?,
            syncer: Syncer::start(Arc::clone(&self.directory), move || synced())?,
            job_runner: Worker::start(
                "plurix-images",
                move |job: Job| job(&mut files),
                move || done(),
            )?,
            pending_jobs: 0,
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
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .open(self.directory.path(name))?;
        allocate(&file, bytes)?;
        if cold {
            // Reading ahead filled the cache with large folios, of which a sync writes the whole
            // for one byte stored; what faults of a mapping bring in again are single pages.
            fadvise(&file, 0, None, Advice::DontNeed)?;
        }
        let prefault_file = cold.then(|| file.try_clone()).transpose()?;
        let segment = map(file, bytes)?;
        if let Some(file) = prefault_file {
            prefault(file, offset..bytes)?;
        }
        Ok(segment)
    }

    fn rewrite(&mut self, range: &UnsyncedRange) -> io::Result<()> {
        rewrite(&*self.directory, range)
    }

    fn free_bytes(&self) -> Option<u64> {
        let found = rustix::fs::statvfs(self.directory.path("")).ok()?;
        // A file system without a limit says that it has no blocks.
        (found.f_blocks > 0).then(|| found.f_bavail.saturating_mul(found.f_frsize))
    }

    fn create(&mut self, segment: NewSegment) -> io::Result<MappedSegment> {
        create(&self.directory.path(""), &segment)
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
        let workers = self.workers();
        workers.pending_jobs += 1;
        workers.job_runner.send(job);
    }

    fn poll_jobs(&mut self) {
        let workers = self.workers();
        while workers.job_runner.poll().is_some_and(|done| done.is_ok()) {
            workers.pending_jobs -= 1;
        }
    }

    fn drain(&mut self) {
        let workers = self.workers();
        while workers.pending_jobs > 0 {
            if workers.job_runner.wait().is_err() {
                // The thread has panicked, which was reported when it happened.
                workers.pending_jobs = 0;
                return;
            }
            workers.pending_jobs -= 1;
        }
    }
}

/// A mapped segment.
pub struct MappedSegment(MappedFile);

impl SegmentFile for MappedSegment {
    fn write(&mut self, offset: u64, bytes: &[u8]) {
        self.0.write(offset, bytes);
    }

    fn publish(&mut self, offset: u64, word: u64) {
        self.0.publish_u64(offset, word);
    }

    fn sync(&mut self) -> io::Result<()> {
        self.0.file().sync_data()
    }
}

/// Creates a segment; it gets its name when all of it is on disk.
fn create(directory: &Path, segment: &NewSegment) -> io::Result<MappedSegment> {
    let path = directory.join(&segment.name);
    let temp_path = directory.join(format!("{}{TEMP_SUFFIX}", segment.name));
    make_directory(&directory.join(segment::DIRECTORY))?;
    let created = initialize(&temp_path, segment).and_then(|file| {
        rename(&temp_path, &path)?;
        map(file, segment.bytes)
    });
    if created.is_err() {
        // What cannot be removed is removed at the next opening.
        let _ = fs::remove_file(&temp_path);
    }
    created
}

fn initialize(path: &Path, segment: &NewSegment) -> io::Result<File> {
    let mut options = OpenOptions::new();
    let file = options
        .read(true)
        .write(true)
        .create(true)
        .truncate(true)
        .open(path)?;
    allocate(&file, segment.bytes)?;
    if segment.zero_fill {
        write_zeros(&file, segment.bytes)?;
    }
    file.write_all_at(&segment.header, 0)?;
    file.sync_all()?;
    Ok(file)
}

/// See [`Disk::rewrite`]. The leader may be appending behind these bytes, and sealing the segment, by
/// its mapping: so nothing is written but what is final, and the seal goes to the disk with its block.
fn rewrite(directory: &dyn Directory, range: &UnsyncedRange) -> io::Result<()> {
    let path = directory.path(&range.name);
    let file = OpenOptions::new().read(true).write(true).open(path)?;
    let bytes = &range.bytes;
    let records = bytes.start.max(segment::SEGMENT_HEADER_BYTES as u64)..bytes.end;
    let mut block = [0; BLOCK_BYTES];
    for span in [0..segment::SEAL_OFFSET as u64, records] {
        let mut offset = span.start;
        while offset < span.end {
            let end = (offset + 1)
                .next_multiple_of(BLOCK_BYTES as u64)
                .min(span.end);
            let block = &mut block[..(end - offset) as usize];
            file.read_exact_at(block, offset)?;
            file.write_all_at(block, offset)?;
            offset = end;
        }
    }
    file.sync_data()
}

/// Makes sure that every block of `file` has its place on disk, by writing where the file system
/// cannot do it otherwise.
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

/// Writes block by block: longer writes would put large folios into the cache, of which a sync
/// writes the whole for one byte stored to the mapping (five times slower on ext4, Linux 6.18).
fn write_zeros(file: &File, bytes: u64) -> io::Result<()> {
    let mut blocks = (0..bytes).step_by(BLOCK_BYTES);
    blocks.try_for_each(|offset| {
        let length = BLOCK_BYTES.min((bytes - offset) as usize);
        file.write_all_at(&ZEROS[..length], offset)
    })
}

/// Has a part of a segment read into the kernel's cache page by page, before somebody stores to it and
/// waits for the disk.
#[expect(
    clippy::disallowed_methods,
    reason = "it only spares the driver's thread the disk"
)]
fn prefault(file: File, range: Range<u64>) -> io::Result<()> {
    let segment = map(file, range.end)?;
    let touch = move || {
        let touch = |offset| segment.0.read(offset, &mut [0]);
        range.step_by(BLOCK_BYTES).for_each(touch);
    };
    let thread = thread::Builder::new().name("plurix-warm".into());
    thread.spawn(touch).map(drop)
}

fn map(file: File, bytes: u64) -> io::Result<MappedSegment> {
    MappedFile::new(file, bytes)
        .map(MappedSegment)
        .map_err(io::Error::other)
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
