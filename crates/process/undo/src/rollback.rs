//! Returns the program's files to their state at a checkpoint.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs;

use super::backups::Backup;
use super::inventory::{Catalog, Marker, Recovery, remove_mounted_directories};
use super::{Change, FileId, Files, Location, Root, Snapshot, grants, nfs};
use crate::error::Result;
use crate::record::decode;
use crate::{GrantTable, Host, LoadPages, Replay};

type Previous<'a> = dyn FnMut(u64) -> Result<Option<(u64, Vec<u8>)>> + 'a;

/// For each file, the appends that cannot be removed, newest first: the position of the record, the
/// location of the file, and the bytes.
pub(super) type Remaining = BTreeMap<FileId, Vec<(u64, Location, Vec<u8>)>>;

/// The checkpoint that a rollback returns to.
pub struct Checkpoint<'a> {
    /// The result of [`Files::checkpoint`].
    pub snapshot: &'a Snapshot,
    /// The named files that the program has open or mapped, and its working directory.
    pub open: &'a [&'a Location],
    /// The files that the program can change through a mapping.
    pub writable: &'a [&'a Location],
    /// The source of the pages that [`crate::Inventory::take_pages`] has reported.
    pub pages: &'a mut LoadPages<'a>,
}

impl Files {
    /// Returns the files to their state at `checkpoint`, or at the start of the job.
    /// `environment` is that of the program.
    ///
    /// # Errors
    /// [`crate::Error::Incompatible`] if this host does not see the files, or if they have changed.
    pub fn roll_back(
        root: Root,
        host: &mut dyn Host,
        checkpoint: Option<Checkpoint<'_>>,
        environment: &[OsString],
    ) -> Result<Self> {
        let is_start = checkpoint.is_none();
        let used = checkpoint.as_ref().map(|it| (it.open, it.writable));
        let (open, writable) = used.unwrap_or_default();
        let snapshot = match &checkpoint {
            Some(it) => it.snapshot,
            None => &Snapshot {
                catalog: Catalog::new(&root, environment),
                ..Snapshot::default()
            },
        };
        let (marker, mut files) = (root.history.marker(), Self::new(root));
        let open = || open.iter().copied();
        files.revalidate(open().chain(snapshot.catalog.files()).chain([&marker]));
        (files.places, files.marker) =
            (snapshot.catalog.places.clone(), Marker::read(&files.root)?);
        grants::recover(&files.root, host)?;
        let mut recovery = Recovery::new(&files.root, host, snapshot)?;
        recovery.check_before(&files.root, host, open())?;
        recovery.adopt_copies(&mut files, host)?;
        recovery.change_host(&mut files, host)?;
        let remaining = files.undo_all(host, snapshot)?;
        recovery.check_after(&files.root, host)?;
        if let Some(checkpoint) = checkpoint {
            recovery.restore_missing(&mut files, host, checkpoint.pages)?;
        }
        recovery.finish(&mut files, &snapshot.catalog)?;
        files.publish_root(host)?;
        files.adopt(snapshot, remaining);
        files.former_paths = snapshot.paths.iter().map(Into::into).collect();
        (files.former_paths).retain(|it| files.root_path.as_ref().is_some_and(|root| it != root));
        if is_start {
            files.add_staged(host)?;
        }
        files.find_backups(&mut |end| host.last_record(0..end), snapshot.log_position)?;
        let mut present = writable.to_vec();
        present.retain(|it| files.root.resolve(it).exists());
        files.save_mapped(host, present.into_iter())?;
        files.batches.raise_barrier();
        Ok(files)
    }

