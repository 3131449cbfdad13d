//! Retains the bytes that a rollback removes without knowing who has written them.
//!
//! If a host is lost with its [table of grants](crate::GrantTable), its last changes have no exact
//! records, and another process may have made some of them. They are moved to a hidden file in the
//! job's directory. If that disk is full, the file is kept in memory until a checkpoint finds space
//! for it. The undo log then has a copy, which each checkpoint moves after its own position.
//!
//! **Invariant**: the bytes remain there until the program has written them again, or has deleted
//! their file. Bytes that had replaced older ones are also released once the program overwrites
//! their range. When the job ends, all others become conflict copies.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use bytes::Bytes;
use plurix_wire::envelope::Format;
use rustix::fs::{MemfdFlags, OFlags, memfd_create};

use crate::access::{Inode, create_private};
use crate::error::{Context as _, Result};
use crate::inventory::is_own;
use crate::undo::conflict_name;
use crate::{Change, Files, Host, Location, RangeSet, Root};

const FORMAT: Format = Format::new("quarantined range", 2);
/// An item starts with the lengths of its origin and of its bytes, and with a word that is set once
/// the item is released. This header is written last.
const HEADER_BYTES: u64 = 24;
const CHUNK_BYTES: u64 = 1 << 20;
const ACTION: &str = "retain the last writes before the failure";

#[derive(Debug)]
struct Item {
    /// The offset that the bytes had in their file.
    offset: u64,
    /// The offsets of the header and of the bytes in the hidden file.
    header: u64,
    bytes: Range<u64>,
    /// If the bytes had replaced older ones, the offsets that the program has yet to overwrite.
    unwritten: Option<RangeSet>,
}

/// The retained bytes, by the files that they were in.
#[derive(Debug, Default)]
pub(crate) struct Quarantine {
    store: Option<File>,
    end: u64,
    /// If `store` is in memory, the length of its start that the hidden file also has.
    durable_end: Option<u64>,
    items: BTreeMap<Location, Vec<Item>>,
    /// The positions of the log's `Quarantined` records.
    records: Vec<u64>,
}

/// The position, the offset and the bytes of a `Quarantined` record.
pub(crate) type Chunk = (u64, u64, Bytes);

impl Files {
    /// Durably retains a `range` of `file`. A range that ends at `u64::MAX` has extended the file,
    /// and any other has overwritten it.
    pub(crate) fn quarantine(
        &mut self,
        host: &mut dyn Host,
        (file, inode): (&Location, &Inode),
        range: Range<u64>,
    ) -> Result<()> {
        let (quarantine, root) = (&mut self.quarantine, &self.root);
        let logged_end = quarantine.durable_end.map_or(0, |_| quarantine.end);
        let added = match quarantine.append(root, file, inode, range.clone()) {
            Err(error) if crate::space::is_full(&error) && quarantine.durable_end.is_none() => {
                let moved = quarantine.move_to_memory().map(drop);
                moved.and_then(|()| quarantine.append(root, file, inode, range))
            }
            appended => appended,
        };
        self.unsynced.insert(Location::default());
        self.log_quarantine(host, logged_end)?;
        // The job's directory may be read-only.
        added.or_else(|_| self.preserve(host, file, inode))
    }

    /// Copies a quarantine that is in memory to the log, from offset `start` on.
    fn log_quarantine(&mut self, host: &mut dyn Host, start: u64) -> Result<()> {
        // The first header is logged last, so that a crash leaves no incomplete item.
        let mut end = self.quarantine.end;
        while let (Some(store), Some(_)) = (&self.quarantine.store, self.quarantine.durable_end)
            && end > start
        {
            let mut bytes = vec![0; CHUNK_BYTES.min(end - start) as usize];
            end -= bytes.len() as u64;
            store.read_exact_at(&mut bytes, end).context(ACTION)?;
            let change = Change::Quarantined(end, bytes.into());
            let position = self.log(host, &self.root.locate("/".as_ref()), None, change)?;
            self.quarantine.records.push(position);
        }
        self.flush(host)
    }

