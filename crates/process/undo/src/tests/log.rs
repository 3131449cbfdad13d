//! An undo log in memory, whose host can crash or lose power.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;

use crate::{Error, Host, Result};

#[derive(Default)]
pub(super) struct Log {
    pub(super) records: BTreeMap<u64, Vec<u8>>,
    /// The position of the next record.
    pub(super) end: u64,
    /// The position and the previous record of each change since the last sync.
    unsynced: Vec<(u64, Option<Vec<u8>>)>,
    generation: u32,
    /// Set for a job that is not resumed after a power failure.
    pub(super) is_temporary: bool,
    pub(super) warnings: Vec<String>,
    /// Number of crash points that are passed before the crash.
    pub(super) crash_after: Option<u32>,
}

impl Log {
    pub(super) fn crash_point(&mut self) -> Result<()> {
        if let Some(count) = &mut self.crash_after {
            *count = count.checked_sub(1).ok_or(Error::Host("crash".into()))?;
        }
        Ok(())
    }

    /// Loses the newest `count` changes, unless they are synced.
    pub(super) fn lose_power(&mut self, count: usize) {
        for (position, previous) in self.unsynced.drain(..).rev().take(count) {
            match previous {
                Some(record) => _ = self.records.insert(position, record),
                None => self.end = self.records.remove_entry(&position).unwrap().0,
            }
        }
        self.generation += 1;
    }
}

impl Host for Log {
    fn log(&mut self, record: &[u8]) -> Result<u64> {
        self.crash_point()?;
        self.records.insert(self.end, record.to_vec());
        self.unsynced.push((self.end, None));
        self.end += 1;
        Ok(self.end - 1)
    }

    fn sync_log(&mut self) -> Result<()> {
        self.crash_point().map(|()| self.unsynced.clear())
    }

    fn log_generation(&self) -> Option<u32> {
        (!self.is_temporary).then_some(self.generation)
    }

    fn last_record(&mut self, range: Range<u64>) -> Result<Option<(u64, Vec<u8>)>> {
        let last = self.records.range(range).next_back();
        Ok(last.map(|it| (*it.0, it.1.clone())))
    }

    fn remove_record(&mut self, position: u64) -> Result<()> {
        self.crash_point()?;
        let removed = self.records.remove(&position);
        self.unsynced.extend(removed.map(|it| (position, Some(it))));
        Ok(())
    }

    fn check_lease(&mut self) -> Result<()> {
        self.crash_point()
    }

    fn request_space(&mut self) {}

    fn set_directory(&mut self, _: &Path) -> Result<()> {
        Ok(())
    }

    fn warn(&mut self, text: String) {
        self.warnings.push(text);
    }
}
