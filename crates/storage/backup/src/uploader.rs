//! One backup round: compare the location with the data directory, upload what is missing, and
//! expire old backups. Every round lists the location again, because objects can disappear at any
//! time, for example through a bucket's lifecycle rule.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::time::{Duration, Instant};

use plurix_server::shards::{ShardReader, required_shards};
use plurix_store::{CheckpointDescriptor, Inspector, RealDisk, ShardFile, StoreError};
use plurix_wire::message::shards::ShardRef;

use crate::catalog::{
    self, BackupName, Position, file_object_name, find_shard, position, shard_prefix,
};
use crate::objects::Target;
use crate::timeline::{self, Timeline};
use crate::{BackupError, BackupEvent, BackupOptions};

/// Pause before the next attempt to back up a checkpoint whose data is unavailable.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Uploads and expires backups, and holds the state that is kept from one backup round to the next.
pub(crate) struct Uploader {
    target: Target,
    timeline: Timeline,
    /// The retained backups of this timeline, remembered so that they can be uploaded again.
    retained: BTreeMap<Position, CheckpointDescriptor>,
}

/// The objects of this timeline that the location holds, with their lengths in bytes.
struct Listing {
    descriptions: BTreeMap<BackupName, u64>,
    /// The checkpoint files and the shards.
    files: BTreeMap<String, u64>,
    highest_timeline: u64,
}

impl Uploader {
    /// Finds the timeline of the data directory in the location, or starts a new one.
    pub(crate) fn start(
        options: &BackupOptions,
        target: Target,
        newest: &CheckpointDescriptor,
    ) -> Result<Self, BackupError> {
        let local = |source| local_error(options, source);
        let stored_id = timeline::load_id(&options.dir).map_err(local)?;
        let names = catalog::list_names(&target)?;
        let mut own = Vec::new();
        for &name in names.keys() {
            let backup = catalog::read(&target, name)?;
            let description = backup.and_then(|backup| backup.description);
            let found = description.as_ref().map(CheckpointDescriptor::cluster);
            if let Some(found) = found.filter(|found| *found != newest.cluster()) {
                let (location, expected) = (&options.location, newest.cluster());
                return Err(BackupError::Refused(format!(
                    "{location} holds backups of cluster {found}, not {expected}; choose another \
                     location"
                )));
            }
            if Some(name.timeline.id) == stored_id {
                own.push((name, description));
            }
        }
        // Start a new timeline if the data directory is older than its own backups or contradicts
        // them. This happens when it is reset to a file system snapshot, which keeps the timeline
        // id.
        let has_forked = own.iter().any(|(name, description)| {
            let differs = |it: &CheckpointDescriptor| {
                it.checkpoint().taken_at_ms != newest.checkpoint().taken_at_ms
            };
            name.position > position(newest)
                || name.position == position(newest) && description.as_ref().is_some_and(differs)
        });
        if has_forked {
            own.clear();
        }
        let timeline = match own.last() {
            Some((name, _)) => name.timeline,
            None => Timeline {
                number: timeline::highest_number(names.keys()).saturating_add(1),
                id: match stored_id {
                    Some(id) if !has_forked => id,
                    _ => timeline::create_id(&options.dir).map_err(local)?,
                },
            },
        };
        let mut retained = BTreeMap::new();
        for (name, description) in own {
            match description {
                Some(description) => drop(retained.insert(name.position, description)),
                // Remove the unreadable description of the latest checkpoint, so that it is
                // uploaded again.
                None if name.position == position(newest) => target.remove(&name.object_name())?,
                None => {}
            }
        }
        Ok(Self {
            target,
            timeline,
            retained,
        })
    }