    /// Replaces the quarantine's records in the log, with the hidden file if its disk has space.
    pub(crate) fn renew_quarantine(&mut self, host: &mut dyn Host) -> Result<()> {
        let obsolete = std::mem::take(&mut self.quarantine.records);
        if obsolete.is_empty() {
            return Ok(());
        }
        match self.quarantine.persist(&self.root) {
            Ok(()) => self.sync_directory_of(&Quarantine::location(&self.root))?,
            Err(_) => self.log_quarantine(host, 0)?,
        }
        obsolete.iter().try_for_each(|it| host.remove_record(*it))
    }
}

impl Quarantine {
    fn location(root: &Root) -> Location {
        Location::default().sibling(&root.history.hidden_name("quarantine"))
    }

    pub(crate) fn path(root: &Root) -> PathBuf {
        root.resolve(&Self::location(root))
    }

    /// Reads the items that earlier rollbacks have left.
    pub(crate) fn load(root: &Root) -> Self {
        let mut all = Self {
            store: Self::open(root),
            ..Self::default()
        };
        while all.read_item().is_some() {}
        all
    }

    /// Adds the items that are only in the log, whose `chunks` are ordered from newest to oldest.
    pub(crate) fn load_chunks(&mut self, chunks: Vec<Chunk>) -> Result<()> {
        if chunks.is_empty() {
            return Ok(());
        }
        let memory = self.move_to_memory().context(ACTION)?;
        for (_, offset, bytes) in chunks.iter().rev() {
            memory.write_all_at(bytes, *offset).context(ACTION)?;
        }
        self.records = chunks.iter().map(|it| it.0).collect();
        (self.items, self.end) = Default::default();
        while self.read_item().is_some() {}
        Ok(())
    }

    /// Opens the hidden file, unless it is missing or another user has planted it.
    fn open(root: &Root) -> Option<File> {
        let path = Self::path(root);
        let inode = Inode::at(&path).ok()?;
        let inode = inode.filter(|it| it.metadata.is_file() && is_own(&path))?;
        inode.open(OFlags::RDWR).ok()
    }

    fn read_item(&mut self) -> Option<()> {
        let (store, header, mut words) = (self.store.as_ref()?, self.end, [[0; 8]; 3]);
        store.read_exact_at(words.as_flattened_mut(), header).ok()?;
        let [origin_bytes, length, released] = words.map(u64::from_le_bytes);
        let mut origin = vec![0; u16::try_from(origin_bytes).ok()?.into()];
        let origin_offset = header + HEADER_BYTES;
        store.read_exact_at(&mut origin, origin_offset).ok()?;
        let (file, offset, is_overwrite): (_, u64, bool) = FORMAT.decode(&origin).ok()?;
        let start = origin_offset + origin_bytes;
        self.end = start.checked_add(length)?;
        if released == 0 {
            let bytes = start..self.end;
            self.items.entry(file).or_default().push(Item {
                offset,
                header,
                bytes,
                unwritten: is_overwrite.then(|| (offset..offset.saturating_add(length)).into()),
            });
        }
        Some(())
    }

    /// Continues with a copy of the hidden file that lasts only as long as this process.
    fn move_to_memory(&mut self) -> io::Result<&File> {
        let mut copy = File::from(memfd_create("plurix-quarantine", MemfdFlags::CLOEXEC)?);
        if let Some(store) = &mut self.store {
            store.set_len(self.end)?;
            store.rewind()?;
            io::copy(store, &mut copy)?;
        }
        self.durable_end = Some(self.end);
        Ok(self.store.insert(copy))
    }

    /// Moves the bytes that are in memory to the hidden file. They stay in memory after an error.
    fn persist(&mut self, root: &Root) -> io::Result<()> {
        let (Some(memory), Some(durable_end)) = (&mut self.store, self.durable_end) else {
            return Ok(());
        };
        let mut file = Self::open(root).map_or_else(|| create_private(&Self::path(root)), Ok)?;
        memory.rewind()?;
        let copied = io::copy(memory, &mut file).and_then(|_| file.sync_data());
        copied.inspect_err(|_| drop(file.set_len(durable_end)))?;
        (self.store, self.durable_end) = (Some(file), None);
        Ok(())
    }

