//! The shard files of a page server, which hold the pages of team checkpoints.
//!
//! A shard is stored as `shards/ID.shard`, in the format of a [checkpoint
//! file](crate::checkpoint_file) whose state section is the shard's checksum and id. Its pages are
//! written once, in order of arrival, through a few fixed-size buffers. The store does not know
//! which shards are needed; the leader orders their deletion.
//!
//! **Invariants**
//! 1. A shard is [listed](ShardStore::report) only after it has been synced to disk.
//! 2. Every page that is returned has passed its checksum. A shard that fails a check is listed as
//!    corrupt until it is replaced or deleted.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use plurix_wire::message::PageRange;
use plurix_wire::message::peer::{Pages, SERVED_PAGES_MAX};
use plurix_wire::message::shards::{ShardId, ShardRef, StoreReport};
use plurix_wire::wal_record::Stamp;
use plurix_wire::{Compression, PAGE_BYTES, PageBytes, PageNumber};

use crate::checkpoint_file::format::{Codec, Entry, Header};
use crate::checkpoint_file::reader::CheckpointFile;
use crate::checkpoint_file::writer::{CheckpointFileWriter, retain_latest};
use crate::directory::TEMP_SUFFIX;
use crate::disk::{Directory, Files, ReadFiles};
use crate::error::StoreError;
use crate::read_buffers::Buffer;
use crate::shard_reads::{read_entries, select_entries, split_by_range};

/// Subdirectory of the data directory that holds the shard files.
pub const SHARDS_DIRECTORY: &str = "shards";

const SUFFIX: &str = ".shard";
/// Number of pages written between two checks of the free disk space.
const SPACE_CHECK_PAGES: u64 = 256;
/// A full disk is considered usable again when this many bytes have been freed.
const FREED_BYTES_MIN: u64 = 1 << 20;
/// Maximum number of idle sets of write buffers that are retained for later uploads.
const IDLE_FILES_MAX: usize = 4;
/// Maximum number of warnings that wait for [`ShardStore::take_warning`].
const WARNINGS_MAX: usize = 16;

/// The shard files in one data directory. All methods may be called concurrently.
pub struct ShardStore {
    directory: Arc<dyn Directory>,
    compression: Compression,
    reserved_bytes: u64,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    intact: BTreeMap<ShardId, StoredShard>,
    corrupt: BTreeSet<ShardId>,
    /// The most free space that a writer had before it ran out, if the last write failed that way.
    insufficient_bytes: Option<u64>,
    /// Whether the last write failed, so that repeated failures cause one warning.
    is_failing: bool,
    is_draining: bool,
    idle_files: Vec<Box<dyn Files + Send>>,
    warnings: VecDeque<String>,
}

struct StoredShard {
    checksum: u64,
    bytes: u64,
    /// The index, sorted by page number. It is loaded by the first read.
    index: Option<Arc<Vec<Entry>>>,
    /// Whether the index was used since the last [`ShardStore::release_indexes`].
    is_used: bool,
}

impl State {
    fn warn(&mut self, warning: String) {
        if self.warnings.len() < WARNINGS_MAX {
            self.warnings.push_back(warning);
        }
    }
}

impl ShardStore {
    /// Opens the shards in `directory`, which the caller must have locked, and removes
    /// unfinished files. Writes fail rather than leave less than `reserved_bytes` of free space.
    pub fn open(
        directory: Arc<dyn Directory>,
        compression: Compression,
        reserved_bytes: u64,
    ) -> Result<Self, StoreError> {
        let store = Self {
            directory,
            compression,
            reserved_bytes,
            state: Mutex::default(),
        };
        for entry in store.directory.list(SHARDS_DIRECTORY)? {
            if entry.ends_with(TEMP_SUFFIX) {
                let name = format!("{SHARDS_DIRECTORY}/{entry}");
                store.directory.remove(&name)?;
            } else if let Some(id) = id_of(&entry) {
                let length = store.directory.length(&file_name(id))?;
                match open_file(&*store.directory, id) {
                    Ok((_, checksum)) => store.insert(ShardRef { id, checksum }, length),
                    Err(error) => store.mark_corrupt(id, &error),
                }
            }
        }
        Ok(store)
    }

