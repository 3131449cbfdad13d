//! The [`Disk`] implementation of the simulated machine.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use super::files::{Process, SimulatedFiles};
use super::{Contents, Snapshot};
use crate::directory::TEMP_SUFFIX;
use crate::disk::{Directory, Disk, Job, NewSegment, SegmentFile, UnsyncedRange, clone_result};

/// One process's view of a [`Machine`](super::Machine)'s directory.
pub struct SimulatedDisk {
    process: Process,
    /// The segment being created, and the number of polls until it is ready.
    creating: Option<(NewSegment, u32)>,
    retired: Vec<SimulatedSegment>,
    /// Snapshots of the files being synced, and the number of polls until the sync completes.
    syncing: Option<(Vec<(String, Snapshot)>, u32)>,
    /// Result of the last background sync, until it is polled.
    synced: Option<io::Result<()>>,
    /// Queued background jobs. The first one runs after `polls_left` more polls.
    jobs: VecDeque<Job>,
    polls_left: u32,
    /// The file access of the background jobs.
    job_files: SimulatedFiles,
}

impl SimulatedDisk {
    pub(super) fn new(process: Process) -> Self {
        Self {
            job_files: SimulatedFiles {
                process: process.clone(),
                pending_file: None,
            },
            process,
            creating: None,
            retired: Vec::new(),
            syncing: None,
            synced: None,
            jobs: VecDeque::new(),
            polls_left: 0,
        }
    }

    fn complete_sync(&self, files: &[(String, Snapshot)]) -> io::Result<()> {
        let mut state = self.process.machine.state();
        for (name, snapshot) in files {
            state.operation(self.process.id)?;
            let outcome = state.sync_outcome();
            if let Ok(contents) = state.file(name) {
                match outcome {
                    Ok(()) => contents.sync_snapshot(snapshot),
                    Err(_) => contents.fail_to_sync_snapshot(snapshot),
                }
            }
            outcome?;
        }
        Ok(())
    }

    fn run_next_job(&mut self) {
        if let Some(job) = self.jobs.pop_front() {
            job(&mut self.job_files);
            self.polls_left = self.process.machine.state().job_polls;
        }
    }

    fn segment(&self, name: &str) -> SimulatedSegment {
        SimulatedSegment {
            process: self.process.clone(),
            name: name.into(),
        }
    }
}

impl Drop for SimulatedDisk {
    fn drop(&mut self) {
        let mut state = self.process.machine.state();
        if state.lock == Some(self.process.id) {
            state.lock = None;
        }
    }
}

impl Disk for SimulatedDisk {
    type File = SimulatedSegment;

    fn directory(&self) -> Arc<dyn Directory> {
        Arc::new(self.process.clone())
    }

    fn lock(&mut self) -> io::Result<()> {
        let mut state = self.process.step()?;
        if let Some(holder) = state.lock {
            let holder = format!("process {holder}");
            return Err(io::Error::new(io::ErrorKind::ResourceBusy, holder));
        }
        state.lock = Some(self.process.id);
        Ok(())
    }

    fn open(&mut self, name: &str, bytes: u64, _: u64, _: bool) -> io::Result<SimulatedSegment> {
        let length = self.process.step()?.file(name)?.cached.len() as u64;
        assert_eq!(length, bytes, "a segment is opened with its full length");
        Ok(self.segment(name))
    }

    fn rewrite(&mut self, range: &UnsyncedRange) -> io::Result<()> {
        self.process.step()?.rewrite(range)?;
        self.process.step()?.sync(&range.name)
    }

