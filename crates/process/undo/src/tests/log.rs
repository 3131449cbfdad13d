//! An undo log in memory, whose host can crash or lose power.

use std::path::Path;
use std::sync::{Mutex, MutexGuard};

use crate::{Durability, Error, Host, Result, lock};

#[derive(Debug, Default)]
pub(super) struct Log(Mutex<State>);

#[derive(Debug, Default)]
pub(super) struct State {
    /// An entry's position is its index.
    pub(super) entries: Vec<Vec<u8>>,
    /// Number of entries that are trimmed, and that are durable.
    pub(super) trimmed: usize,
    synced: usize,
    pub(super) syncs: usize,
    pub(super) warnings: Vec<String>,
    /// Number of crash points that are passed before the crash.
    pub(super) crash_after: Option<u32>,
}

impl Log {
    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.0)
    }

    pub(super) fn crash_point(&self) -> Result<()> {
        if let Some(count) = &mut self.state().crash_after {
            *count = count.checked_sub(1).ok_or(Error::Host("crash".into()))?;
        }
        Ok(())
    }

    pub(super) fn lose_power(&self) {
        let state = &mut *self.state();
        state.entries.truncate(state.synced);
    }
}

impl Host for Log {
    fn append(&self, entry: &[u8], durability: Durability) -> Result<u64> {
        self.crash_point()?;
        let mut state = self.state();
        state.entries.push(entry.to_vec());
        if durability == Durability::Immediate {
            (state.synced, state.syncs) = (state.entries.len(), state.syncs + 1);
        }
        Ok(state.entries.len() as u64)
    }

    fn entry_before(&self, end: u64) -> Result<Option<(u64, Vec<u8>)>> {
        let state = self.state();
        let index = (state.trimmed..state.entries.len().min(end as usize)).next_back();
        Ok(index.map(|it| (it as u64, state.entries[it].clone())))
    }

    fn is_resumable(&self) -> bool {
        true
    }

    fn check_lease(&self) -> Result<()> {
        self.crash_point()
    }

    fn request_space(&self) {}

    fn set_directory(&self, _: &Path) -> Result<()> {
        Ok(())
    }

    fn warn(&self, text: String) {
        self.state().warnings.push(text);
    }
}
