//! The part of the [change set](super::change_set) that tracks directory entries.
//!
//! The *occupant* of an entry is the object it refers to. The job announces each change to an
//! entry, which is *pending* until the result is logged too. An object is *new* if the job has
//! created it since the checkpoint. A *rollback* gives each entry its old occupant, after which the
//! program repeats its calls.

use super::change_set::{ChangeSet, EntryState, IfNameTaken, NodeId, Place};
use super::record::{Change, ChangeKind};
use crate::{Creation, FileId};

/// The change that a directory undergoes with one of its entries. Only its timestamps are affected,
/// because the recorded size of a directory is always zero.
const DIRECTORY_WRITE: Change = Change {
    kind: ChangeKind::Write,
    size: 0,
    next_size: 0,
};

impl ChangeSet {
    /// Applies the announcement that the job is about to change the directory entry `entry`, which
    /// refers to `occupant` so far. The entry is pending until `on_entry_changed` applies the
    /// result.
    pub(super) fn on_entry_changing(&mut self, entry: Place, occupant: Option<FileId>) {
        let directory = entry.directory;
        let occupant = occupant.and_then(|id| self.find(id));
        if let Some(node) = occupant {
            // Losing a name advances the occupant's status change time, which must not be blamed on
            // another process.
            self.expect_status_change(directory, node);
            self.save_taken_name(node, &entry);
        }
        // Remember the occupant, so that a rollback can put it back.
        let state = self.note_found_occupant(entry, occupant);
        state.is_changed = true;
        state.is_pending = true;
        self.on_changing(directory, DIRECTORY_WRITE);
    }

    /// Saves the name `entry`, which `node` is about to lose, if the object has the data of another
    /// process and had no name at the checkpoint. A rollback uses the first such name to report the
    /// object, or for a copy of the data.
    fn save_taken_name(&mut self, node: NodeId, entry: &Place) {
        let needs_name = self[node].is_new_with_foreign_data() || self[node].is_created_by_other();
        if needs_name && let Some(location) = self.location_of(entry) {
            self.taken_names.entry(node).or_insert(location);
        }
    }

    /// Applies the result of the job's announced change to the directory entry `entry`, which now
    /// refers to `occupant`, or to nothing. The entry is then no longer pending.
    pub(super) fn on_entry_changed(&mut self, entry: Place, occupant: Option<FileId>) {
        // Do not use `find`, which skips an object that was just created and has no name yet. An
        // object without a node cannot be rolled back, so it counts as no occupant.
        let occupant_node = occupant.and_then(|id| self.by_id.get(&id).copied());

        // An object that has a name already is being renamed or linked, rather than created. That
        // advances its status change time, which must not be blamed on another process.
        if let Some(node) = occupant_node
            && !self[node].names.is_empty()
        {
            self.expect_status_change(entry.directory, node);
        }

        // A call that has failed leaves the occupant as it was, and only ends the pending change.
        let is_unchanged = occupant_node == self.entry_state_at(&entry).current;
        let state = if is_unchanged {
            self.ensure_entry_state(entry)
        } else {
            self.on_occupant_changed(entry, occupant_node)
        };
        state.is_pending = false;
    }

    /// Notes that the job's call has given `entry` another `occupant`, or has emptied it. Returns
    /// the entry's state.
    fn on_occupant_changed(&mut self, entry: Place, occupant: Option<NodeId>) -> &mut EntryState {
        let was_occupied = self.entry_state_at(&entry).current.is_some();
        let if_name_taken = occupant.map(|node| self.effect_if_name_taken(node));

        // A rollback may leave a file with `Creation::Open` in place, because the program will
        // repeat that `open` and find it. That is uncertain once the file has another name, so
        // record it as created by some other call.
        if let Some(node) = occupant
            && self[node].is_new()
            && !self[node].names.is_empty()
        {
            self.node_mut(node).creation = Some(Creation::Other);
        }

        let state = self.set_occupant(entry, occupant);
        // A rollback may reuse a new directory only if no other object has had its name before.
        state.has_lost_occupant |= was_occupied;
        // Another process may take a free name before the job repeats its calls. The entry keeps
        // the most destructive effect of that.
        let is_free_after_rollback = state.old.is_none();
        if is_free_after_rollback && let Some(effect) = if_name_taken {
            state.if_name_taken = state.if_name_taken.max(effect);
        }
        state
    }

    /// Infers which call is giving the object `id` a name, and returns what that call would do if
    /// another file had the name already.
    fn effect_if_name_taken(&self, id: NodeId) -> IfNameTaken {
        let node = &self[id];
        // A pending name reveals a rename, which records its target's result before its source's.
        let is_pending = |name| self.entry_state_at(name).is_pending;
        let is_renamed_file = !node.is_directory() && node.names.iter().any(is_pending);
        if is_renamed_file {
            return IfNameTaken::Overwrites;
        }

        let is_first_name = node.names.is_empty();
        let open_flags = match node.creation {
            Some(Creation::Open(flags)) if is_first_name => flags,
            // The call is one like `link` or `mkdir`.
            _ => return IfNameTaken::Fails,
        };
        if open_flags & libc::O_EXCL != 0 {
            IfNameTaken::Fails
        } else if open_flags & libc::O_TRUNC != 0 {
            IfNameTaken::Overwrites
        } else {
            IfNameTaken::Opens
        }
    }

    /// Notes that the directory entry `entry` was seen to refer to `occupant`, without the job
    /// having caused that. Returns the entry's state, in which `old` is the object that a rollback
    /// puts there, and `current` the one that is there now.
    pub(super) fn note_found_occupant(
        &mut self,
        entry: Place,
        occupant: Option<NodeId>,
    ) -> &mut EntryState {
        let known = self.entry_state_at(&entry);
        let is_as_expected = occupant == known.current;
        let has_job_removed_old = known.old.is_some() && known.old != known.current;

        // The object to restore stays the same if the entry is as expected, or if the job has
        // removed that object from here, since it still has to come back.
        if is_as_expected || has_job_removed_old {
            return self.set_occupant(entry, occupant);
        }

        // The first name under which a preexisting object is seen is the one to return it to.
        if let Some(node) = occupant
            && !self[node].is_new()
        {
            self.node_mut(node)
                .old_name
                .get_or_insert_with(|| entry.clone());
        }

        // The entry is seen for the first time, or another process has changed it. In both cases,
        // a rollback restores what was found.
        let state = self.set_occupant(entry, occupant);
        state.old = occupant;
        state
    }

    /// Makes the directory entry `entry` refer to `occupant`, and moves that name from the previous
    /// object's list of names to the occupant's. Returns the entry's state, for further updates.
    fn set_occupant(&mut self, entry: Place, occupant: Option<NodeId>) -> &mut EntryState {
        let previous = self.entry_state_at(&entry).current;
        if previous != occupant {
            if let Some(node) = previous {
                self.node_mut(node).names.retain(|name| *name != entry);
            }
            if let Some(node) = occupant {
                let names = &mut self.node_mut(node).names;
                // Avoid spare capacity: most objects have one name, and there can be millions.
                names.reserve_exact(1);
                names.push(entry.clone());
            }
        }
        let state = self.ensure_entry_state(entry);
        state.current = occupant;
        state
    }

    /// Returns the state of `entry`, which is added to its directory if it is not known yet.
    fn ensure_entry_state(&mut self, entry: Place) -> &mut EntryState {
        let directory = self.node_mut(entry.directory);
        directory.entries.entry(entry.name).or_default()
    }
}
