//! Decides what a rollback does with each object, without changing anything (invariants 3, 4, 6).

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::ErrorKind;
use std::time::{Duration, Instant};

use rustix::fs::OFlags;

use super::Context;
use super::scan::{Occupant, Scan, missing_backup};
use crate::access::open;
use crate::backup::Source;
use crate::inventory::Recovery;
use crate::log::change_set::{Access, Author, Node, NodeId, Place};
use crate::log::record::Leftovers;
use crate::output_files::MESSAGE_PREFIX;
use crate::policy::SharedPaths;
use crate::{Creation, Location, OnConflict, RangeSet, Result, Stat, nfs, sys};

/// An NFS 4 server keeps the locks of a failed client for up to two lease periods of 90 s.
const REMOTE_LOCK_TIMEOUT: Duration = Duration::from_secs(240);
/// Maximum size of the messages of Plurix that a rollback moves within an output file.
const MESSAGE_BYTES_MAX: u64 = 1 << 20;

/// How other processes on this host use a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Users {
    None,
    Readers,
    Writers,
}

impl Users {
    /// Examines a file that only `file` has open in this process. If there are no other users,
    /// new ones must wait until `file` is closed.
    pub(super) fn of(file: &File) -> Self {
        let is_refused = |is_exclusive| {
            sys::lease(file, is_exclusive).is_err_and(|it| it.kind() == ErrorKind::WouldBlock)
        };
        if nfs::is_remote(file) || !is_refused(true) {
            Self::None
        } else if is_refused(false) {
            Self::Writers
        } else {
            Self::Readers
        }
    }
}

/// What happens to a file that the job has created or written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Verdict {
    Undo,
    /// The rollback first copies the bytes that it discards.
    SalvageAndUndo,
    /// The file stays as it is, and the program's repeated appends are dropped.
    Stay,
    Changed,
    InUse,
}

fn judge(node: &Node, author: Author, users: Users, size: u64) -> Verdict {
    // A reader keeps a deleted file, and one that follows a log expects it to be truncated.
    let disturbs_readers = node
        .claim
        .as_ref()
        .is_some_and(|it| it.contents.within(0..u64::MAX).next().is_some());
    let is_in_use = users == Users::Writers || users == Users::Readers && disturbs_readers;
    let is_shared = author == Author::Other || is_in_use || node.sharing.is_contended;
    // A shell truncates an output file, even within the period of the job's last write. Restoring
    // its size would pad it with zeros before it is refilled.
    let has_shrunk = node.claim.as_ref().is_some_and(|it| size < it.version.size);
    let has_own_bytes = node.appended.within(size..u64::MAX).next().is_none();
    match author {
        _ if node.sharing.is_output && (is_shared || has_shrunk) => Verdict::Stay,
        // Deleting a lock file would let two processes hold the lock.
        _ if size == 0 && node.is_lock_file() && (is_shared || users != Users::None) => {
            Verdict::Stay
        }
        _ if is_shared && node.can_stay() && (has_own_bytes || author != Author::Other) => {
            Verdict::Stay
        }
        Author::Other => Verdict::Changed,
        _ if is_in_use => Verdict::InUse,
        Author::Unknown => Verdict::SalvageAndUndo,
        Author::Job => Verdict::Undo,
    }
}

#[derive(Debug, Default)]
pub(crate) struct Plan {
    /// Each names a file and its problem.
    pub(super) conflicts: Vec<String>,
    pub(crate) conflicting: BTreeSet<Location>,
    /// Whether a conflict may end when another process closes a file.
    pub(super) may_improve: bool,
    /// The objects whose contents stay as they are.
    pub(crate) unrestored: BTreeSet<NodeId>,
    /// The objects that keep their present names, and the entries that stay as they are.
    pub(super) unmoved: BTreeSet<NodeId>,
    pub(super) kept_entries: BTreeSet<Place>,
    /// The files whose discarded bytes may not be the job's.
    pub(super) salvaged: BTreeSet<NodeId>,
    /// The files and the entries that the user wants rolled back despite a conflict.
    pub(super) overridden: BTreeSet<NodeId>,
    pub(super) displaced: BTreeSet<Place>,
    /// The new directories that stay, and that the program will create again.
    pub(super) kept_directories: Vec<Place>,
    pub(super) leftovers: Leftovers,
    /// The output files that are undone except for these messages of Plurix.
    pub(super) messages: BTreeMap<NodeId, Vec<u8>>,
    /// Keeps the users of databases out until the rollback is complete.
    pub(super) locks: BTreeMap<NodeId, File>,
}

struct Planner<'a> {
    context: &'a Context<'a>,
    scan: &'a Scan,
    recovery: &'a Recovery,
    /// The paths that the rollback leaves alone.
    exempt: SharedPaths,
    plan: Plan,
}

