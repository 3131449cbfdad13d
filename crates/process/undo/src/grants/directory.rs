//! Lets the program's threads create files without a request.
//!
//! During a [batch](crate::batch), the directory of the latest creation is granted as well. A
//! thread lists each file in the [`GrantTable`] before it creates the file. It may write or delete
//! the newest file of the list. Revoking the grant moves the list to the batch.
//!
//! ```text
//!   FREE ── before open ──▶ UNCERTAIN ──── success ────▶ CREATED
//!        ◀── failed open, ─           ◀─ before unlink ─
//!            or deleted
//! ```
//!
//! **Invariant**: while a directory is granted, its batch is open and nothing is logged. Each file
//! that a thread has created and not deleted is in the list.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use zerocopy::IntoBytes as _;

use super::table::{Slot, slot};
use crate::error::{Error, Result};
use crate::inventory::Role;
use crate::record::FORMAT;
use crate::{Change, Changed, FileId, Files, GrantTable, Host, Location, Record};

/// The layout of the directory grant, as indexes of 64-bit words. It follows the slots of the
/// [`GrantTable`], and starts with the [`slot`] of the newest file, whose lock protects all of it.
pub mod layout {
    use super::slot;

    /// Size of the grant.
    pub const WORDS: usize = slot::COUNT * slot::WORDS;
    /// The two words of the directory's [key](crate::FileId::key).
    pub const KEY: usize = slot::WORDS;
    /// Number of creations.
    pub const CREATIONS: usize = KEY + 2;
    /// The index of the newest entry's first word.
    pub const NEWEST: usize = KEY + 3;
    /// A length, followed by that many bytes with which each NUL-terminated name must start.
    pub const PREFIX: usize = KEY + 4;
    /// Maximum size of a name with its terminator.
    pub const NAME_WORDS: usize = 32;
    /// Scratch space for a path.
    pub const PATH: usize = PREFIX + 1 + NAME_WORDS;
    /// The remaining words are the list of entries.
    pub const ENTRIES: usize = PATH + 512;
    /// Size of an entry. Its first word is zero, [`UNCERTAIN`] or [`CREATED`].
    pub const ENTRY_WORDS: usize = ENTRY_NAME + NAME_WORDS;
    /// The file's key and its `statx` birth time. The inode number is zero until they are known.
    pub const ENTRY_ID: usize = 1;
    /// The size of the file, unless it is the newest.
    pub const ENTRY_SIZE: usize = 5;
    /// The name of the file.
    pub const ENTRY_NAME: usize = 6;
    /// The state of a file that is being created or deleted.
    pub const UNCERTAIN: u64 = 1;
    /// The state of a file that exists.
    pub const CREATED: u64 = 2;
}

/// A file that a thread has listed.
struct Entry {
    file: Location,
    id: Option<FileId>,
    size: u64,
    is_uncertain: bool,
}

impl Entry {
    fn encode(&self) -> Result<Vec<u8>> {
        let (kind, size, is_link) = (libc::S_IFREG, self.size, false);
        let change = match self.id {
            Some(_) => Change::Created {
                kind,
                size,
                is_link,
            },
            None => Change::Creating { kind: Some(kind) },
        };
        Ok(FORMAT.encode(&Record {
            inode: self.id.map(|it| it.inode),
            created: self.id.and_then(|it| it.created),
            ..Record::new(self.file.clone(), change)
        })?)
    }
}

/// Returns the first word of each entry that may be in use.
fn used_words(grant: &Slot) -> impl Iterator<Item = usize> {
    let [newest] = grant.get(layout::NEWEST);
    let last = (newest as usize).min(layout::WORDS - layout::ENTRY_WORDS);
    (layout::ENTRIES..=last).step_by(layout::ENTRY_WORDS)
}

