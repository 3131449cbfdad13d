//! Reports to the inventory what the program has changed, and which files it uses.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::{Entry, Inventory, Role, Status, Usage, Written, places};
use crate::{FileId, Files, Location, RangeSet, is_unlinked};

#[derive(Debug)]
enum Event {
    Changed(Location, Role),
    Renamed(Location, Location),
}

/// The program's changes that the [`Inventory`] does not know yet.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    events: Vec<Event>,
    pub(crate) backed_up: BTreeSet<u64>,
    /// The bytes that may have changed.
    dirty: BTreeMap<FileId, RangeSet>,
    written: BTreeMap<FileId, Written>,
    /// The mapped files for which a [survey](crate::survey) will report the modified pages.
    tracked: BTreeSet<FileId>,
}

impl Changes {
    pub(crate) fn on_changed(&mut self, file: &Location, role: Role) {
        self.events.push(Event::Changed(file.clone(), role));
    }

    pub(crate) fn on_renamed(&mut self, from: &Location, to: &Location) {
        self.events.push(Event::Renamed(from.clone(), to.clone()));
    }

    pub(crate) fn on_dirty(&mut self, id: FileId, bytes: Range<u64>) {
        let pages = crate::pages::whole_pages(bytes);
        self.dirty.entry(id).or_default().insert(pages);
    }

    /// Drops the assumption that stores change all of a mapped file in the new epoch.
    pub(crate) fn on_tracked(&mut self, id: FileId) {
        self.dirty.remove(&id);
    }

    pub(crate) fn on_written(&mut self, id: FileId, bytes: Range<u64>) {
        self.written.entry(id).or_default().bytes.insert(bytes);
    }

    pub(crate) fn on_appended(&mut self, id: FileId, end: u64) {
        self.on_written(id, 0..end);
        self.written.entry(id).or_default().is_log = true;
    }
}

impl Files {
    /// Updates the inventory while the program is paused. `descriptors` and `directories` are
    /// links to its open files and working directories. `writable` is a subset of `mapped`.
    pub fn update_inventory<'a>(
        &mut self,
        descriptors: impl Iterator<Item = fs::DirEntry>,
        directories: impl Iterator<Item = PathBuf>,
        mapped: impl Iterator<Item = &'a Location>,
        writable: impl Iterator<Item = &'a Location>,
    ) {
        let locate = |link: &Path| match fs::read_link(link).ok()? {
            path if is_unlinked(&path) => self.other_name(fs::metadata(link).ok()?.ino()).cloned(),
            path => path.is_absolute().then(|| self.root.locate(&path)),
        };
        let open = descriptors
            .filter_map(|it| Some((locate(&it.path())?, Usage::Open, it.metadata().ok()?.mode())));
        let mapped = mapped.map(|it| (it.clone(), Usage::Open, libc::S_IRUSR));
        let mut used: Vec<_> = open.chain(mapped).collect();
        used.extend(writable.map(|it| (it.clone(), Usage::MappedForWriting, libc::S_IRWXU)));
        let directories = directories.filter_map(|it| locate(&it)).collect();
        let mut changes = std::mem::take(&mut self.changes);
        changes.tracked = self.surveys.tracked.clone();
        self.inventory.lock().apply(changes, used, directories);
    }
}

impl Inventory {
    /// Takes over the `changes` of the paused program, which has the `used` files open or mapped,
    /// and is in `directories`.
    pub(super) fn apply(
        &mut self,
        changes: Changes,
        used: Vec<(Location, Usage, u32)>,
        mut directories: Vec<Location>,
    ) {
        self.catalog.backed_up.extend(changes.backed_up);
        for event in changes.events {
            match event {
                Event::Changed(file, role) => self.touch(file, role),
                Event::Renamed(from, to) => self.rename(&from, &to),
            }
        }
        let places = &self.catalog.places;
        directories.retain(|it| places.is_scratch(it));
        for directory in places.named.clone().into_iter().chain(directories) {
            self.touch(directory, Role::Parent);
        }
        let everything = RangeSet::from(0..u64::MAX);
        for entry in self.catalog.entries.values_mut() {
            entry.access = 0;
            let was_mapped = std::mem::take(&mut entry.usage) == Usage::MappedForWriting;
            let dirty = changes.dirty.get(&entry.status.id);
            entry.is_touched |= was_mapped;
            let is_unknown = was_mapped && !changes.tracked.contains(&entry.status.id);
            if let Some(bytes) = is_unknown.then_some(&everything).or(dirty) {
                entry.invalidate(bytes);
                entry.is_touched = true;
            }
        }
        for (file, usage, mode) in used {
            let entry = self.catalog.entries.entry(file).or_default();
            entry.access |= mode & (libc::S_IRUSR | libc::S_IWUSR);
            entry.usage = entry.usage.max(usage);
            entry.is_touched |= entry.status == Status::default();
        }
        self.catalog.entries.retain(|file, entry| {
            let is_output = entry.role > Role::Input
                && (!places::is_cache(file) || self.catalog.places.is_temporary(file));
            (entry.usage > Usage::Closed || is_output || entry.is_staged)
                && !places::is_generated(file)
                && !file.is_root()
        });
        for (id, new) in changes.written {
            let all = self.written.entry(id).or_default();
            (all.bytes, all.is_log) = (all.bytes.union(&new.bytes), all.is_log || new.is_log);
        }
    }

    /// Notes that `bytes` of file `id` may have changed.
    pub(crate) fn invalidate(&mut self, id: FileId, bytes: &RangeSet) {
        let entries = self.catalog.entries.values_mut();
        let names = entries.filter(|it| it.status.id == id);
        names.for_each(|it| it.invalidate(bytes));
    }

    fn touch(&mut self, file: Location, role: Role) {
        let entry = self.catalog.entries.entry(file).or_default();
        if role == Role::Created {
            *entry = Entry::default();
        }
        entry.is_staged = false;
        (entry.role, entry.is_touched) = (entry.role.max(role), true);
    }

    fn rename(&mut self, from: &Location, to: &Location) {
        self.catalog.unlisted.on_rename(from, to);
        let entries = &mut self.catalog.entries;
        let mut moved = Vec::from_iter(entries.extract_if(from.descendants(), |_, _| true));
        moved.push((from.clone(), entries.remove(from).unwrap_or_default()));
        for (mut file, entry) in moved {
            file.on_rename(from, to);
            self.catalog.entries.insert(file.clone(), entry);
            self.touch(file, Role::Changed);
        }
    }
}
