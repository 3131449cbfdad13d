//! An undo log in memory, whose host can crash or lose power.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;

use crate::{Error, Host, Result};

type Entry = (u64, Vec<u8>);

#[derive(Default)]
pub(crate) struct Log {
    pub(super) records: BTreeMap<u64, Vec<u8>>,
    /// The position of the next record.
    pub(super) end: u64,
    /// For each change since the last sync, the previous `end` and the record that it has removed.
    unsynced: Vec<(u64, Option<Entry>)>,
    generation: u32,
    /// Set for a job that is not resumed after a power failure.
    pub(super) is_temporary: bool,
    pub(super) ends_with_host: bool,
    pub(super) warnings: Vec<String>,
    /// Number of crash points that are passed before the crash.
    pub(crate) crash_after: Option<u32>,
}

impl Log {
    pub(super) fn crash_point(&mut self) -> Result<()> {
        if let Some(count) = &mut self.crash_after {
            *count = count.checked_sub(1).ok_or(Error::Host("crash".into()))?;
        }
        Ok(())
    }

    /// Loses the newest `count` changes, unless they are synced.
    pub(crate) fn lose_power(&mut self, count: usize) {
        for (end, removed) in self.unsynced.drain(..).rev().take(count) {
            self.end = end;
            self.records.split_off(&end);
            self.records.extend(removed);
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

    fn replace_last(
        &mut self,
        positions: Range<u64>,
        records: &BTreeMap<u64, Vec<u8>>,
    ) -> Result<()> {
        assert_eq!(self.records.keys().next_back(), Some(&positions.start));
        self.remove_record(positions.start)?;
        self.records.extend(records.clone());
        self.end = positions.end;
        Ok(())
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
        self.unsynced
            .extend(removed.map(|it| (self.end, Some((position, it)))));
        Ok(())
    }

    fn check_lease(&mut self) -> Result<()> {
        self.crash_point()
    }

    fn survives_host_loss(&mut self) -> bool {
        !self.ends_with_host
    }

    fn request_space(&mut self) {}

    fn set_directory(&mut self, _: &Path) -> Result<()> {
        Ok(())
    }

    fn warn(&mut self, text: String) {
        self.warnings.push(text);
    }
}
