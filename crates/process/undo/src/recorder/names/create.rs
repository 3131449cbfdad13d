//! New objects and hard links.

use std::fs::File;

use libc::O_EXCL;

use crate::error::Context as _;
use crate::inventory::Role;
use crate::log::record::Record;
use crate::nfs::FileSystem;
use crate::recorder::{INSPECT, Recorder};
use crate::stat::Version;
use crate::{Caller, Creation, Entry, Outcome, Result, Stat, slot};

impl Recorder {
    pub(in crate::recorder) fn create(
        &self,
        caller: &mut dyn Caller,
        entry: &Entry,
        creation: Creation,
    ) -> Result<Outcome> {
        let _reservation = self.reserve_directories(entry, entry);
        // The path of an existing entry must be resolved again, since the call may truncate a file.
        let opens_existing = matches!(creation, Creation::Open(flags) if flags & O_EXCL == 0);
        let name = self.name(caller, entry)?;
        let Some(name) = name.filter(|it| !self.shared_paths.contains(&it.location)) else {
            return Ok(match Stat::at(&entry.directory, &entry.name) {
                Ok(Some(_)) if opens_existing => Outcome::Retry,
                _ => Outcome::Proceed,
            });
        };
        let was_retained = creation == Creation::Directory
            && self.state().retained_directories.remove(&name.location);
        match name.occupant {
            Some(_) if opens_existing => return Ok(Outcome::Retry),
            Some(it) if was_retained && it.is_directory() => return Ok(Outcome::Return(0)),
            Some(_) => return Ok(Outcome::Proceed),
            None => {}
        }
        self.claim_directory(&name)?;
        self.announce_target(&name)?;
        self.admit(&[&name])?;
        let result = caller.execute();
        let Some(created) = name.look_up().filter(|_| name.was_changed(result)) else {
            self.confirm_binding(&name, None);
            return self.check_space(result);
        };
        let _file = self.reserve([created.id; 2]);
        // The inode may be that of a deleted file with a grant.
        let slot = self.revoke(created.id);
        // Bytes in a file that the job has only opened are those of another process.
        let size = if matches!(creation, Creation::Open(_)) {
            0
        } else {
            created.version.size
        };
        let mut state = self.state();
        self.record(
            &mut state,
            Record::Created(
                created.id,
                created.kind(),
                Version {
                    size,
                    ..created.version
                },
                creation,
            ),
        );
        state
            .inventory_changes
            .on_changed(&self.scratch_space, &name.location, Role::Created);
        state.replays.remove(&created.id);
        drop(state);
        self.confirm_binding(&name, Some(created.id));
        let (device, file_system) = (
            created.id.device,
            self.file_system(&entry.directory, &name.directory),
        );
        if let (Creation::Open(flags), Ok(slot), 0) = (creation, slot, created.version.size)
            && self.is_lazy()
            && !self.must_watch_writes(device, file_system)
            && !(file_system == FileSystem::Caching && self.has_backups_on(device))
        {
            let flags = slot::IS_NEW | flags as u64 & slot::APPENDS;
            self.grant(slot, &created, flags, std::slice::from_ref(&(0..u64::MAX)))?;
        }
        Ok(Outcome::Proceed)
    }

    pub(in crate::recorder) fn link(
        &self,
        caller: &mut dyn Caller,
        file: &File,
        entry: &Entry,
    ) -> Result<Outcome> {
        let stat = Stat::of(file).context(INSPECT)?;
        let Some(node) = self.introduce(caller, file, &stat)? else {
            // An unnamed file gets its first name.
            let outcome = self.create(caller, entry, Creation::Other)?;
            let state = &mut *self.state();
            let location = state
                .changes
                .find(stat.id)
                .and_then(|it| state.changes.location(it));
            state.links.extend(location.map(|it| (stat.id.inode, it)));
            return Ok(outcome);
        };
        let _reservation = self.reserve_directories(entry, entry);
        let Some(name) = self.name(caller, entry)?.filter(|it| it.occupant.is_none()) else {
            return Ok(Outcome::Proceed);
        };
        self.verify_status(&stat);
        self.claim_directory(&name)?;
        self.announce_target(&name)?;
        if !self.state().changes[node].is_new() {
            self.journal.require();
        }
        self.admit(&[&name])?;
        let source = self.state().changes.location(node);
        let result = caller.execute();
        let is_linked = name.was_changed(result);
        self.confirm_binding(&name, is_linked.then_some(stat.id));
        if is_linked {
            let names = source.iter().chain([&name.location]);
            let (scratch, permanent): (Vec<_>, _) =
                names.partition(|it| self.scratch_space.is_scratch(it));
            let state = &mut *self.state();
            state
                .inventory_changes
                .on_changed(&self.scratch_space, &name.location, Role::Created);
            // The inventory must read the link count of the other names again.
            state.inventory_changes.on_written(stat.id, 0..0, false);
            state.links.insert(stat.id.inode, name.location.clone());
            if let Some(source) = source.as_ref().filter(|_| !scratch.is_empty()) {
                // A restore that knows both names can link them again.
                state
                    .inventory_changes
                    .on_changed(&self.scratch_space, source, Role::Changed);
                state
                    .anchors
                    .extend(permanent.first().map(|it| (stat.id.inode, (*it).clone())));
            }
        }
        self.check_space(result)
    }
}