    /// Discards what this host has cached about `files` and their directories.
    fn revalidate<'a>(&self, files: impl Iterator<Item = &'a Location>) {
        // A directory sorts before its entries.
        for location in BTreeSet::from_iter(files.flat_map(Location::ancestors)) {
            nfs::revalidate(&self.root.resolve(&location));
        }
    }

    /// Takes over what earlier rollbacks and this one had to leave in place.
    fn adopt(&mut self, snapshot: &Snapshot, remaining: Remaining) {
        let id = |it: &Location| Some(FileId::of(&fs::metadata(self.root.resolve(it)).ok()?));
        let anchor = |it: &Location| Some((id(it)?.inode, it.clone()));
        self.anchors = snapshot.anchors.iter().filter_map(anchor).collect();
        let replay = |it: &(Location, Replay)| Some((id(&it.0)?, it.clone()));
        self.replays = snapshot.replays.iter().filter_map(replay).collect();
        let foreign = |it: &(Location, u64)| Some((id(&it.0)?, it.clone()));
        self.foreign
            .extend(snapshot.foreign.iter().filter_map(foreign));
        self.retained_directories
            .extend(snapshot.retained_directories.iter().cloned());
        for (id, appends) in remaining {
            for (_, location, bytes) in appends.into_iter().rev() {
                let new = (location, Replay::default());
                let (_, replay) = self.replays.entry(id).or_insert(new);
                replay.expect(&bytes);
            }
        }
        let shared = self.replays.keys().chain(self.foreign.keys());
        self.shared.extend(shared.map(|it| (*it, 0)));
    }

    /// Deletes all backups of a job that has ended. `previous` returns the last undo record before
    /// a position. Returns a warning if conflict copies remain.
    ///
    /// The deletions are durable if `needs_sync` is set.
    pub fn clean_up(
        root: Root,
        previous: &mut Previous<'_>,
        needs_sync: bool,
    ) -> Result<Option<String>> {
        let mut files = Self::new(root);
        files.find_backups(previous, u64::MAX)?;
        let warning = files.quarantine.finish(&files.root)?;
        Marker::remove(&files.root);
        GrantTable::remove(&files.root);
        Self::delete_final_backups(files.take_backups(u64::MAX), needs_sync);
        remove_mounted_directories(&files.root);
        Ok(warning)
    }

    /// Lists the backups that the records before position `end` refer to. For the whole log of a
    /// job that has ended, also loads the quarantine.
    fn find_backups(&mut self, previous: &mut Previous<'_>, mut end: u64) -> Result<()> {
        let is_final = end == u64::MAX;
        let (mut records, mut chunks) = (Vec::new(), Vec::new());
        while let Some((position, bytes)) = previous(end)? {
            let record = decode(&bytes)?;
            match record.change {
                Change::Renamed { .. } | Change::Copying | Change::Copied { .. } => {
                    records.push((position, record));
                }
                Change::Quarantined(offset, bytes) if is_final => {
                    chunks.push((position, offset, bytes))
                }
                _ => {}
            }
            end = position;
        }
        self.quarantine.load_chunks(chunks)?;
        let mut directories = BTreeSet::new();
        for (position, record) in records.into_iter().rev() {
            // Only the rename of a directory moves backups.
            if let Change::Renamed { from, partner } = &record.change
                && (directories.contains(from)
                    || (partner.is_some() && directories.contains(&record.file)))
            {
                for Backup { location, .. } in &mut self.backups {
                    if location.path().starts_with(from.path()) {
                        location.on_rename(from, &record.file);
                    } else if partner.is_some() {
                        location.on_rename(&record.file, from);
                    } else {
                        continue;
                    }
                    directories.extend(location.ancestors());
                }
            }
            let location = match record.change {
                Change::Copied { extract, .. } => {
                    self.backups.retain(|it| it.location != extract.backup);
                    extract.backup
                }
                _ if record.file.is_backup() => record.file,
                _ => continue,
            };
            directories.extend(location.ancestors());
            self.backups.push(Backup::new(position, location, None));
        }
        self.revalidate(self.backups.iter().map(|it| &it.location));
        for it in &mut self.backups {
            let metadata = fs::symlink_metadata(self.root.resolve(&it.location)).ok();
            *it = Backup::new(it.position, it.location.clone(), metadata.as_ref());
        }
        Ok(())
    }
}
