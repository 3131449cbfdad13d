//! Returns the program's files to their state at a checkpoint.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;

use super::backups::Backup;
use super::{Change, FileId, Files, Location, Record, Root, Snapshot, nfs};
use crate::error::{Context as _, Error, Result};
use crate::tracer::Host;
use crate::{Image, Replay};

type Previous<'a> = dyn FnMut(u64) -> Result<Option<(u64, Vec<u8>)>> + 'a;

/// For each file, the appends that cannot be removed, newest first: the position of the record, the
/// location of the file, and the bytes.
pub(super) type Remaining = BTreeMap<FileId, Vec<(u64, Location, Vec<u8>)>>;

pub(super) fn decode(bytes: &[u8]) -> Result<Record> {
    postcard::from_bytes(bytes)
        .map_err(io::Error::other)
        .context("decode an undo record")
}

impl Files {
    /// Returns the files to their state at the checkpoint of `image`, or at the start of the job.
    ///
    /// # Errors
    /// [`Error::Incompatible`], without any change, if this host does not see the files.
    pub fn roll_back(root: Root, host: &mut dyn Host, image: Option<&Image>) -> Result<Self> {
        let empty = Snapshot::default();
        let snapshot = image.map_or(&empty, Image::files);
        let mut files = Self::new(root);
        files.revalidate(
            image
                .into_iter()
                .flat_map(Image::open_files)
                .chain(snapshot.witnesses.values()),
        );
        files.check_reachable(host, snapshot, image)?;
        let remaining = files.undo_all(host, snapshot)?;
        files.publish_root(host)?;
        files.adopt(snapshot, remaining);
        if image.is_some_and(Image::has_locks) {
            let text = "the program's file locks were released by the failure, so other processes \
                        may have held them since";
            host.warn(text.to_owned());
        }
        for file in image.into_iter().flat_map(Image::input_files) {
            if file.is_modified(&files.root) {
                let name = files.root.describe(&file.location);
                host.warn(format!(
                    "{name}, which the program is reading, was modified after the checkpoint"
                ));
            }
        }
        files.find_backups(&mut |end| host.last_record(0..end), snapshot.log_position)?;
        files.check_witnesses(host, snapshot);
        let mapped = image.into_iter().flat_map(Image::writable_files);
        let present: Vec<_> = mapped
            .filter(|it| files.root.resolve(it).exists())
            .collect();
        files.save_mapped(host, present.into_iter())?;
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
        let replays = snapshot
            .replays
            .iter()
            .filter_map(|it| Some((id(&it.0)?, it.clone())));
        self.replays.extend(replays);
        self.foreign.extend(
            snapshot
                .foreign
                .iter()
                .filter_map(|it| Some((id(it)?, it.clone()))),
        );
        self.retained_directories
            .extend(snapshot.retained_directories.iter().cloned());
        for (id, appends) in remaining {
            for (_, location, bytes) in appends.into_iter().rev() {
                let (_, replay) = self
                    .replays
                    .entry(id)
                    .or_insert((location, Replay::default()));
                replay.expect(&bytes);
            }
        }
        self.shared
            .extend(self.replays.keys().chain(self.foreign.keys()));
    }

    /// Checks that this host sees the job's files. A rollback skips files that are missing, and
    /// could not be repeated on the right host.
    fn check_reachable(
        &self,
        host: &mut dyn Host,
        snapshot: &Snapshot,
        image: Option<&Image>,
    ) -> Result<()> {
        let open = image.into_iter().flat_map(Image::open_files);
        let mut missing: Vec<_> = open.filter(|it| !self.root.resolve(it).exists()).collect();
        let mut uses_root = snapshot
            .witnesses
            .values()
            .any(|it| it.path().is_relative());
        let mut end = u64::MAX;
        while (self.root.is_unrelated || !missing.is_empty())
            && let Some((position, bytes)) = host.last_record(snapshot.log_position..end)?
        {
            let record = decode(&bytes)?;
            if let Change::Renamed { from, .. } = &record.change {
                missing.retain(|it| !it.path().starts_with(from.path()));
            }
            uses_root |= record.file.path().is_relative();
            end = position;
        }
        if uses_root && self.root.is_unrelated {
            return Err(Error::Incompatible(
                "this host does not see the directory in which the job has written files; if it \
                 was moved, resume the job from its new location, and otherwise put it on a file \
                 system that all hosts share"
                    .to_owned(),
            ));
        }
        missing.first().map_or(Ok(()), |it| {
            Err(self.root.unavailable(it, "it does not exist"))
        })
    }

    /// Deletes all backups of a job that has ended. `previous` returns the last undo record before
    /// a position.
    pub fn clean_up(root: Root, previous: &mut Previous<'_>) -> Result<()> {
        let mut files = Self::new(root);
        files.find_backups(previous, u64::MAX)?;
        Self::delete_backups(files.take_backups(u64::MAX));
        Ok(())
    }

    /// Lists the backups that the records before position `end` refer to.
    fn find_backups(&mut self, previous: &mut Previous<'_>, mut end: u64) -> Result<()> {
        let mut records = Vec::new();
        while let Some((position, bytes)) = previous(end)? {
            let record = decode(&bytes)?;
            if let Change::Renamed { .. } | Change::Copying | Change::Copied { .. } = record.change
            {
                records.push((position, record));
            }
            end = position;
        }
        let mut directories = BTreeSet::new();
        for (position, record) in records.into_iter().rev() {
            // Only the rename of a directory moves backups.
            if let Change::Renamed { from, .. } = &record.change
                && directories.contains(from)
            {
                self.backups
                    .iter_mut()
                    .for_each(|it| it.location.on_rename(from, &record.file));
                let moved = self
                    .backups
                    .iter()
                    .filter(|it| it.location.path().starts_with(record.file.path()));
                directories.extend(moved.flat_map(|it| it.location.ancestors()));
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

    /// Warns if output from before the checkpoint is missing, for example on a host's own disk.
    fn check_witnesses(&mut self, host: &mut dyn Host, snapshot: &Snapshot) {
        for (directory, file) in &snapshot.witnesses {
            if fs::symlink_metadata(self.root.resolve(file)).is_ok() {
                self.witnesses.insert(directory.clone(), file.clone());
            } else {
                host.warn(format!(
                    "{} was written before the checkpoint, but is missing now; unless it was moved \
                     on purpose, its directory is not shared between the hosts",
                    self.root.describe(file)
                ));
            }
        }
    }
}