    /// Returns the store's inventory, after dropping the shards whose files have disappeared. The
    /// caller fills in the address and the host.
    #[must_use]
    pub fn report(&self) -> StoreReport {
        // Take the ids before listing the files, because a writer may add a shard in between.
        let before: Vec<ShardId> = self.state().intact.keys().copied().collect();
        let listed = self.directory.list(SHARDS_DIRECTORY);
        let free_bytes = self.directory.free_bytes();
        let mut state = self.state();
        if let Ok(entries) = listed {
            let present: BTreeSet<_> = entries.iter().filter_map(|it| id_of(it)).collect();
            for id in before.iter().filter(|id| !present.contains(id)) {
                state.intact.remove(id);
            }
            state.corrupt.retain(|id| present.contains(id));
        }
        let shards = state.intact.iter().map(|(&id, stored)| ShardRef {
            id,
            checksum: stored.checksum,
        });
        let is_full = |bytes| free_bytes.is_some_and(|free| free < bytes + FREED_BYTES_MIN);
        StoreReport {
            shards: shards.collect(),
            corrupt: state.corrupt.iter().copied().collect(),
            bytes: state.intact.values().map(|stored| stored.bytes).sum(),
            is_unwritable: state.insufficient_bytes.map_or(state.is_failing, is_full),
            is_draining: state.is_draining,
            ..StoreReport::default()
        }
    }

    /// Returns whether the store has a copy of `shard` that is not known to be corrupt.
    #[must_use]
    pub fn contains(&self, shard: ShardRef) -> bool {
        let stored = self.state().intact.get(&shard.id).map(|it| it.checksum);
        stored == Some(shard.checksum)
    }

    /// Reports the store as draining from now on, so that the leader moves its shards elsewhere.
    pub fn drain(&self) {
        self.state().is_draining = true;
    }

    /// Starts to write shard `id`. Dropping the writer removes the unfinished file.
    pub fn create(self: &Arc<Self>, id: ShardId) -> Result<ShardWriter, StoreError> {
        let name = file_name(id);
        let create = || {
            let idle = self.state().idle_files.pop();
            let files = idle.map_or_else(|| Arc::clone(&self.directory).files(), Ok);
            let mut files = files.map_err(|it| self.directory.file_error("write", &name, it))?;
            let header = Header::default();
            let file = CheckpointFileWriter::create(&mut *files, &name, header, self.compression);
            let file = file.inspect_err(|_| files.abort())?;
            Ok(ShardWriter {
                store: Arc::clone(self),
                id,
                files: Some(files),
                file,
                pages: Vec::new(),
                free_bytes_max: 0,
            })
        };
        create().inspect_err(|error| self.on_write_failure(error, 0))
    }

    /// Reads `ranges` with up to [`SERVED_PAGES_MAX`] pages in total, all of which must be in the
    /// shard. Returns one result for each range.
    pub fn read(&self, shard: ShardRef, ranges: &[PageRange]) -> Result<Vec<Pages>, StoreError> {
        let entries = select_entries(shard.id, &self.index(shard)?, ranges)?;
        let contents = self.check(shard.id, self.read_entries(shard.id, &entries))?;
        Ok(split_by_range(contents, &entries, ranges))
    }

    fn read_entries(&self, id: ShardId, entries: &[Entry]) -> Result<Bytes, StoreError> {
        let buffer = Buffer::unpooled(entries.len());
        read_entries(&*self.directory, id, entries, buffer)
    }

    /// Returns the path of the data directory, for [`LocalShards`](crate::LocalShards).
    #[must_use]
    pub fn path(&self) -> PathBuf {
        self.directory.path("")
    }

    /// Returns the pages of a shard as ascending disjoint ranges.
    pub fn ranges(&self, shard: ShardRef) -> Result<Vec<PageRange>, StoreError> {
        let index = self.index(shard)?;
        Ok(PageRange::coalesce(index.iter().map(|entry| entry.page)))
    }

    /// Reads a whole shard from disk and verifies all checksums, with constant memory. Calls
    /// `proceed` after each batch of pages, and stops early if that returns `false`.
    pub fn verify(
        &self,
        shard: ShardRef,
        proceed: &mut dyn FnMut() -> bool,
    ) -> Result<(), StoreError> {
        let mut is_stopped = false;
        let verified = open_file(&*self.directory, shard.id).and_then(|(file, _)| {
            file.verify_tail()?;
            file.visit_index(|entries| {
                for batch in entries.chunks(SERVED_PAGES_MAX as usize) {
                    if !is_stopped {
                        self.read_entries(shard.id, batch)?;
                        is_stopped = !proceed();
                    }
                }
                Ok(())
            })
        });
        self.check(shard.id, verified)
    }

