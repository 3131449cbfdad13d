//! Retains the bytes that a rollback removes without knowing who has written them.
//!
//! If a host is lost with its [table of grants](crate::GrantTable), its last changes have no exact
//! records, and another process may have made some of them. They are moved to a hidden file in the
//! job's directory. If that disk is full, they are kept in memory until a checkpoint finds space
//! for them, and the user is warned that a second failure would lose them.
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

use plurix_wire::envelope::Format;
use rustix::fs::{MemfdFlags, OFlags, memfd_create};

use crate::access::{Inode, create_private};
use crate::error::{Context as _, Result};
use crate::inventory::is_own;
use crate::undo::conflict_name;
use crate::{Location, RangeSet, Root};

const FORMAT: Format = Format::new("quarantined range", 2);
/// An item starts with the lengths of its origin and of its bytes, and with a word that is set once
/// the item is released. This header is written last.
const HEADER_BYTES: u64 = 24;
const CHUNK_BYTES: u64 = 1 << 20;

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
}

impl Quarantine {
    pub(crate) fn path(root: &Root) -> PathBuf {
        root.resolve(&Location::default().sibling(&root.history.hidden_name("quarantine")))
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
        store
            .read_exact_at(&mut origin, header + HEADER_BYTES)
            .ok()?;
        let (file, offset, is_overwrite): (_, u64, bool) = FORMAT.decode(&origin).ok()?;
        let start = header + HEADER_BYTES + origin_bytes;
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

    /// Copies a `range` of `file`. A range that ends at `u64::MAX` has extended the file, and any
    /// other has overwritten it.
    pub(crate) fn add(
        &mut self,
        root: &Root,
        file: &Location,
        inode: &Inode,
        range: Range<u64>,
    ) -> io::Result<()> {
        match self.append(root, file, inode, range.clone()) {
            Err(error) if crate::space::is_full(&error) && !self.is_volatile() => {
                self.move_to_memory()?;
                self.append(root, file, inode, range)
            }
            appended => appended,
        }
    }

    /// Continues with a copy of the hidden file that lasts only as long as this process.
    fn move_to_memory(&mut self) -> io::Result<()> {
        let mut copy = File::from(memfd_create("plurix-quarantine", MemfdFlags::CLOEXEC)?);
        if let Some(store) = &mut self.store {
            store.set_len(self.end)?;
            store.rewind()?;
            io::copy(store, &mut copy)?;
        }
        (self.store, self.durable_end) = (Some(copy), Some(self.end));
        Ok(())
    }

    /// Returns whether some bytes are only in memory.
    pub(crate) fn is_volatile(&self) -> bool {
        self.durable_end.is_some()
    }

    /// Moves the bytes that are only in memory to the hidden file. They stay there after an error.
    pub(crate) fn persist(&mut self, root: &Root) -> io::Result<()> {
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
        let origin = FORMAT
            .encode(&(file, range.start, range.end < u64::MAX))
            .map_err(io::Error::other)?;
        let mut source = inode.open(OFlags::RDONLY)?;
        source.seek(SeekFrom::Start(range.start))?;
        store.set_len(self.end)?;
        store.seek(SeekFrom::Start(self.end + HEADER_BYTES))?;
        let copied = io::copy(
            &mut origin.chain(source.take(range.end - range.start)),
            store,
        );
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
        items
            .flat_map(|it| &mut it.unwritten)
            .for_each(|it| it.remove(range.clone()));
    }

    /// Releases the bytes at or below `scope` that are in their files again, or all of them if the
    /// program `is_deleting` those.
    pub(crate) fn review(&mut self, root: &Root, scope: &Location, is_deleting: bool) {
        let Some(store) = &self.store else { return };
        let inside = self
            .items
            .iter_mut()
            .filter(|it| it.0.path().starts_with(scope.path()));
        for (file, items) in inside {
            let inode = Inode::at(&root.resolve(file)).ok().flatten();
            let file = inode
                .filter(|it| it.metadata.is_file())
                .and_then(|it| it.open(OFlags::RDONLY).ok());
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
        for (file, item) in self
            .items
            .iter()
            .flat_map(|(file, it)| it.iter().map(move |it| (file, it)))
        {
            let mut name = conflict_name(file);
            let copy = create_private(&root.resolve(&name)).or_else(|_| {
                // The file's directory may be gone, or on another host.
                name = Location::default().child(name.path().file_name().unwrap_or_default());
                create_private(&root.resolve(&name))
            });
            let copied = copy.and_then(|mut copy| {
                store.seek(SeekFrom::Start(item.bytes.start))?;
                io::copy(
                    &mut store.take(item.bytes.end - item.bytes.start),
                    &mut copy,
                )?;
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
        *self = Self::default();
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
            file.read_exact_at(&mut new, self.offset + at - self.bytes.start)
                .is_ok()
                && store.read_exact_at(&mut old, at).is_ok()
                && (old == new
                    || old
                        .iter()
                        .zip(&new)
                        .all(|(old, new)| old == new || *old == 0))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::{directory, root};

    #[test]
    fn bytes_in_memory_survive_a_failure_once_they_are_persisted() {
        let directory = directory();
        let (root, mut quarantine) = (root(directory.path()), Quarantine::default());
        let add = |quarantine: &mut Quarantine, name: &str| {
            let file = Location::default().child(name.as_ref());
            let inode = Inode::at(&root.resolve(&file)).unwrap().unwrap();
            quarantine.add(&root, &file, &inode, 2..u64::MAX).unwrap();
        };
        add(&mut quarantine, "a");
        quarantine.move_to_memory().unwrap();
        add(&mut quarantine, "b");
        assert_eq!(Quarantine::load(&root).items.len(), 1);
        quarantine.persist(&root).unwrap();
        assert!(!quarantine.is_volatile());

        let mut loaded = Quarantine::load(&root);
        assert_eq!(loaded.items.len(), 2);
        // The files still have the bytes, so the stored ones are released if they are intact.
        assert_eq!(loaded.finish(&root).unwrap(), None);
    }
}
