//! The undo log: its [records](record), their way to the host ([`journal`], [`grant_table`]), and
//! the state that they describe ([`change_set`]).

mod authorship;
pub(crate) mod change_set;
mod entry_changes;
pub(crate) mod grant_slot;
pub(crate) mod grant_table;
pub(crate) mod journal;
mod node;
mod place;
pub(crate) mod record;