    /// Removes a shard from the inventory without touching the disk. Call
    /// [`delete_file`](Self::delete_file) afterwards.
    pub fn forget(&self, id: ShardId) {
        let mut state = self.state();
        state.intact.remove(&id);
        state.corrupt.remove(&id);
    }

    /// Deletes the file of a [forgotten](Self::forget) shard. If that fails, the shard is listed
    /// again when the store is next opened.
    pub fn delete_file(&self, id: ShardId) {
        let _ = self.directory.remove(&file_name(id));
    }

    /// Frees the indexes that no read has used since the previous call.
    pub fn release_indexes(&self) {
        for stored in self.state().intact.values_mut() {
            stored.index.take_if(|_| !stored.is_used);
            stored.is_used = false;
        }
    }

    /// Returns the next message for the operator about a corrupt shard or a failed write.
    pub fn take_warning(&self) -> Option<String> {
        self.state().warnings.pop_front()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn insert(&self, shard: ShardRef, bytes: u64) {
        let stored = StoredShard {
            checksum: shard.checksum,
            bytes,
            index: None,
            is_used: false,
        };
        let mut state = self.state();
        state.corrupt.remove(&shard.id);
        state.intact.insert(shard.id, stored);
    }

    fn index(&self, shard: ShardRef) -> Result<Arc<Vec<Entry>>, StoreError> {
        let access = |loaded: Option<Arc<Vec<Entry>>>| {
            let mut state = self.state();
            let stored = state.intact.get_mut(&shard.id);
            let stored = stored.filter(|stored| stored.checksum == shard.checksum);
            let stored = stored.ok_or_else(|| {
                let id = shard.id;
                StoreError::NotFound(format!("this page server has no intact copy of shard {id}"))
            })?;
            stored.is_used = true;
            stored.index = stored.index.take().or(loaded);
            Ok::<_, StoreError>(stored.index.clone())
        };
        if let Some(index) = access(None)? {
            return Ok(index);
        }
        let loaded = open_file(&*self.directory, shard.id);
        let loaded = Arc::new(self.check(shard.id, loaded.and_then(|(file, _)| file.entries()))?);
        access(Some(Arc::clone(&loaded)))?;
        Ok(loaded)
    }

    /// Marks shard `id` as corrupt if `read` failed for a reason that a retry cannot fix.
    fn check<T>(&self, id: ShardId, read: Result<T, StoreError>) -> Result<T, StoreError> {
        read.inspect_err(|error| {
            let is_permanent = error.is_damage() || !matches!(error, StoreError::Io(_));
            if is_permanent && self.state().intact.remove(&id).is_some() {
                self.mark_corrupt(id, error);
            }
        })
    }

    fn mark_corrupt(&self, id: ShardId, error: &StoreError) {
        let reason = match error {
            StoreError::Damaged { reason, .. } => reason.clone(),
            StoreError::Missing(_) => "the file is missing".to_owned(),
            other => other.to_string(),
        };
        let path = self.directory.path(&file_name(id));
        let mut state = self.state();
        state.corrupt.insert(id);
        state.warn(format!(
            "checkpoint shard {} is corrupt ({reason}); it is replaced from another page server if \
             one has a copy",
            path.display()
        ));
    }

    fn on_write_failure(&self, error: &StoreError, free_bytes_max: u64) {
        let mut state = self.state();
        state.insufficient_bytes =
            matches!(error, StoreError::NoSpace(_)).then_some(free_bytes_max);
        if !std::mem::replace(&mut state.is_failing, true) {
            state.warn(format!(
                "a team checkpoint was not stored: {error}; the computation continues, and the \
                 previous checkpoint is unaffected"
            ));
        }
    }
}

/// An unfinished shard file. After an error, the writer must be dropped.
pub struct ShardWriter {
    store: Arc<ShardStore>,
    id: ShardId,
    /// `None` only while the writer is dropped.
    files: Option<Box<dyn Files + Send>>,
    file: CheckpointFileWriter,
    /// The number and the CRC of each page, in order of arrival.
    pages: Vec<(PageNumber, u32)>,
    /// The most free disk space that the writer has observed, in bytes.
    free_bytes_max: u64,
}

impl ShardWriter {
    /// Appends a page, which is zero if `bytes` is `None`. Pages may arrive in any order. A page
    /// that is written again replaces its earlier version, whose space remains in use.
    pub fn write(&mut self, page: PageNumber, bytes: Option<&PageBytes>) -> Result<(), StoreError> {
        let written = self.try_write(page, bytes.unwrap_or(&[0; PAGE_BYTES]));
        written.inspect_err(|error| self.store.on_write_failure(error, self.free_bytes_max))
    }