    fn create(&mut self, segment: NewSegment) -> io::Result<SimulatedSegment> {
        let mut state = self.process.machine.state();
        let temp_name = format!("{}{TEMP_SUFFIX}", segment.name);
        state.operation(self.process.id)?;
        // On a full disk, the file takes all remaining space before the creation fails.
        let taken = match state.allocate(segment.bytes) {
            Err(error) if error.kind() == io::ErrorKind::StorageFull => state.free_bytes.take(),
            other => other.map(|()| None)?,
        };
        let mut bytes = segment.header;
        bytes.resize(taken.unwrap_or(segment.bytes) as usize, 0);
        let file = Contents::synced(bytes);
        state.files.insert(temp_name.clone(), file);
        if taken.is_some() {
            state.free_bytes = Some(0);
        }
        // A process killed here leaves the temporary file on disk.
        state.operation(self.process.id)?;
        let file = state.files.remove(&temp_name).expect("inserted above");
        if taken.is_some() {
            state.free_bytes = taken;
            return Err(io::ErrorKind::StorageFull.into());
        }
        state.files.insert(segment.name.clone(), file);
        Ok(self.segment(&segment.name))
    }

    fn start_create(&mut self, segment: NewSegment) {
        assert!(self.creating.is_none(), "a creation is already in progress");
        let polls = self.process.machine.state().create_polls;
        self.creating = Some((segment, polls));
    }

    fn poll_create(&mut self) -> Option<io::Result<SimulatedSegment>> {
        match self.creating.take()? {
            (segment, 0) => Some(self.create(segment)),
            (segment, polls) => {
                self.creating = Some((segment, polls - 1));
                None
            }
        }
    }

    fn retire(&mut self, file: SimulatedSegment) {
        self.retired.push(file);
    }

    fn start_sync(&mut self, file: &SimulatedSegment, earlier: Vec<UnsyncedRange>) {
        assert!(self.syncing.is_none(), "a sync is already in progress");
        let mut state = self.process.machine.state();
        for range in &earlier {
            // Errors are ignored here. A killed process gets its error when the sync completes.
            let alive = state.operation(self.process.id);
            let _ = alive.and_then(|()| state.rewrite(range));
        }
        let retired = self.retired.drain(..).map(|file| file.name);
        let earlier = earlier.into_iter().map(|range| range.name);
        let names = earlier.chain(retired).chain([file.name.clone()]);
        // Skip files that have been removed, because they have nothing left to sync.
        let snapshot = |name: String| Some((name.clone(), state.file(&name).ok()?.snapshot()));
        self.syncing = Some((names.filter_map(snapshot).collect(), state.sync_polls));
    }

    fn poll_sync(&mut self) -> Option<io::Result<()>> {
        match self.syncing.take() {
            None => {}
            Some((files, 0)) => self.synced = Some(self.complete_sync(&files)),
            Some((files, polls)) => self.syncing = Some((files, polls - 1)),
        }
        self.synced.take()
    }

    fn finish_syncs(&mut self) -> io::Result<()> {
        if let Some((files, _)) = self.syncing.take() {
            let outcome = self.complete_sync(&files);
            clone_result(self.synced.insert(outcome))?;
        }
        self.retired.drain(..).try_for_each(|mut file| file.sync())
    }

    fn start_job(&mut self, job: Job) {
        if self.jobs.is_empty() {
            self.polls_left = self.process.machine.state().job_polls;
        }
        self.jobs.push_back(job);
    }

    fn poll_jobs(&mut self) {
        match self.polls_left.checked_sub(1) {
            Some(left) if !self.jobs.is_empty() => self.polls_left = left,
            _ => self.run_next_job(),
        }
    }

    fn drain(&mut self) {
        while !self.jobs.is_empty() {
            self.run_next_job();
        }
    }
}

/// A segment of a [`SimulatedDisk`].
#[derive(Debug)]
pub struct SimulatedSegment {
    process: Process,
    name: String,
}

impl SegmentFile for SimulatedSegment {
    fn write(&mut self, offset: u64, bytes: &[u8]) {
        let mut state = self.process.machine.state();
        let mut offset = offset as usize;
        for word in bytes.chunks(8) {
            if state.operation(self.process.id).is_err() {
                return;
            }
            let file = state.file(&self.name).expect("an open segment exists");
            file.store(offset, word);
            offset += word.len();
        }
    }

    fn publish(&mut self, offset: u64, word: u64) {
        assert!(offset.is_multiple_of(8), "only aligned words are atomic");
        self.write(offset, &word.to_le_bytes());
    }

    fn sync(&mut self) -> io::Result<()> {
        self.process.step()?.sync(&self.name)
    }
}
