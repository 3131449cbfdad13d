//! The backups in a location: how objects are named, and which backups are complete.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use plurix_store::{CheckpointDescriptor, CheckpointFileInfo};
use plurix_wire::message::shards::ShardRef;

use crate::BackupError;
use crate::objects::Target;
use crate::timeline::Timeline;

const FILES_FOLDER: &str = "images";
const SHARDS_FOLDER: &str = "shards";
pub(crate) const DESCRIPTIONS_FOLDER: &str = "checkpoints";

/// Orders the backups of one timeline: generation, term and checkpoint number.
pub(crate) type Position = [u64; 3];

pub(crate) fn position(description: &CheckpointDescriptor) -> Position {
    let (generation, term) = description.newest_generation_and_term();
    let id = description.checkpoint().id.0;
    [generation.0.into(), term.0, id.into()]
}

/// The fields encoded in the name of a description, the object that lists a backup's files. The
/// name identifies the backup even if the object's contents are corrupt.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct BackupName {
    pub(crate) timeline: Timeline,
    pub(crate) position: Position,
    /// The highest timeline number in the backup location when this backup was uploaded. Used to
    /// detect a timeline that was still written to after a newer one had started.
    pub(crate) highest_seen: u64,
}

impl BackupName {
    /// Parses the name of a description. Returns `None` for an object that Plurix did not write.
    pub(crate) fn parse(object: &str) -> Option<Self> {
        let rest = object.strip_prefix(DESCRIPTIONS_FOLDER)?;
        let fields: Vec<_> = rest.strip_prefix('/')?.split('-').collect();
        let [number, timeline, generation, term, id, seen] = fields[..] else {
            return None;
        };
        let timeline = Timeline {
            number: number.strip_prefix('t')?.parse().ok()?,
            id: u64::from_str_radix(timeline, 16).ok()?,
        };
        let [generation, term, id] = [generation, term, id].map(|field| field.parse().ok());
        let name = Self {
            timeline,
            position: [generation?, term?, id?],
            highest_seen: seen.parse().ok()?,
        };
        (name.object_name() == object).then_some(name)
    }

    pub(crate) fn object_name(&self) -> String {
        let [generation, term, checkpoint] = self.position;
        let position = format!("{generation:010}-{term:010}-{checkpoint:010}");
        let (Timeline { number, id }, seen) = (self.timeline, self.highest_seen);
        format!("{DESCRIPTIONS_FOLDER}/t{number:06}-{id:016x}-{position}-{seen:06}")
    }
}

/// The name prefix of a timeline's checkpoint files. Timelines share no files, so retention in one
/// cannot damage another.
fn file_prefix(timeline: Timeline) -> String {
    format!("{FILES_FOLDER}/t{:016x}-", timeline.id)
}

pub(crate) fn file_object_name(timeline: Timeline, file: &CheckpointFileInfo) -> String {
    let prefix = file_prefix(timeline);
    format!("{prefix}{:010}-{:08x}", file.id.0, file.checksum)
}

/// The name of a shard's object without its last field, which is the object's length. A description
/// cannot record the length, because a repair may upload a copy that has a different one.
pub(crate) fn shard_prefix(timeline: Timeline, shard: ShardRef) -> String {
    let (timeline, ShardRef { id, checksum }) = (timeline.id, shard);
    format!("{SHARDS_FOLDER}/t{timeline:016x}-{id}-{checksum:016x}-")
}

/// Returns the name of the object in `files` that holds `shard`, or the problem if there is no such
/// object of the right length.
pub(crate) fn find_shard(
    files: &BTreeMap<String, u64>,
    timeline: Timeline,
    shard: ShardRef,
) -> Result<String, String> {
    let prefix = shard_prefix(timeline, shard);
    let mut problem = format!("{prefix}* is missing");
    let candidates = files.range(prefix.clone()..);
    for (name, bytes) in candidates.take_while(|(name, _)| name.starts_with(&prefix)) {
        if name[prefix.len()..] == bytes.to_string() {
            return Ok(name.clone());
        }
        problem = format!("{name} is damaged: it has {bytes} bytes");
    }
    Err(problem)
}

