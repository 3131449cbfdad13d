//! What the commands that connect to a running cluster have in common.

pub(crate) mod args;
pub(crate) mod join;
pub(crate) mod observer;
