//! Timelines keep the backups of a restored heap apart from those of the heap that it replaced.
//!
//! Generations, terms and checkpoint numbers cannot do that: two directories restored from one
//! backup reuse the same values. Each data directory therefore stores a random timeline id. A
//! restored directory has none, so its first upload starts a timeline with the next free number.
//! No decision depends on a clock.

use std::collections::BTreeSet;
use std::fmt;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;
use std::str::FromStr;

use plurix_store::TIMELINE_FILE;
use plurix_wire::envelope::{Format, FormatError};

use crate::catalog::BackupName;
use crate::{Backup, BackupError};

const FORMAT: Format = Format::new("backup timeline", 1);

/// The sequence of backups that one data directory has written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Timeline {
    /// Counts the timelines of a location in the order in which they started, from 1.
    pub number: u64,
    /// A random id, which distinguishes timelines that started concurrently and took the same
    /// number.
    pub id: u64,
}

impl fmt::Display for Timeline {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (id {:016x})", self.number, self.id)
    }
}

/// Identifies a timeline by its number, or by its id of 16 hexadecimal digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TimelineChoice {
    /// Matches [`Timeline::number`].
    Number(u64),
    /// Matches [`Timeline::id`].
    Id(u64),
}

impl FromStr for TimelineChoice {
    type Err = std::num::ParseIntError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text.len() == 16 {
            return u64::from_str_radix(text, 16).map(Self::Id);
        }
        text.parse().map(Self::Number)
    }
}

/// Narrows down the backups of a location. The default matches all of them.
#[derive(Debug, Clone, Copy, Default)]
pub struct Selection {
    /// Only backups of this timeline.
    pub timeline: Option<TimelineChoice>,
    /// Only backups of the checkpoint with this number.
    pub checkpoint: Option<u64>,
}

impl Selection {
    /// Whether `backup` is selected.
    #[must_use]
    pub fn matches(&self, backup: &Backup) -> bool {
        let in_timeline = self.timeline.is_none_or(|choice| match choice {
            TimelineChoice::Number(number) => backup.timeline().number == number,
            TimelineChoice::Id(id) => backup.timeline().id == id,
        });
        in_timeline && self.checkpoint.is_none_or(|id| backup.checkpoint() == id)
    }

    /// Chooses the backup to restore from `backups`, which are ordered oldest first.
    ///
    /// # Errors
    /// If no backup matches, or if the candidates belong to heaps that have diverged and none of
    /// them has clearly replaced the others.
    pub fn choose<'a>(&self, backups: &'a [Backup]) -> Result<&'a Backup, BackupError> {
        let matching: Vec<_> = backups.iter().filter(|it| self.matches(it)).collect();
        let Some(&newest) = matching.last() else {
            return Err(self.no_match(backups));
        };
        let timeline = newest.timeline();
        let is_conflicting = |other: &&Backup| match self.checkpoint {
            // Backups with equal timestamps hold the same checkpoint, so they do not conflict. This
            // happens because a restored directory uploads its checkpoint again in a new timeline.
            Some(_) => taken_at_ms(other).is_none() || taken_at_ms(other) != taken_at_ms(newest),
            None => other.name.highest_seen >= timeline.number,
        };
        let others = matching.iter().copied();
        let others = others.filter(|other| other.timeline() != timeline);
        let conflicting = others.filter(is_conflicting).map(Backup::timeline);
        let mut conflicting = BTreeSet::from_iter(conflicting);
        if !conflicting.is_empty() {
            conflicting.insert(timeline);
            let timelines =
                Vec::from_iter(conflicting.iter().map(Timeline::to_string)).join(" and ");
            return Err(BackupError::Refused(match self.checkpoint {
                Some(checkpoint) => format!(
                    "checkpoint {checkpoint} differs between timelines {timelines}; choose one \
                     with --timeline-id"
                ),
                None => format!(
                    "the newest backup is ambiguous: timelines {timelines} have diverged and were \
                     written concurrently; compare them with --list and choose one with \
                     --timeline-id"
                ),
            }));
        }
        // Prefer an intact backup if this checkpoint was backed up several times, but never fall
        // back to an older checkpoint.
        let mut same = matching.iter().rev().filter(|it| {
            it.checkpoint() == newest.checkpoint() && taken_at_ms(it) == taken_at_ms(newest)
        });
        Ok(same.find(|it| it.problems.is_empty()).unwrap_or(&newest))
    }

    pub(crate) fn no_match(&self, backups: &[Backup]) -> BackupError {
        let checkpoint = self.checkpoint;
        let mut wanted = checkpoint.map_or("any checkpoint".into(), |n| format!("checkpoint {n}"));
        match self.timeline {
            Some(TimelineChoice::Number(number)) => wanted += &format!(" in timeline {number}"),
            Some(TimelineChoice::Id(id)) => wanted += &format!(" in timeline {id:016x}"),
            None => {}
        }
        let backups = backups.len();
        BackupError::Refused(format!(
            "found no backup of {wanted} ({backups} backups in all; --list shows them)"
        ))
    }
}

fn taken_at_ms(backup: &Backup) -> Option<u64> {
    Some(backup.description.as_ref()?.checkpoint().taken_at_ms)
}

/// The highest timeline number among `names`, or 0.
pub(crate) fn highest_number<'a>(names: impl IntoIterator<Item = &'a BackupName>) -> u64 {
    let numbers = names.into_iter().map(|name| name.timeline.number);
    numbers.max().unwrap_or_default()
}

/// Reads the timeline id of a data directory. A missing or corrupt file starts a new timeline.
pub(crate) fn load_id(dir: &Path) -> io::Result<Option<u64>> {
    match fs::read(dir.join(TIMELINE_FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        bytes => match FORMAT.payload(&bytes?) {
            Ok(id) => Ok(u64::from_str_radix(String::from_utf8_lossy(id).trim(), 16).ok()),
            Err(FormatError::Damaged(_)) => Ok(None),
            Err(error) => Err(io::Error::other(error)),
        },
    }
}

/// Gives a data directory a new timeline id, durably.
pub(crate) fn create_id(dir: &Path) -> io::Result<u64> {
    let id = getrandom::u64()?;
    let mut file = plurix_sys::private::create(&dir.join(TIMELINE_FILE))?;
    file.write_all(&FORMAT.wrap(format!("{id:016x}\n").as_bytes()))?;
    file.sync_all()?;
    File::open(dir)?.sync_all()?;
    Ok(id)
}