    /// Backs up the latest checkpoint, repairs the retained backups, and expires the others.
    pub(crate) fn run_round(
        &mut self,
        options: &BackupOptions,
        shards: &mut ShardReader,
        notify: &mut dyn FnMut(BackupEvent),
    ) -> Result<(), BackupError> {
        let mut listing = self.list()?;
        notify(self.newest_complete(&listing));
        let missing = self.all_missing(&listing);

        // The page server prunes checkpoints concurrently, and the leader does not retain the
        // shards of a follower's checkpoints. A newer checkpoint solves both.
        let mut first_failure = None;
        let uploaded = loop {
            match self.upload_latest(options, shards, &mut listing) {
                Err(error)
                    if error.is_unavailable()
                        && first_failure.get_or_insert_with(Instant::now).elapsed()
                            < options.timeout =>
                {
                    std::thread::sleep(RETRY_DELAY);
                }
                uploaded => break uploaded,
            }
        };
        notify(self.newest_complete(&listing));
        uploaded?;
        let local = Inspector::open(&RealDisk::new(&options.dir))?;
        for backup in Vec::from_iter(self.retained.values().rev().cloned()) {
            match self.upload(options, &backup, &local, shards, &mut listing) {
                Err(error) if error.is_unavailable() => {}
                repaired => repaired?,
            }
        }
        let repaired = missing.difference(&self.all_missing(&listing)).count() as u64;
        if repaired > 0 {
            notify(BackupEvent::Repaired(repaired));
        }
        let incomplete = self.retained.values();
        let incomplete = incomplete.filter(|it| !self.missing(it, &listing).is_empty());
        notify(BackupEvent::Incomplete(incomplete.count() as u64));
        self.expire(options.keep.max(1), &listing)
    }

    fn list(&self) -> Result<Listing, BackupError> {
        let mut descriptions = catalog::list_names(&self.target)?;
        let highest_timeline =
            timeline::highest_number(descriptions.keys()).max(self.timeline.number);
        descriptions.retain(|name, _| name.timeline == self.timeline);
        let mut files = catalog::list_files(&self.target)?;
        files.retain(|name, _| catalog::is_in_timeline(name, self.timeline));
        Ok(Listing {
            descriptions,
            files,
            highest_timeline,
        })
    }

    /// Identifies the objects of a backup that are absent or have the wrong length.
    fn missing(&self, backup: &CheckpointDescriptor, listing: &Listing) -> Vec<String> {
        let files = backup.files();
        let files = files.map(|file| (file_object_name(self.timeline, &file), file.bytes));
        let files = files.filter(|(name, bytes)| listing.files.get(name) != Some(bytes));
        let mut missing: Vec<_> = files.map(|(name, _)| name).collect();
        let shards = self.missing_shards(backup, listing).into_iter();
        missing.extend(shards.map(|shard| shard_prefix(self.timeline, shard)));
        let found = listing.description(position(backup));
        if found.is_none_or(|(_, bytes)| bytes != backup.encode().len() as u64) {
            missing.push(format!("{:?}", position(backup)));
        }
        missing
    }

    /// Identifies the [missing](Self::missing) objects of all retained backups.
    fn all_missing(&self, listing: &Listing) -> BTreeSet<String> {
        let backups = self.retained.values();
        backups.flat_map(|it| self.missing(it, listing)).collect()
    }

    fn missing_shards(&self, backup: &CheckpointDescriptor, listing: &Listing) -> Vec<ShardRef> {
        let is_missing = |it: &ShardRef| find_shard(&listing.files, self.timeline, *it).is_err();
        backup.shards.iter().copied().filter(is_missing).collect()
    }

    fn newest_complete(&self, listing: &Listing) -> BackupEvent {
        let mut backups = self.retained.values().rev();
        let newest = backups.find(|backup| self.missing(backup, listing).is_empty());
        BackupEvent::Newest(newest.map(|backup| backup.checkpoint().clone()))
    }

    /// Uploads the missing objects of the data directory's latest checkpoint.
    fn upload_latest(
        &mut self,
        options: &BackupOptions,
        shards: &mut ShardReader,
        listing: &mut Listing,
    ) -> Result<(), BackupError> {
        let local = Inspector::open(&RealDisk::new(&options.dir))?;
        let mut latest = local.describe(None)?;
        match self.retained.get(&position(&latest)) {
            Some(uploaded) => latest = uploaded.clone(),
            None => latest.shards = required_shards(&local, latest.checkpoint().id)?,
        }
        self.upload(options, &latest, &local, shards, listing)
    }

