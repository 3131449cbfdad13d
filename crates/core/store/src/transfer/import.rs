//! Creates a store from an exported checkpoint.
//!
//! The identity file is written last. Until then the directory is not a valid store, and a page
//! server will not mistake it for an empty one.

use std::io::Write as _;
use std::path::Path;

use plurix_wire::{CheckpointId, ClusterId, Compression, Durability};

use super::header::ExportHeader;
use super::shards::{FileRange, import_shard, leftovers};
use crate::checkpoint::{create_segment, run};
use crate::checkpoint_file::format::{self, Entry};
use crate::checkpoint_file::reader::CheckpointFile;
use crate::checkpoint_file::writer::{CheckpointFileWriter, WrittenFile};
use crate::directory::{self, LEASE_PREFIX, LOCK_FILE};
use crate::disk::{Directory, Disk};
use crate::error::{CheckpointError, CheckpointFileError, ImportError, OpenError};
use crate::identity::{self, BootId, Identity};
use crate::inspect::Progress;
use crate::manifest::{self, Checkpoint, LogPosition, Manifest, Origin};
use crate::options::Options;
use crate::segment;
use crate::shards::SHARDS_DIRECTORY;

/// Id of the new store's only checkpoint.
const ID: CheckpointId = CheckpointId(1);
/// Number of pages read or written between progress reports.
const PROGRESS_INTERVAL_PAGES: usize = 256;

/// Options for importing a checkpoint.
#[derive(Debug, Clone, Copy)]
pub struct ImportOptions {
    /// Cluster id for the new store. `None` uses the id in the file.
    pub cluster: Option<ClusterId>,
    /// Size of the first WAL segment in bytes.
    pub segment_bytes: u64,
}

/// Result of an import.
#[derive(Debug, Clone)]
pub struct Imported {
    /// Cluster id of the new store.
    pub cluster: ClusterId,
    /// Size of the heap in bytes.
    pub heap_bytes: u64,
    /// The only checkpoint of the new store.
    pub checkpoint: Checkpoint,
    /// Id that the checkpoint had in the source store.
    pub source_id: CheckpointId,
}

/// An exported checkpoint that has been fully verified.
struct Source<'a> {
    reader: CheckpointFile<'a>,
    entries: Vec<Entry>,
    header: ExportHeader,
}

/// Creates a store on `disk` from the exported checkpoint in `file`. Verifies the whole file.
///
/// # Errors
/// Returns [`ImportError`]. Partially imported files are removed in that case.
pub fn import(
    file: &Path,
    disk: &mut impl Disk,
    options: ImportOptions,
    progress: Progress<'_>,
) -> Result<Imported, ImportError> {
    let (mut file, mut shards) = (FileRange::open(file)?, Vec::new());
    while let Some(shard) = file.take_shard()? {
        shards.push(shard);
    }
    let source = Source::open(&file, progress)?;
    let cluster = options.cluster.unwrap_or(source.header.cluster);
    let identity = imported_identity(&source.header, cluster);
    let position = prepare_directory(disk, &identity, options.segment_bytes)?;
    let directory = &*disk.directory();
    let copied = shards.iter().try_for_each(|(shard, copy)| {
        import_shard(directory, *shard, |path| {
            let mut file = plurix_sys::private::create(path)?;
            copy.copy(|chunk| file.write_all(chunk))
        })
    });
    let created = copied.and_then(|()| create_store(&source, disk, &identity, position, progress));
    let names = shards.iter().flat_map(|(shard, _)| leftovers(shard));
    created.inspect_err(|_| clean_up(directory, names.chain([format::name(ID)])))
}

/// Locks the target directory, checks that it is empty, and creates the first WAL segment.
pub(super) fn prepare_directory(
    disk: &mut impl Disk,
    identity: &Identity,
    segment_bytes: u64,
) -> Result<LogPosition, ImportError> {
    let options = Options::new(identity.heap_bytes, identity.cluster, BootId::NONE);
    let options = options.with_segment_size(segment_bytes);
    options.check()?;
    let directory = &*disk.directory();
    check_empty(directory)?;
    directory::lock(disk)?;
    check_empty(directory)?;
    let config = options.segment_config(identity.cluster);
    let created = create_segment(disk, &Manifest::default(), &config);
    Ok(created.inspect_err(|_| clean_up(directory, []))?)
}

/// Completes an import by writing `manifest`, which lists one checkpoint, and then the identity
/// file. `source_id` is the id of the checkpoint in the source store.
pub(super) fn commit_import(
    directory: &dyn Directory,
    mut manifest: Manifest,
    identity: &Identity,
    source_id: CheckpointId,
) -> Result<Imported, CheckpointError> {
    manifest.write_both(directory)?;
    directory.replace(identity::NAME, &identity.encode())?;
    Ok(Imported {
        cluster: identity.cluster,
        heap_bytes: identity.heap_bytes,
        checkpoint: manifest.checkpoints.remove(0),
        source_id,
    })
}