    fn append(
        &mut self,
        root: &Root,
        file: &Location,
        inode: &Inode,
        range: Range<u64>,
    ) -> io::Result<()> {
        let store = match &mut self.store {
            Some(store) => store,
            none => none.insert(create_private(&Self::path(root))?),
        };
        let origin = (file, range.start, range.end < u64::MAX);
        let origin = FORMAT.encode(&origin).map_err(io::Error::other)?;
        let mut source = inode.open(OFlags::RDONLY)?;
        source.seek(SeekFrom::Start(range.start))?;
        store.set_len(self.end)?;
        store.seek(SeekFrom::Start(self.end + HEADER_BYTES))?;
        let mut item = origin.chain(source.take(range.end - range.start));
        let copied = io::copy(&mut item, store);
        // An incomplete copy must not keep the disk full.
        let length = copied.inspect_err(|_| drop(store.set_len(self.end)))? - origin.len() as u64;
        let header = [origin.len() as u64, length, 0].map(u64::to_le_bytes);
        store.write_all_at(header.as_flattened(), self.end)?;
        store.sync_data()?;
        self.read_item().ok_or(io::ErrorKind::InvalidData.into())
    }

    /// Notes that the program has overwritten a `range` of `file`.
    pub(crate) fn on_overwritten(&mut self, file: &Location, range: Range<u64>) {
        let items = self.items.get_mut(file).into_iter().flatten();
        let unwritten = items.flat_map(|it| &mut it.unwritten);
        unwritten.for_each(|it| it.remove(range.clone()));
    }

    /// Releases the bytes at or below `scope` that are in their files again, or all of them if the
    /// program `is_deleting` those.
    pub(crate) fn review(&mut self, root: &Root, scope: &Location, is_deleting: bool) {
        let Some(store) = &self.store else { return };
        let is_inside = |file: &Location| file.path().starts_with(scope.path());
        for (file, items) in self.items.iter_mut().filter(|it| is_inside(it.0)) {
            let inode = Inode::at(&root.resolve(file)).ok().flatten();
            let inode = inode.filter(|it| it.metadata.is_file());
            let file = inode.and_then(|it| it.open(OFlags::RDONLY).ok());
            let is_repeated = |it: &Item| {
                it.unwritten.as_ref().is_some_and(RangeSet::is_empty)
                    || file.as_ref().is_some_and(|file| it.is_in(file, store))
            };
            for item in items.extract_if(.., |it| is_deleting || is_repeated(it)) {
                // If this fails, the next execution reviews the item again.
                let _ = store.write_all_at(&[1], item.header + HEADER_BYTES - 8);
            }
        }
        self.items.retain(|_, it| !it.is_empty());
        if self.items.is_empty() {
            self.delete(root);
        }
    }

    /// Turns the bytes of a job that has ended into conflict copies, and returns a warning if
    /// there are any.
    pub(crate) fn finish(&mut self, root: &Root) -> Result<Option<String>> {
        self.review(root, &Location::default(), false);
        let (Some(store), mut copies) = (&mut self.store, Vec::new()) else {
            return Ok(None);
        };
        let items = self.items.iter();
        for (file, item) in items.flat_map(|(file, it)| it.iter().map(move |it| (file, it))) {
            let mut name = conflict_name(file);
            let copy = create_private(&root.resolve(&name)).or_else(|_| {
                // The file's directory may be gone, or on another host.
                name = Location::default().child(name.path().file_name().unwrap_or_default());
                create_private(&root.resolve(&name))
            });
            let copied = copy.and_then(|mut copy| {
                store.seek(SeekFrom::Start(item.bytes.start))?;
                let length = item.bytes.end - item.bytes.start;
                io::copy(&mut store.take(length), &mut copy)?;
                copy.sync_all()
            });
            copied.context(format_args!("write {}", root.describe(&name)))?;
            copies.push(name);
        }
        self.delete(root);
        Ok(copies.first().map(|first| {
            format!(
                "the program has not written again some data from the moment at which its host was \
                 lost; in case another process wrote that data, it is preserved as {} ({} such \
                 files in total)",
                root.describe(first),
                copies.len()
            )
        }))
    }

    fn delete(&mut self, root: &Root) {
        *self = Self {
            records: std::mem::take(&mut self.records),
            ..Self::default()
        };
        // A failure only wastes space.
        let _ = fs::remove_file(Self::path(root));
    }
}

