//! The thread of `plurix run` that writes the control directory and reads its requests. A slow file
//! server therefore delays neither the supervision of the job nor its output.

use std::collections::VecDeque;
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use plurix::platform::until_tick;
use plurix::private;
use plurix_jobs::Entry;
use plurix_launcher::UserRequest;

use super::record::{Event, Owner, Record, State, unix_ms};
use super::request;
use super::{
    Directory, EVENTS, INVOCATION, Invocation, OUTPUT, REQUESTS, STATUS, UPDATE_PERIOD, read,
};
use crate::threads::lock;

const PERIOD: Duration = Duration::from_millis(500);
/// Maximum number of bytes of output that are copied per period.
const TAIL_BYTES: usize = 1 << 20;

/// The output that has been printed, but not copied to the directory.
#[derive(Debug, Clone, Default)]
pub(crate) struct OutputTail(Arc<Mutex<Tail>>);

#[derive(Debug, Default)]
struct Tail {
    entries: VecDeque<Entry>,
    bytes: usize,
    /// The position of the latest entry that was dropped or shortened.
    dropped: Option<u64>,
    is_new_job: bool,
}

impl OutputTail {
    /// Notes that the directory's earlier files belong to another job.
    pub(crate) fn on_new_job(&self) {
        lock(&self.0).is_new_job = true;
    }

    /// Notes that this run's output starts with entry `first`. A run that was killed may have
    /// printed earlier entries without copying them.
    pub(crate) fn on_start(&self, first: u64) {
        lock(&self.0).dropped = first.checked_sub(1);
    }

    pub(crate) fn push(&self, entry: &Entry) {
        let tail = &mut *lock(&self.0);
        let start = entry.bytes.len().saturating_sub(TAIL_BYTES);
        let bytes = entry.bytes[start..].to_vec();
        tail.bytes += bytes.len();
        tail.entries.push_back(Entry { bytes, ..*entry });
        while tail.bytes > TAIL_BYTES
            && let Some(oldest) = tail.entries.pop_front()
        {
            (tail.bytes, tail.dropped) = (tail.bytes - oldest.bytes.len(), Some(oldest.sequence));
        }
        tail.dropped = tail.dropped.max((start > 0).then_some(entry.sequence));
    }
}

#[derive(Debug, Default)]
struct Shared {
    record: Record,
    /// Set if the record must be written before its next regular update.
    is_urgent: bool,
    events: Vec<(u64, Event)>,
    requests: VecDeque<UserRequest>,
}

#[derive(Debug)]
pub(crate) struct Publisher {
    shared: Arc<Mutex<Shared>>,
    thread: JoinHandle<io::Result<()>>,
}

impl Publisher {
    /// Takes over the control directory in `dir`, which the run must have reserved. `continued`
    /// turns the record of the previous run into that of this one.
    pub(crate) fn start(
        dir: &Path,
        invocation: Option<Invocation>,
        tail: OutputTail,
        continued: impl FnOnce(Record) -> Record,
    ) -> io::Result<Self> {
        let absolute = std::path::absolute(dir)?;
        let directory = Directory { dir: absolute };
        if lock(&tail.0).is_new_job {
            // The directory does not exist unless the earlier job's data was deleted by hand.
            let _ = std::fs::remove_dir_all(directory.path(""));
        }
        private::create_dir(&directory.path(""))?;
        private::create(&directory.path(REQUESTS))?;
        if let Some(mut invocation) = invocation {
            invocation.dir = dir.canonicalize()?.into();
            directory.store(INVOCATION, &invocation, true)?;
        }
        let previous = directory.load::<Record>(STATUS).ok();
        let lost = previous.as_ref().filter(|it| it.state.is_active());
        let lost = lost.map(|it| (it.updated_unix_ms, Event::End { state: State::Lost }));
        let (record, owner) = (continued(previous.unwrap_or_default()), Owner::current());
        let host = owner.host.clone();
        let start = (unix_ms(), Event::Start { host });
        let mut writer = Writer {
            next_sequence: record.next_sequence,
            shared: Arc::new(Mutex::new(Shared {
                events: lost.into_iter().chain([start]).collect(),
                record,
                ..Shared::default()
            })),
            request_offset: 0,
            updated_at: None,
            directory,
            owner,
            tail,
        };
        let shared = Arc::clone(&writer.shared);
        let thread = thread::Builder::new().name("plurix-control".to_owned());
        let thread = thread.spawn(move || writer.run())?;
        Ok(Self { shared, thread })
    }