/// Lists the checkpoint files and shards of all timelines, with their lengths in bytes.
pub(crate) fn list_files(target: &Target) -> Result<BTreeMap<String, u64>, BackupError> {
    let mut files = target.list(FILES_FOLDER)?;
    files.append(&mut target.list(SHARDS_FOLDER)?);
    Ok(files)
}

/// Returns whether the checkpoint file or shard `name` belongs to `timeline`.
pub(crate) fn is_in_timeline(name: &str, timeline: Timeline) -> bool {
    name.starts_with(&file_prefix(timeline))
        || name.starts_with(&format!("{SHARDS_FOLDER}/t{:016x}-", timeline.id))
}

/// One backed-up checkpoint.
#[derive(Debug, Clone)]
pub struct Backup {
    pub(crate) name: BackupName,
    /// The checkpoint and its files, or `None` if the description is unreadable.
    pub description: Option<CheckpointDescriptor>,
    /// Why the backup cannot be restored; empty if no problem was found.
    pub problems: Vec<String>,
}

impl Backup {
    /// The timeline that the backup belongs to.
    #[must_use]
    pub fn timeline(&self) -> Timeline {
        self.name.timeline
    }

    /// The checkpoint's number, which is unique only within the timeline.
    #[must_use]
    pub fn checkpoint(&self) -> u64 {
        self.name.position[2]
    }
}

/// Lists the name and the length in bytes of each backup's description object, oldest first.
pub(crate) fn list_names(target: &Target) -> Result<BTreeMap<BackupName, u64>, BackupError> {
    let objects = target.list(DESCRIPTIONS_FOLDER)?.into_iter();
    let names = objects.filter_map(|(object, bytes)| Some((BackupName::parse(&object)?, bytes)));
    Ok(names.collect())
}

/// Downloads the description object of the backup `name`. Returns `None` if it no longer exists.
pub(crate) fn read(target: &Target, name: BackupName) -> Result<Option<Backup>, BackupError> {
    let mut bytes = Vec::new();
    match target.objects.get(&name.object_name(), &mut bytes) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        read => read.map_err(|error| target.wrap_error(error))?,
    }
    let (description, problems) =
        match CheckpointDescriptor::decode(&bytes, Path::new(&name.object_name())) {
            Ok(description) => (Some(description), Vec::new()),
            Err(error) => (None, vec![error.to_string()]),
        };
    Ok(Some(Backup {
        name,
        description,
        problems,
    }))
}

/// Lists all backups, oldest first, and checks that their checkpoint files and shards exist with
/// the right lengths.
pub(crate) fn list(target: &Target) -> Result<Vec<Backup>, BackupError> {
    let mut backups = Vec::new();
    for name in list_names(target)?.into_keys() {
        backups.extend(read(target, name)?);
    }
    // List the checkpoint files last. They are uploaded before their description, so a backup that
    // is being uploaded does not appear incomplete.
    let files = list_files(target)?;
    for backup in &mut backups {
        let description = backup.description.iter();
        for file in description.flat_map(CheckpointDescriptor::files) {
            let (name, expected) = (file_object_name(backup.name.timeline, &file), file.bytes);
            backup.problems.extend(match files.get(&name) {
                None => Some(format!("{name} is missing")),
                Some(&bytes) => (bytes != expected)
                    .then(|| format!("{name} is damaged: it has {bytes} of {expected} bytes")),
            });
        }
        for &shard in backup.description.iter().flat_map(|it| &it.shards) {
            let found = find_shard(&files, backup.name.timeline, shard);
            backup.problems.extend(found.err());
        }
    }
    drop_expired(target, &mut backups)?;
    Ok(backups)
}

/// Removes from `backups` those that a running page server has expired since they were listed.
/// Their missing files would otherwise be reported as problems.
pub(crate) fn drop_expired(target: &Target, backups: &mut Vec<Backup>) -> Result<(), BackupError> {
    if backups.iter().any(|backup| !backup.problems.is_empty()) {
        let names = list_names(target)?;
        backups.retain(|backup| backup.problems.is_empty() || names.contains_key(&backup.name));
    }
    Ok(())
}