impl Item {
    /// Returns whether `file` has the bytes. Pages that the lost host had not written are zeros.
    fn is_in(&self, file: &File, store: &File) -> bool {
        self.bytes.clone().step_by(CHUNK_BYTES as usize).all(|at| {
            let mut old = vec![0; CHUNK_BYTES.min(self.bytes.end - at) as usize];
            let mut new = old.clone();
            let offset = self.offset + at - self.bytes.start;
            let is_kept = |(old, new): (&u8, &u8)| old == new || *old == 0;
            file.read_exact_at(&mut new, offset).is_ok()
                && store.read_exact_at(&mut old, at).is_ok()
                && (old == new || old.iter().zip(&new).all(is_kept))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Checkpoint;
    use crate::tests::{Log, directory, root};

    /// Quarantines one range on disk, and a range of several chunks in memory.
    fn fill(root: &Root, log: &mut Log) -> Result<Files> {
        let mut files = Files::new(root.clone());
        for name in ["a", "b"] {
            let file = Location::default().child(name.as_ref());
            let inode = Inode::at(&root.resolve(&file)).unwrap().unwrap();
            if name == "b" {
                fs::write(root.resolve(&file), vec![7; 3 << 20]).unwrap();
                files.quarantine.move_to_memory().unwrap();
            }
            files.quarantine(log, (&file, &inode), 2..u64::MAX)?;
            fs::write(root.resolve(&file), "").unwrap();
        }
        Ok(files)
    }

    fn conflict_copies(root: &Root) -> Vec<Vec<u8>> {
        let entries = fs::read_dir(root.path().unwrap()).unwrap();
        let mut all = Vec::from_iter(entries.map(|it| fs::read(it.unwrap().path()).unwrap()));
        all.retain(|it| it == b"rst" || it.starts_with(&[7]));
        all.sort();
        all
    }

    #[test]
    fn bytes_that_the_disk_cannot_take_survive_further_failures() {
        for (checkpoints, has_space) in [(0, false), (1, false), (2, false), (1, true)] {
            let (directory, mut log) = (directory(), Log::default());
            let root = root(directory.path());
            let (mut files, mut snapshot) = (fill(&root, &mut log).unwrap(), None);
            let path = Quarantine::path(&root);
            if checkpoints > 0 && !has_space {
                // The hidden file can be neither opened nor created.
                fs::remove_file(&path).unwrap();
                fs::create_dir(&path).unwrap();
            }
            for _ in 0..checkpoints {
                let taken = files.checkpoint(&mut log, std::iter::empty(), None);
                snapshot = Some(taken.unwrap().0);
                log.sync_log().unwrap();
            }
            assert_eq!(files.quarantine.records.is_empty(), has_space);
            log.lose_power(usize::MAX);
            let checkpoint = snapshot.as_ref().map(|snapshot| Checkpoint {
                snapshot,
                open: &[],
                writable: &[],
                pages: Box::leak(Box::new(|_: &_, _: &mut _| Ok(()))),
            });
            let mut files = Files::roll_back(root.clone(), &mut log, checkpoint, &[]).unwrap();
            drop(files.finish(&mut log).unwrap());
            let _ = fs::remove_dir(&path);
            Files::clean_up(root.clone(), &mut |end| log.last_record(0..end), true).unwrap();
            assert!(conflict_copies(&root) == [vec![7; (3 << 20) - 2], b"rst".to_vec()]);
        }
    }

    #[test]
    fn a_crash_leaves_no_incomplete_item() {
        for crash_after in 0.. {
            let (directory, mut log) = (directory(), Log::default());
            let root = root(directory.path());
            log.crash_after = Some(crash_after);
            let is_complete = fill(&root, &mut log).is_ok();
            // Empty files release no item.
            for name in ["a", "b"] {
                fs::write(directory.path().join(name), "").unwrap();
            }
            Files::clean_up(root.clone(), &mut |end| log.last_record(0..end), true).unwrap();
            let large = conflict_copies(&root).into_iter().find(|it| it[0] == 7);
            assert!(large.map_or(!is_complete, |it| it == vec![7; (3 << 20) - 2]));
            if is_complete {
                break;
            }
        }
    }
}
