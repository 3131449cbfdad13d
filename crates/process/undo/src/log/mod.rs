//! The undo log: its [records](record), their way to the host ([`journal`], [`table`]), and the
//! state that they describe ([`change_set`]).

pub(crate) mod change_set;
pub(crate) mod journal;
mod node;
pub(crate) mod record;
pub(crate) mod table;
