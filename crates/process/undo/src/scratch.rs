//! Keeps the undo information of permanent files out of scratch space, which may be deleted.
//!
//! A file that is renamed into scratch space leaves a *spare* copy behind. Changes to a file with
//! hard links on both sides are logged under its *anchor*, a name outside scratch space.

use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use rustix::fs::OFlags;

use crate::access::{create_private, open_as_owner};
use crate::error::Result;
use crate::{Backup, Change, FileId, Files, Host, Location, Unsynced, backups};

impl Files {
    /// Makes spares of `from` and its descendants if renaming it `to` moves it into scratch space.
    pub(super) fn make_spares(
        &mut self,
        host: &mut dyn Host,
        from: &Location,
        to: &Location,
    ) -> Result<()> {
        let device =
            |it: &Location| Some(self.root.resolve(&it.sibling("")).metadata().ok()?.dev());
        if !self.places.is_scratch(to) || self.places.is_scratch(from) || device(from) != device(to)
        {
            return Ok(());
        }
        let (mut pending, mut records, mut paths) = (vec![from.clone()], Vec::new(), Vec::new());
        while let Some(file) = pending.pop() {
            let source = self.root.resolve(&file);
            let Ok(metadata) = fs::symlink_metadata(&source) else {
                continue;
            };
            if metadata.is_dir()
                && let Ok(entries) = fs::read_dir(&source)
            {
                pending.extend(entries.flatten().map(|it| file.child(&it.file_name())));
            }
            let (id, backup) = (FileId::of(&metadata), Self::backup_name(from));
            if self.changed.get(&id).is_some_and(|it| it.is_new) {
                continue;
            }
            let position = self.log(host, &backup, None, Change::Copying)?;
            let path = self.root.resolve(&backup);
            let Ok(copy) = duplicate(&source, &metadata, &path) else {
                backups::delete(&path);
                let mode = metadata.mode();
                records.push((file, id, Change::Lost { mode }));
                continue;
            };
            let spare = FileId::of(&copy);
            if spare == id {
                self.anchors.insert(id.inode, backup.clone());
                self.changed
                    .entry(id)
                    .and_modify(|it| it.location = backup.clone());
            }
            self.backups
                .push(Backup::new(position, backup.clone(), Some(&copy)));
            records.push((file, id, Change::Spare { backup, spare }));
            paths.push(path);
        }
        Unsynced::new(paths.into_iter()).sync()?;
        self.sync_directory_of(from)?;
        // The rollback restores a directory before its entries.
        for (file, id, change) in records.into_iter().rev() {
            self.log(host, &file, Some(id), change)?;
        }
        Ok(())
    }

    pub(super) fn anchor(&self, id: FileId) -> Option<&Location> {
        let id_at = |it| Some(FileId::of(&self.root.resolve(it).symlink_metadata().ok()?));
        let anchor = self.anchors.get(&id.inode);
        anchor.filter(|it| id_at(it) == Some(id))
    }
}

/// Copies one entry. A hard link would be visible: `gzip` rejects a file that has several.
fn duplicate(source: &Path, metadata: &Metadata, target: &Path) -> io::Result<Metadata> {
    if metadata.is_dir() {
        fs::create_dir(target)?;
        fs::set_permissions(target, metadata.permissions())?;
    } else if metadata.is_file() && metadata.nlink() == 1 {
        let mut copy = create_private(target)?;
        io::copy(&mut open_as_owner(source, OFlags::NOFOLLOW)?, &mut copy)?;
        copy.set_modified(metadata.modified()?)?;
        copy.set_permissions(fs::Permissions::from_mode(metadata.mode() & 0o777))?;
    } else {
        fs::hard_link(source, target)?;
    }
    fs::symlink_metadata(target)
}
