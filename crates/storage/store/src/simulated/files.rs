//! File access for background jobs on the simulated machine. The process can be killed after any
//! operation.

use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use super::{Contents, Machine, State};
use crate::directory::TEMP_SUFFIX;
use crate::disk::{Directory, Files, ReadFiles};
use crate::error::FileError;

/// A simulated process and its machine.
#[derive(Debug, Clone)]
pub(super) struct Process {
    pub(super) machine: Machine,
    pub(super) id: u64,
}

impl Process {
    /// Counts one operation and locks the machine's state. Fails if the process has been killed.
    pub(super) fn step(&self) -> io::Result<MutexGuard<'_, State>> {
        let mut state = self.machine.state();
        state.operation(self.id)?;
        Ok(state)
    }
}

impl ReadFiles for Process {
    fn path(&self, name: &str) -> PathBuf {
        PathBuf::from("simulated:").join(name)
    }

    fn length(&self, name: &str) -> Result<u64, FileError> {
        let mut state = self.machine.state();
        let file = state.file(name);
        let file = file.map_err(|error| self.file_error("read", name, error))?;
        Ok(file.cached.len() as u64)
    }

    fn read_at(&self, name: &str, offset: u64, buffer: &mut [u8]) -> Result<(), FileError> {
        let mut state = self.machine.state();
        let mut read = || {
            state.check_alive(self.id)?;
            let cached = &state.file(name)?.cached;
            let rest = cached.get(offset as usize..);
            let bytes = rest.and_then(|rest| rest.get(..buffer.len()));
            buffer.copy_from_slice(bytes.ok_or(io::ErrorKind::UnexpectedEof)?);
            Ok(())
        };
        read().map_err(|error| self.file_error("read", name, error))
    }
}

impl Directory for Process {
    fn list(&self, directory: &str) -> Result<Vec<String>, FileError> {
        Ok(self.machine.state().list(directory))
    }

    fn read(&self, name: &str, skip: Range<u64>, buffer: &mut Vec<u8>) -> Result<(), FileError> {
        let mut state = self.machine.state();
        let failed = |error| self.file_error("read", name, error);
        let cached = &state.file(name).map_err(failed)?.cached;
        let last = cached.iter().rposition(|&byte| byte != 0);
        let end = last.map_or(0, |last| last + 1);
        buffer.clear();
        buffer.extend_from_slice(&cached[..end]);
        if let Some(skipped) = buffer.get_mut(skip.start as usize..end.min(skip.end as usize)) {
            skipped.fill(0);
        }
        Ok(())
    }

    fn replace(&self, name: &str, bytes: &[u8]) -> Result<(), FileError> {
        let replaced = self.step().and_then(|mut state| state.replace(name, bytes));
        replaced.map_err(|error| self.file_error("write", name, error))
    }

    fn remove(&self, name: &str) -> Result<(), FileError> {
        let removed = self.step().and_then(|mut state| state.remove(name));
        removed.map_err(|error| self.file_error("remove", name, error))
    }

    fn now(&self) -> Duration {
        Duration::ZERO
    }

    fn files(self: Arc<Self>) -> io::Result<Box<dyn Files + Send>> {
        Ok(Box::new(SimulatedFiles {
            process: Arc::unwrap_or_clone(self),
            pending_file: None,
        }))
    }

    fn free_bytes(&self) -> Option<u64> {
        self.machine.state().free_bytes
    }
}

/// The [`Files`] implementation of one simulated process.
pub(super) struct SimulatedFiles {
    pub(super) process: Process,
    /// Name of the file that is being written.
    pub(super) pending_file: Option<String>,
}

impl Files for SimulatedFiles {
    fn directory(&self) -> Arc<dyn Directory> {
        Arc::new(self.process.clone())
    }

    fn create(&mut self, name: &str) -> io::Result<()> {
        self.abort();
        let mut state = self.process.step()?;
        state.allocate(0)?;
        let temp_name = format!("{name}{TEMP_SUFFIX}");
        state.files.insert(temp_name, Contents::default());
        self.pending_file = Some(name.to_owned());
        Ok(())
    }

    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        let temp_name = format!("{}{TEMP_SUFFIX}", require_pending(&self.pending_file)?);
        let mut state = self.process.step()?;
        state.allocate(bytes.len() as u64)?;
        state.file(&temp_name)?.append(bytes);
        Ok(())
    }

    fn finish(&mut self) -> io::Result<()> {
        let name = require_pending(&self.pending_file)?;
        let temp_name = format!("{name}{TEMP_SUFFIX}");
        let mut state = self.process.step()?;
        state.sync_outcome()?;
        state.operation(self.process.id)?;
        let removed = state.files.remove(&temp_name);
        let mut contents = removed.ok_or(io::ErrorKind::NotFound)?;
        contents.sync();
        state.files.insert(name, contents);
        self.pending_file = None;
        Ok(())
    }

    fn abort(&mut self) {
        if let Some(name) = self.pending_file.take()
            && let Ok(mut state) = self.process.step()
        {
            let temp_name = format!("{name}{TEMP_SUFFIX}");
            let removed = state.files.remove(&temp_name);
            state.release(removed.map_or(0, |removed| removed.cached.len() as u64));
        }
    }
}

fn require_pending(pending: &Option<String>) -> io::Result<String> {
    let name = pending.clone();
    name.ok_or_else(|| io::Error::other("no file is open for writing"))
}