/// Removes the manifests, the first segment and `files` after a failed import.
pub(super) fn clean_up(directory: &dyn Directory, files: impl IntoIterator<Item = String>) {
    let manifests = manifest::NAMES.map(str::to_owned);
    for name in manifests.into_iter().chain(files).chain([segment::name(1)]) {
        // Errors are ignored: the file may not exist, and leftovers without an identity file are
        // not a store.
        let _ = directory.remove(&name);
    }
}

/// Returns the identity of a store imported from `header`. It must be written after all other
/// files.
pub(super) fn imported_identity(header: &ExportHeader, cluster: ClusterId) -> Identity {
    Identity {
        cluster,
        heap_bytes: header.heap_bytes,
        term: header.term,
        boot: BootId::NONE,
        // Start a new generation, because this store lacks the source cluster's commits after the
        // checkpoint.
        generation: header.generation.next(),
        durability: Durability::Memory,
    }
}

impl<'a> Source<'a> {
    /// Opens and verifies the part of an export that follows its shards.
    fn open(file: &'a FileRange, progress: Progress<'_>) -> Result<Self, CheckpointFileError> {
        let (reader, header) = CheckpointFile::open_exported(file, "", ExportHeader::decode)?;
        let footer = &reader.footer;
        let is_consistent = footer.id == header.id
            && footer.cluster == header.cluster
            && footer.stamp.term <= header.term
            && footer.stamp.generation <= header.generation;
        let pages = header.heap_bytes / plurix_wire::PAGE_BYTES as u64;
        let entries = reader.entries()?;
        let last = entries.last();
        if !is_consistent || last.is_some_and(|last| u64::from(last.page.0) >= pages) {
            return Err(reader.damaged("the header does not match the footer or the index"));
        }
        reader.verify_tail()?;
        let total = entries.len();
        for (entries, batch) in entries.chunks(PROGRESS_INTERVAL_PAGES).zip(1..) {
            for entry in entries {
                reader.page(entry)?;
            }
            let done = (batch * PROGRESS_INTERVAL_PAGES).min(total);
            progress(done as u64, 2 * total as u64);
        }
        Ok(Self {
            reader,
            entries,
            header,
        })
    }
}

fn check_empty(directory: &dyn Directory) -> Result<(), ImportError> {
    for entry in directory.list("").map_err(OpenError::from)? {
        // Ignore empty subdirectories and the lock file, which a failed import may have left.
        let is_store_dir =
            [segment::DIRECTORY, format::DIRECTORY, SHARDS_DIRECTORY].contains(&&*entry);
        let is_ignored =
            entry == LOCK_FILE || entry == "lost+found" || entry.starts_with(LEASE_PREFIX);
        if is_ignored || is_store_dir && directory.list(&entry).map_err(OpenError::from)?.is_empty()
        {
            continue;
        }
        let directory = directory.path("");
        return Err(ImportError::NotEmpty { directory, entry });
    }
    Ok(())
}

fn create_store(
    source: &Source<'_>,
    disk: &mut impl Disk,
    identity: &Identity,
    position: LogPosition,
    progress: Progress<'_>,
) -> Result<Imported, ImportError> {
    let (cluster, stamp) = (identity.cluster, source.reader.footer.stamp);
    let directory = disk.directory();
    let started_at = directory.now();
    let written = write_checkpoint_file(source, disk, cluster, progress)?;
    let now = directory.now();
    let pages = written.record.entries;
    let checkpoint = Checkpoint {
        id: ID,
        stamp,
        origin: Origin::Imported,
        taken_at_ms: now.as_millis() as u64,
        duration_us: now.saturating_sub(started_at).as_micros() as u64,
        pages,
        changed: pages,
        compacted: 0,
        snooped_percent: None,
        bytes: written.record.bytes,
        files: vec![ID],
        position,
    };
    let manifest = Manifest {
        cluster,
        newest_id: ID,
        files: vec![written.record],
        checkpoints: vec![checkpoint],
        ..Manifest::default()
    };
    let imported = commit_import(&*directory, manifest, identity, source.header.id);
    Ok(imported?)
}

fn write_checkpoint_file(
    source: &Source<'_>,
    disk: &mut impl Disk,
    cluster: ClusterId,
    progress: Progress<'_>,
) -> Result<WrittenFile, ImportError> {
    let mut writer = run(disk, move |files| {
        CheckpointFileWriter::create(files, ID, cluster, Compression::None)
    })?;
    let total = source.entries.len();
    for (entries, batch) in source.entries.chunks(PROGRESS_INTERVAL_PAGES).zip(1..) {
        let mut blobs = Vec::with_capacity(entries.len());
        for entry in entries {
            blobs.push((*entry, source.reader.blob(entry)?));
        }
        writer = run(disk, move |files| {
            for (entry, blob) in &blobs {
                writer.write_blob(files, entry.page, entry.blob.codec, blob)?;
            }
            Ok(writer)
        })?;
        let done = total + (batch * PROGRESS_INTERVAL_PAGES).min(total);
        progress(done as u64, 2 * total as u64);
    }
    let (stamp, state) = (source.reader.footer.stamp, source.reader.state()?);
    let written = run(disk, move |files| {
        let written = writer.complete(files, stamp, &state)?;
        writer.finish(files)?;
        Ok(written)
    });
    Ok(written?)
}