    /// Syncs the shard to disk and adds it to the store. Fails unless `is_expected` accepts the
    /// number of pages and the checksum.
    pub fn finish(
        mut self,
        is_expected: impl FnOnce(u64, u64) -> bool,
    ) -> Result<ShardRef, StoreError> {
        self.file.drop_superseded();
        retain_latest(&mut self.pages, |(page, _)| *page);
        let terms = self.pages.iter().map(|it| page_checksum(it.0, it.1));
        let checksum = terms.fold(0, u64::wrapping_add);
        if !is_expected(self.pages.len() as u64, checksum) {
            return Err(StoreError::Refused(format!(
                "the pages received for shard {} differ from those that were announced",
                self.id
            )));
        }
        let finished = self.try_finish(checksum);
        finished.inspect_err(|error| self.store.on_write_failure(error, self.free_bytes_max))
    }

    fn try_write(&mut self, page: PageNumber, bytes: &PageBytes) -> Result<(), StoreError> {
        if (self.pages.len() as u64).is_multiple_of(SPACE_CHECK_PAGES)
            && let Some(free) = self.store.directory.free_bytes()
        {
            self.free_bytes_max = self.free_bytes_max.max(free);
            if free < self.store.reserved_bytes {
                let path = self.store.directory.path(SHARDS_DIRECTORY);
                let shard = format!("a checkpoint shard in {}", path.display());
                return Err(StoreError::NoSpace(shard));
            }
        }
        let files = self.files.as_deref_mut();
        let files = files.expect("the writer is not dropped");
        let blob = self.file.write_page(files, page, bytes)?;
        let crc = match blob.codec {
            Codec::Zero | Codec::Raw => blob.crc,
            Codec::Lz4 | Codec::Zstd => crc32fast::hash(bytes),
        };
        self.pages.push((page, crc));
        Ok(())
    }

    fn try_finish(&mut self, checksum: u64) -> Result<ShardRef, StoreError> {
        let (id, store) = (self.id, &self.store);
        let files = self.files.as_deref_mut();
        let files = files.expect("the writer is not dropped");
        let state = [&checksum.to_le_bytes()[..], id.to_string().as_bytes()].concat();
        let written = self.file.complete(files, Stamp::default(), &state)?;
        let mut known = store.state();
        let is_replacing = known.intact.remove(&id).is_some() || known.corrupt.contains(&id);
        drop(known);
        if is_replacing {
            // A rename would leave the directory's cached handle of the old file in place.
            store.delete_file(id);
        }
        self.file.finish(files)?;
        store.insert(ShardRef { id, checksum }, written.record.bytes);
        let mut known = store.state();
        (known.insufficient_bytes, known.is_failing) = (None, false);
        Ok(ShardRef { id, checksum })
    }
}

impl Drop for ShardWriter {
    fn drop(&mut self) {
        if let Some(mut files) = self.files.take() {
            files.abort();
            let idle = &mut self.store.state().idle_files;
            if idle.len() < IDLE_FILES_MAX {
                idle.push(files);
            }
        }
    }
}

/// Mixes a page's number and CRC with the output function of SplitMix64. A shard's checksum is the
/// sum over its pages, so it does not depend on their order.
fn page_checksum(page: PageNumber, crc: u32) -> u64 {
    let word = (u64::from(page.0) << 32 | u64::from(crc)).wrapping_add(0x9e37_79b9_7f4a_7c15);
    let word = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    word ^ (word >> 31)
}

/// Opens the file of shard `id` in `directory`, and returns it with the shard's checksum.
pub(crate) fn open_file(
    directory: &dyn ReadFiles,
    id: ShardId,
) -> Result<(CheckpointFile<'_>, u64), StoreError> {
    let file = CheckpointFile::open_named(directory, file_name(id), Header::default())?;
    match file.state()?.split_first_chunk() {
        Some((checksum, name)) if name == id.to_string().as_bytes() => {
            Ok((file, u64::from_le_bytes(*checksum)))
        }
        _ => Err(file.damaged("the shard id does not match the file name")),
    }
}

pub(crate) fn file_name(id: ShardId) -> String {
    format!("{SHARDS_DIRECTORY}/{id}{SUFFIX}")
}

fn id_of(entry: &str) -> Option<ShardId> {
    ShardId::parse(entry.strip_suffix(SUFFIX)?)
}