impl Plan {
    pub(super) fn new(context: &Context<'_>, scan: &Scan, recovery: &Recovery) -> Result<Self> {
        let exempt = context.shared_paths.clone();
        let mut planner = Planner {
            context,
            scan,
            recovery,
            exempt,
            plan: Self::default(),
        };
        for (id, node) in scan.changes.iter() {
            match scan.location(id) {
                Some(location) => planner.plan_contents(id, node, &location)?,
                None => planner.plan_missing(id, node),
            }
        }
        planner.plan_entries();
        planner.keep_exempt();
        while planner.keep_dependents() {}
        Ok(planner.plan)
    }
}

impl Planner<'_> {
    /// Reports a conflict. Returns whether the user wants the file rolled back nevertheless.
    fn conflict(&mut self, location: &Location, problem: &str) -> bool {
        if !self.context.shared_paths.contains(location)
            && self.plan.conflicting.insert(location.clone())
        {
            self.plan.conflicts.push(format!(
                "{}: {problem}",
                self.context.root.describe(location)
            ));
        }
        self.context.policy.on_conflict == OnConflict::RollBack
    }

    fn plan_missing(&mut self, id: NodeId, node: &Node) {
        let changes = &self.scan.changes;
        let was_written = !node.is_directory() && node.access > Access::None;
        if (changes.was_moved(id) || was_written && !node.sharing.is_output)
            && let Some(location) = changes.old_location(id)
            && !self.recovery.can_replace(self.context.root, &location)
        {
            self.conflict(
                &location,
                "the job has changed it, and it was deleted or replaced since",
            );
        }
    }

    fn plan_contents(&mut self, id: NodeId, node: &Node, location: &Location) -> Result<()> {
        let Some(found) = self.scan.found.get(&id) else {
            return Ok(());
        };
        if !found.stat.is_file() {
            return Ok(());
        } else if self.exempt.contains(location) {
            self.plan.unrestored.insert(id);
            return Ok(());
        }
        let old_location = self.scan.changes.old_location(id);
        if !node.is_new() && node.old_name.is_none() {
            // The job has deleted or moved a file that appeared after the checkpoint.
            self.plan.unrestored.insert(id);
            return Ok(());
        } else if !node.is_tracked() {
            return Ok(());
        }
        self.check_backups(node)?;
        let users = self.find_users(id, node, location);
        let author = match self.scan.author(id) {
            // Nothing reveals the stores of another process to a mapped input file.
            Author::Job
                if node.access == Access::Mapped
                    && old_location
                        .as_ref()
                        .is_some_and(|it| !self.recovery.is_created_by_job(it)) =>
            {
                Author::Unknown
            }
            author => author,
        };
        if let Some(messages) = self.find_messages(node, location, &found.stat) {
            self.plan.messages.insert(id, messages);
            return Ok(());
        }
        let name = old_location.as_ref().unwrap_or(location);
        let problem = match judge(node, author, users, found.stat.version.size) {
            Verdict::Undo => return Ok(()),
            Verdict::SalvageAndUndo => {
                self.plan.salvaged.insert(id);
                return Ok(());
            }
            Verdict::Stay => {
                // The user may have moved an output file.
                let name = if self.scan.changes.was_moved(id) || !node.sharing.is_output {
                    name
                } else {
                    location
                };
                for range in self.own_appends(node, location, &found.stat).iter() {
                    let bytes = self.context.root.read(location, range.clone());
                    let append = |it: Vec<u8>| (name.clone(), range, crc32fast::hash(&it));
                    self.plan.leftovers.appends.extend(bytes.map(append));
                }
                self.plan.unrestored.insert(id);
                if node.is_new() {
                    self.plan.unmoved.insert(id);
                }
                return Ok(());
            }
            Verdict::Changed => "another process has changed it after the job did",
            Verdict::InUse => {
                self.plan.may_improve = true;
                "another process has it open"
            }
        };
        // The user knows the file by its present name, and the inventory by its old one.
        let is_overridden =
            self.conflict(if location.is_hidden() { name } else { location }, problem);
        self.plan.conflicting.insert(name.clone());
        if is_overridden {
            self.plan.overridden.insert(id);
        } else {
            self.exempt.insert(location);
            self.plan.unrestored.insert(id);
        }
        Ok(())
    }

    /// Returns the messages of Plurix in an output file, if it has no other foreign bytes.
    fn find_messages(&self, node: &Node, location: &Location, stat: &Stat) -> Option<Vec<u8>> {
        let is_output = node.sharing.is_output && self.context.root.output(stat.id).is_some();
        let claim = node.claim.as_ref().filter(|_| is_output)?;
        let added = RangeSet::from(claim.version.size..stat.version.size);
        let foreign = added.difference(&self.own_appends(node, location, stat));
        if foreign.is_empty() || foreign.len() > MESSAGE_BYTES_MAX {
            return None;
        }
        let read = |range| self.context.root.read(location, range).ok();
        let parts = foreign.iter().map(read).collect::<Option<Vec<_>>>()?;
        let mut lines = parts
            .iter()
            .flat_map(|it| it.split_inclusive(|it| *it == b'\n'));
        lines
            .all(|it| it.starts_with(MESSAGE_PREFIX.as_bytes()))
            .then(|| parts.concat())
    }

    fn check_backups(&self, node: &Node) -> Result<()> {
        let mut ends = BTreeMap::new();
        for extent in node
            .claim
            .iter()
            .flat_map(|it| it.contents.within(0..u64::MAX))
        {
            if let Source::Backup(file, offset) = extent.source {
                let end = ends.entry(file).or_default();
                *end = (offset + extent.range.end - extent.range.start).max(*end);
            }
        }
        for (file, end) in ends {
            let stat = self.context.root.stat(&file).ok().flatten();
            if stat.is_none_or(|it| it.version.size < end) {
                return Err(missing_backup(self.context.root, &file));
            }
        }
        Ok(())
    }

    /// Finds the other users of a file, and locks the file if the job did.
    fn find_users(&mut self, id: NodeId, node: &Node, location: &Location) -> Users {
        if node.sharing.is_output {
            return Users::None;
        }
        let open = |access| {
            open(
                &self.context.root.resolve(location),
                access | OFlags::NOFOLLOW | OFlags::NONBLOCK,
            )
        };
        let users = open(OFlags::RDONLY).map_or(Users::None, |it| Users::of(&it));
        if node.sharing.is_locked
            && users == Users::None
            && let Ok(file) = open(OFlags::RDWR)
        {
            let start = Instant::now();
            while sys::lock_whole(&file).is_err_and(|it| it.kind() == ErrorKind::WouldBlock) {
                if !nfs::is_remote(&file) || start.elapsed() > REMOTE_LOCK_TIMEOUT {
                    return Users::Writers;
                }
                std::thread::sleep(Duration::from_secs(1).min(start.elapsed()));
            }
            // A transaction may have ended since the scan.
            if !Stat::of(&file).is_ok_and(|it| {
                it.version
                    .has_same_contents(self.scan.found[&id].stat.version)
            }) {
                return Users::Writers;
            }
            self.plan.locks.insert(id, file);
        }
        users
    }

    /// Returns the bytes that the job has appended to a log, including a write without a result.
    fn own_appends(&self, node: &Node, location: &Location, stat: &Stat) -> RangeSet {
        let (size, mut appends) = (stat.version.size, node.appended.clone());
        let (root, change) = (self.context.root, node.change.as_ref());
        if let Some([meant, found]) = change.and_then(|it| it.find_append(root, location, size)) {
            appends.remove(meant);
            appends.insert(found);
        }
        let Some(first) = appends.within(0..size).next() else {
            return RangeSet::default();
        };
        let head = node.first_append.as_deref().unwrap_or_default();
        let start = first.start..first.end.min(first.start + head.len() as u64);
        if !root
            .read(location, start)
            .is_ok_and(|it| head.starts_with(&it))
        {
            return RangeSet::default();
        }
        if !node.sharing.is_contended && !self.scan.changes.unrecorded.is_empty() {
            if node.sharing.is_output {
                // Only the lines of the job's next start can follow its unrecorded ones.
                appends.insert(first.start..size);
            } else if node.access == Access::Appended {
                self.context.host.warn(format!(
                    "other processes also write to {}, so the last lines that the program \
                     appended before its host was lost may appear twice",
                    self.context.root.describe(location)
                ));
            }
        }
        appends.within(0..size).collect()
    }

    /// Finds the entries of other processes that are in the way.
    fn plan_entries(&mut self) {
        let scan = self.scan;
        let foreign = scan
            .entries
            .iter()
            .filter(|it| matches!(it.1, Occupant::Foreign(_)));
        let shared_directories = BTreeSet::from_iter(foreign.map(|it| it.0.0));
        for (place, occupant) in &scan.entries {
            let binding = scan.changes.binding(place.0, &place.1);
            let location = || scan.location_of(place).unwrap_or_default();
            match *occupant {
                Occupant::Foreign(libc::S_IFDIR)
                    if binding.old.is_none()
                        && binding.current.is_some_and(|it| {
                            scan.changes[it].is_directory() && scan.changes[it].is_new()
                        }) =>
                {
                    self.plan.kept_directories.push(place.clone());
                    self.plan.kept_entries.insert(place.clone());
                }
                Occupant::Foreign(_) => {
                    // The repeated work would overwrite the object.
                    let is_in_the_way = binding.is_changed
                        && binding.old.or(binding.current).is_some()
                        && !self.exempt.contains(&location());
                    match is_in_the_way
                        && self.conflict(&location(), "another file has taken its name")
                    {
                        true => self.plan.displaced.insert(place.clone()),
                        false => self.plan.kept_entries.insert(place.clone()),
                    };
                }
                // The processes of other hosts have survived, and may depend on the object.
                Occupant::Node(node)
                    if scan.changes[node].is_unattributed
                        && matches!(
                            scan.changes[node].creation,
                            Some(Creation::Other | Creation::Directory)
                        )
                        && shared_directories.contains(&place.0)
                        && !nfs::is_local(&self.context.root.resolve(&location())) =>
                {
                    if !self.conflict(
                        &location(),
                        "the job or another process has created it when the job's host was lost",
                    ) {
                        self.plan.unmoved.insert(node);
                    }
                }
                Occupant::Node(_) => {}
            }
        }
    }

    fn keep_exempt(&mut self) {
        if self.exempt.is_empty() {
            return;
        }
        let changes = &self.scan.changes;
        for (id, directory) in changes.iter().filter(|it| it.1.is_directory()) {
            let Some(parent) = self.scan.location(id) else {
                continue;
            };
            let names = directory
                .entries
                .keys()
                .filter(|it| self.exempt.contains(&parent.child(it)));
            self.plan
                .kept_entries
                .extend(names.map(|it| (id, it.clone())));
        }
        for (place, occupant) in &self.scan.entries {
            if let (Occupant::Node(node), true) = (occupant, self.plan.kept_entries.contains(place))
            {
                self.plan.unrestored.insert(*node);
            }
        }
    }

    /// Plans for a new `directory` that does not become empty.
    fn keep_directory(&mut self, directory: NodeId) {
        let scan = self.scan;
        let Some(place) = scan.found[&directory].names.first() else {
            return;
        };
        let location = scan.location_of(place).unwrap_or_default();
        let is_first_use = !scan.changes.binding(place.0, &place.1).was_vacated;
        if is_first_use && scan.changes[directory].creation == Some(Creation::Directory) {
            self.plan.kept_directories.push(place.clone());
            return;
        }
        // The repeated work needs the name for more than a `mkdir`.
        let is_inside = |it: &Place| {
            let inner = scan.location_of(it);
            inner.is_some_and(|it| it.is_within(&location))
        };
        self.plan.kept_directories.retain(|it| !is_inside(it));
        let problem = "it has entries of other processes, and the job needs its name";
        if !self.exempt.contains(&location) && self.conflict(&location, problem) {
            self.plan.displaced.insert(place.clone());
        }
    }

    /// Extends the kept objects and entries by those that depend on them. Returns whether it has.
    fn keep_dependents(&mut self) -> bool {
        let (scan, count) = (
            self.scan,
            self.plan.unmoved.len() + self.plan.kept_entries.len(),
        );
        for (place, occupant) in scan.entries.iter().rev() {
            let old = scan.changes.binding(place.0, &place.1).old;
            if let Occupant::Node(node) = *occupant
                && self.plan.unmoved.contains(&node)
                && !self.plan.displaced.contains(place)
                && !self.plan.kept_entries.contains(place)
            {
                let location = scan.location_of(place).unwrap_or_default();
                if old.is_some_and(|it| it != node)
                    && self.conflict(
                        &location,
                        "another process uses the file that has taken its name",
                    )
                {
                    self.plan.displaced.insert(place.clone());
                } else {
                    self.plan.kept_entries.insert(place.clone());
                }
            }
            // A new directory stays if it does not become empty.
            let remains = old.is_some()
                || self.plan.kept_entries.contains(place)
                || self.plan.displaced.contains(place);
            if remains && scan.changes[place.0].is_new() && self.plan.unmoved.insert(place.0) {
                self.keep_directory(place.0);
            }
        }
        // An object that cannot return to its old name stays where it is.
        for (id, node) in scan
            .changes
            .iter()
            .filter(|it| !it.1.is_new() && it.0 > NodeId::ROOT)
        {
            let has_way_back = node.old_name.as_ref().is_some_and(|it| {
                !self.plan.kept_entries.contains(it) && scan.found.contains_key(&it.0)
            });
            let is_replaceable = || {
                scan.changes
                    .old_location(id)
                    .is_some_and(|it| self.recovery.can_replace(self.context.root, &it))
            };
            if !has_way_back
                && scan.found.contains_key(&id)
                && (node.is_directory() || !is_replaceable())
            {
                self.plan.unmoved.insert(id);
            }
        }
        count != self.plan.unmoved.len() + self.plan.kept_entries.len()
    }
}