    /// Uploads the missing objects of `backup`. Fails with an error that
    /// [`is_unavailable`](BackupError::is_unavailable) if the page servers no longer have them all.
    fn upload(
        &mut self,
        options: &BackupOptions,
        backup: &CheckpointDescriptor,
        local: &Inspector,
        shards: &mut ShardReader,
        listing: &mut Listing,
    ) -> Result<(), BackupError> {
        if self.missing(backup, listing).is_empty() {
            return Ok(());
        }
        let missing_shards = self.missing_shards(backup, listing);
        shards.pin(&missing_shards)?;
        let id = backup.checkpoint().id;
        let checkpoints = local.checkpoints().iter();
        let mut available = BTreeSet::new();
        for description in checkpoints.filter_map(|it| local.describe(Some(it.id)).ok()) {
            available.extend(description.files());
        }
        // Open all files before uploading, so that they stay readable if the page server prunes
        // them.
        let mut opened = Vec::new();
        for checkpoint_file in backup.files() {
            let name = file_object_name(self.timeline, &checkpoint_file);
            if listing.files.get(&name) == Some(&checkpoint_file.bytes) {
                continue;
            }
            if !available.contains(&checkpoint_file) {
                return Err(StoreError::Removed(id).into());
            }
            match File::open(local.file_path(checkpoint_file.id)) {
                Ok(file) => opened.push((name, file, checkpoint_file.bytes)),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    let now = Inspector::open(&RealDisk::new(&options.dir))?.describe(None)?;
                    let is_pruned = now.files().all(|needed| needed != checkpoint_file);
                    if is_pruned {
                        return Err(StoreError::Removed(id).into());
                    }
                    return Err(local_error(options, error));
                }
                Err(error) => return Err(local_error(options, error)),
            }
        }
        for shard in missing_shards {
            let ShardFile {
                mut file, bytes, ..
            } = shards.open(shard)?;
            let name = format!("{}{bytes}", shard_prefix(self.timeline, shard));
            self.target.put(&name, &mut file, bytes)?;
            listing.files.insert(name, bytes);
        }
        for (name, mut file, bytes) in opened {
            self.target.put(&name, &mut file, bytes)?;
            listing.files.insert(name, bytes);
        }
        let (position, encoded) = (position(backup), backup.encode());
        let (found, bytes) = (listing.description(position), encoded.len() as u64);
        if found.is_none_or(|(_, found)| found != bytes) {
            let new = BackupName {
                timeline: self.timeline,
                position,
                highest_seen: listing.highest_timeline,
            };
            let name = found.map_or(new, |(name, _)| name);
            self.target
                .put(&name.object_name(), &mut &encoded[..], bytes)?;
            listing.descriptions.insert(name, bytes);
        }
        self.retained.insert(position, backup.clone());
        Ok(())
    }

    /// Retains the latest `count` complete backups of this timeline. Incomplete ones remain while
    /// they are among the latest `count`, in case an operator can recover their objects.
    fn expire(&mut self, count: usize, listing: &Listing) -> Result<(), BackupError> {
        let complete = self.retained.iter().rev();
        let complete = complete.filter(|(_, backup)| self.missing(backup, listing).is_empty());
        let mut kept = newest_distinct(complete.map(|(position, _)| *position), count);
        let listed = listing.descriptions.keys().rev().map(|name| name.position);
        kept.extend(newest_distinct(listed, count));
        for name in listing.descriptions.keys() {
            if !kept.contains(&name.position) {
                self.target.remove(&name.object_name())?;
            }
        }
        self.retained.retain(|position, _| kept.contains(position));
        if self.retained.len() < kept.len() {
            // Keep all files, because an unreadable description may refer to any of them.
            return Ok(());
        }
        let needed = self.retained.values().flat_map(CheckpointDescriptor::files);
        let needed = needed.map(|it| file_object_name(self.timeline, &it));
        let shards = self.retained.values().flat_map(|it| &it.shards);
        let shards = shards.filter_map(|it| find_shard(&listing.files, self.timeline, *it).ok());
        let needed: BTreeSet<_> = needed.chain(shards).collect();
        let mut unneeded = listing.files.keys().filter(|name| !needed.contains(*name));
        unneeded.try_for_each(|name| self.target.remove(name))
    }
}

impl Listing {
    fn description(&self, position: Position) -> Option<(BackupName, u64)> {
        let mut all = self.descriptions.iter();
        let (name, bytes) = all.find(|(name, _)| name.position == position)?;
        Some((*name, *bytes))
    }
}

/// Returns the first `count` of `positions` that have distinct checkpoint numbers. Each restart of
/// the page server uploads the latest checkpoint again under a new term. Counting those duplicates
/// would let a crash loop expire the backups of older checkpoints.
fn newest_distinct(positions: impl Iterator<Item = Position>, count: usize) -> BTreeSet<Position> {
    let mut seen = BTreeSet::new();
    let distinct = positions.filter(|[_, _, checkpoint]| seen.insert(*checkpoint));
    distinct.take(count).collect()
}

fn local_error(options: &BackupOptions, source: io::Error) -> BackupError {
    let path = options.dir.clone();
    BackupError::Local { path, source }
}
