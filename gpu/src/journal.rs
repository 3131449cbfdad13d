//! The log of the commands and uploads that have written journaled resources since their last
//! read-back.
//!
//! **Invariant**: unless the journal is incomplete, replaying it on the contents in the store
//! reproduces the journaled resources. A logged command may therefore read another resource only if
//! that resource does not change afterwards, and may write no other resource that is saved.

use std::collections::HashSet;

use plurix::team::Worker;
use serde::{Deserialize, Serialize};

use crate::command::Command;
use crate::descriptor::{Id, Strategy};
use crate::error::Result;
use crate::objects::{Access, Objects};
use crate::store::{Partition, Store};

/// An entry of the journal. `C` is a [`Command`] or a reference to one.
#[derive(Serialize, Deserialize)]
pub(crate) enum Operation<C> {
    Command(C),
    /// An upload. Its data follows the entry.
    Write {
        id: Id,
        offset: usize,
        len: usize,
    },
}

pub(crate) struct Journal {
    store: Store,
    /// The encoded entries that are not in the store yet.
    unsaved: Vec<u8>,
    /// Size of the entries in the store, in bytes.
    saved_len: usize,
    /// Number of checkpoints that have added entries.
    age: usize,
    /// The resources with other strategies that logged commands have read.
    inputs: HashSet<Id>,
    /// Set if a replay would give a wrong result. Nothing is logged until the next read-back.
    is_incomplete: bool,
}

impl Journal {
    pub(crate) fn new(store: Store) -> Self {
        Self {
            store,
            unsaved: Vec::new(),
            saved_len: 0,
            age: 0,
            inputs: HashSet::new(),
            is_incomplete: false,
        }
    }

    /// Logs an operation with these `accesses`, if it writes a journaled resource.
    pub(crate) fn record(
        &mut self,
        objects: &Objects,
        accesses: &[(Id, Access)],
        operation: &Operation<&Command>,
        data: &[u8],
    ) -> Result<()> {
        let mut is_logged = false;
        for &(id, _) in accesses.iter().filter(|it| it.1 != Access::Read) {
            self.is_incomplete |= self.inputs.contains(&id);
            is_logged |= objects.resource(id)?.strategy == Some(Strategy::Journal);
        }
        if !is_logged || self.is_incomplete {
            return Ok(());
        }
        for &(id, access) in accesses {
            match (objects.resource(id)?.strategy, access) {
                (Some(Strategy::Journal), _) | (None, Access::Clear) => {}
                (Some(_), Access::Read) => drop(self.inputs.insert(id)),
                _ => self.is_incomplete = true,
            }
        }
        let entry = postcard::to_vec(operation)?;
        let len = self.saved_len + self.unsaved.len() + entry.len() + data.len();
        self.is_incomplete |= len > self.store.journal_capacity;
        if !self.is_incomplete {
            self.unsaved.extend_from_slice(&entry);
            self.unsaved.extend_from_slice(data);
        }
        Ok(())
    }

    /// Records that the replayed entries are already in the store, and have this `age`.
    pub(crate) fn end_replay(&mut self, age: usize) {
        (self.saved_len, self.age) = (std::mem::take(&mut self.unsaved).len(), age);
    }

    /// Starts a checkpoint, and returns whether it must read the journaled resources back. That
    /// stays so until [`save`](Self::save) succeeds, because a read-back may fail halfway.
    pub(crate) fn begin_checkpoint(&mut self) -> bool {
        let is_old = self.age + 1 >= self.store.read_back_interval;
        self.is_incomplete |= is_old && !self.unsaved.is_empty();
        self.is_incomplete
    }

    /// Appends the new entries to the store, or empties the journal after a read-back.
    pub(crate) fn save(&mut self, worker: &Worker<'_>, partition: &mut Partition) -> Result<()> {
        if self.is_incomplete {
            partition.write_journal(worker, 0, &[], 0)?;
            *self = Self::new(self.store);
        } else if !self.unsaved.is_empty() {
            partition.write_journal(worker, self.saved_len, &self.unsaved, self.age + 1)?;
            self.saved_len += self.unsaved.len();
            self.age += 1;
            self.unsaved.clear();
        }
        Ok(())
    }
}