fn entries(grant: &Slot, directory: &Location) -> Vec<Entry> {
    let read = |word: usize| {
        let [state, inode, device, seconds, fraction, size] = grant.get(word);
        let name: [u64; layout::NAME_WORDS] = grant.get(word + layout::ENTRY_NAME);
        let name = name.as_bytes().split(|it| *it == 0).next()?;
        let is_newest = grant.get(layout::NEWEST) == [word as u64];
        let [newest_size] = grant.get(slot::SIZE);
        let size = if is_newest { newest_size } else { size };
        (state != 0).then(|| Entry {
            file: directory.child(OsStr::from_bytes(name)),
            id: (inode != 0).then(|| FileId {
                inode,
                device: rustix::fs::makedev(device as u32, (device >> 32) as u32),
                created: UNIX_EPOCH.checked_add(Duration::new(seconds, fraction as u32)),
            }),
            size,
            is_uncertain: state == layout::UNCERTAIN,
        })
    };
    used_words(grant).filter_map(read).collect()
}

/// Returns the records of the files in `directory` that a failed execution has left in its list.
pub(crate) fn recover(table: &Arc<GrantTable>, directory: &Location) -> Result<Vec<Vec<u8>>> {
    let entries = entries(&table.seize(slot::COUNT), directory);
    entries.iter().map(Entry::encode).collect()
}

impl Files {
    /// Grants the directory of the open batch, if there is one.
    pub(crate) fn grant_directory(&mut self) {
        if let Some(batch) = &self.batches.open
            && let Some((directory, id)) = &batch.directory
            && self.grants.directory.is_none()
            && !self.space.is_reclaiming()
            && !self.checks_paths()
            && let Some(table) = &self.grants.table
            && let Some(grant) = table.lock(slot::COUNT)
        {
            let scope = batch.scope.as_ref().map(Location::path);
            let scope = scope.filter(|it| !directory.path().starts_with(it));
            let name = scope.and_then(|it| it.file_name());
            let prefix = name.map(|it| [it.as_bytes(), &[0]].concat());
            grant.set_bytes(layout::PREFIX, &prefix.unwrap_or_default());
            grant.set(layout::KEY, id.key());
            grant.set(layout::CREATIONS, [0]);
            grant.set(layout::NEWEST, [layout::ENTRIES as u64]);
            grant.set(slot::IS_NEW, [1]);
            grant.set(slot::RANGES, [0, u64::MAX, u64::MAX]);
            grant.set(slot::EXPIRY, [batch.expiry_cycles]);
            self.grants.directory = Some(directory.clone());
        }
    }

    /// Ends the directory grant. Call this before anything is logged.
    ///
    /// # Errors
    /// [`Error::Busy`] if a thread is using the grant.
    pub(crate) fn revoke_directory(&mut self, host: &mut dyn Host) -> Result<()> {
        let Some(directory) = self.grants.directory.clone() else {
            return Ok(());
        };
        let grant = self.grant_table()?.lock(slot::COUNT).ok_or(Error::Busy)?;
        grant.set(slot::EXPIRY, [0]);
        grant.set(slot::KEY, [0]);
        self.grants.directory = None;
        let mut entries = entries(&grant, &directory);
        if let Some(mut entry) = entries.pop_if(|it| it.is_uncertain)
            && let Ok(found) = self.root.resolve(&entry.file).symlink_metadata()
            && found.is_file()
        {
            entry.id.get_or_insert(FileId::of(&found));
            entries.push(entry);
        }
        let mut newest = None;
        for entry in entries {
            let Some(id) = entry.id else { continue };
            self.log_in_batch(id, entry.encode()?);
            self.changes.on_changed(&entry.file, Role::Created);
            self.changes.on_written(id, 0..entry.size);
            self.space.on_written(entry.size);
            let mut changed = Changed::new(entry.file, 0, true);
            changed.claimed = entry.size;
            self.changed.insert(id, changed);
            newest = Some((id, entry.size));
        }
        let [creations] = grant.get(layout::CREATIONS);
        self.batches.on_granted_creations(creations);
        self.unsynced.insert(directory);
        self.copy_batch(host)?;
        used_words(&grant).for_each(|it| grant.set(it, [0]));
        // The program may still be writing that file.
        newest.map_or(Ok(()), |(id, size)| self.grant_new_file(host, id, size))
    }
}