    /// Replaces the record, and adds events with their times.
    pub(crate) fn publish(&self, record: &Record, events: &mut Vec<(u64, Event)>) {
        let shared = &mut *lock(&self.shared);
        let old = std::mem::replace(&mut shared.record, record.clone());
        shared.events.append(events);
        let outline = |it: &Record| {
            (
                it.state,
                it.checkpoints,
                it.obstacle.is_some(),
                it.conflicts.is_some(),
            )
        };
        if outline(&old) != outline(record) || old.answers != record.answers {
            shared.is_urgent = true;
            self.thread.thread().unpark();
        }
    }

    pub(crate) fn next_request(&self) -> Option<UserRequest> {
        lock(&self.shared).requests.pop_front()
    }

    /// Waits until a record that is not [active](State::is_active) has been written.
    pub(crate) fn finish(self) -> io::Result<()> {
        // The thread has reported its own panic.
        self.thread.join().unwrap_or(Ok(()))
    }
}

struct Writer {
    directory: Directory,
    shared: Arc<Mutex<Shared>>,
    tail: OutputTail,
    owner: Owner,
    next_sequence: u64,
    /// Number of bytes of the requests that have been read.
    request_offset: usize,
    updated_at: Option<Instant>,
}

impl Writer {
    fn run(&mut self) -> io::Result<()> {
        loop {
            let mut shared = lock(&self.shared);
            let (mut record, events) = (shared.record.clone(), std::mem::take(&mut shared.events));
            let is_stale = |it: Instant| it.elapsed() + PERIOD > UPDATE_PERIOD;
            let is_urgent = std::mem::take(&mut shared.is_urgent);
            let is_due = is_urgent || self.updated_at.is_none_or(is_stale);
            drop(shared);
            let (sequence, is_last) = (self.next_sequence, !record.state.is_active());
            let mut result = self.write_logs(events);
            // A stale position would make the next run copy output twice.
            if is_due || is_last || sequence != self.next_sequence {
                (record.owner, record.next_sequence) = (self.owner.clone(), self.next_sequence);
                (record.updated_unix_ms, self.updated_at) = (unix_ms(), Some(Instant::now()));
                result = result.and(self.directory.store(STATUS, &record, is_last));
            }
            if is_last {
                return result;
            }
            self.read_requests();
            thread::park_timeout(until_tick(PERIOD));
        }
    }

    fn write_logs(&mut self, mut events: Vec<(u64, Event)>) -> io::Result<()> {
        let tail = std::mem::take(&mut *lock(&self.tail.0));
        let mut output = Vec::new();
        if tail.dropped >= Some(self.next_sequence) {
            output.extend(b"\n[plurix: this copy omits output that came too quickly, or just before a kill]\n");
        }
        // A resumed job prints its output again if the user's file has been truncated.
        for entry in tail.entries.into_iter() {
            if entry.sequence >= self.next_sequence {
                self.next_sequence = entry.sequence + 1;
                output.extend(&entry.bytes);
                if entry.is_diagnostic {
                    let text = String::from_utf8_lossy(&entry.bytes).into();
                    events.push((unix_ms(), Event::Message { text }));
                }
            }
        }
        let line = |event| format!("{}\n", serde_json::json!(event));
        let lines = String::from_iter(events.iter().map(line));
        let logs = [(OUTPUT, &output[..]), (EVENTS, lines.as_bytes())].into_iter();
        (logs.filter(|it| !it.1.is_empty())).try_for_each(|it| self.directory.append(it.0, it.1))
    }

    fn read_requests(&mut self) {
        // Opening the file again makes an NFS client notice changes.
        let bytes = read(&self.directory.path(REQUESTS)).unwrap_or_default();
        let new = String::from_utf8_lossy(bytes.get(self.request_offset..).unwrap_or_default());
        for line in new.split_inclusive('\n').filter(|it| it.ends_with('\n')) {
            self.request_offset += line.len();
            lock(&self.shared).requests.extend(request::parse(line));
        }
    }
}
