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
    Directory, Durability, EVENTS, INVOCATION, Invocation, OUTPUT, REQUESTS, STATUS, UPDATE_PERIOD,
    read,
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

    /// Adds printed output, and drops the oldest beyond [`TAIL_BYTES`].
    pub(crate) fn push(&self, entry: &Entry) {
        let tail = &mut *lock(&self.0);
        let start = entry.bytes.len().saturating_sub(TAIL_BYTES);
        let bytes = entry.bytes[start..].to_vec();
        tail.bytes += bytes.len();
        tail.entries.push_back(Entry { bytes, ..*entry });
        while tail.bytes > TAIL_BYTES
            && let Some(oldest) = tail.entries.pop_front()
        {
            tail.bytes -= oldest.bytes.len();
            tail.dropped = Some(oldest.sequence);
        }
        if start > 0 {
            tail.dropped = tail.dropped.max(Some(entry.sequence));
        }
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
            directory.store(INVOCATION, &invocation, Durability::Synced)?;
        }
        let previous = directory.load::<Record>(STATUS).ok();
        let mut events = Vec::new();
        if let Some(previous) = &previous
            && previous.state.is_active()
        {
            // The previous run was killed before it could record its end.
            events.push((previous.updated_unix_ms, Event::End { state: State::Lost }));
        }
        let record = continued(previous.unwrap_or_default());
        let owner = Owner::current();
        let host = owner.host.clone();
        events.push((unix_ms(), Event::Start { host }));

        let mut writer = Writer {
            next_sequence: record.next_sequence,
            shared: Arc::new(Mutex::new(Shared {
                events,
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
        if needs_prompt_update(&old, record) {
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

/// Returns whether a command may be waiting for the change from the `old` to the `new` record.
fn needs_prompt_update(old: &Record, new: &Record) -> bool {
    old.state != new.state
        || old.checkpoints != new.checkpoints
        || old.obstacle.is_some() != new.obstacle.is_some()
        || old.conflicts.is_some() != new.conflicts.is_some()
        || old.answers != new.answers
}

/// The state of the publisher's thread.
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
    /// Writes the logs and the record, and reads requests, until the record is no longer active.
    /// Only an error of the last iteration is returned.
    fn run(&mut self) -> io::Result<()> {
        loop {
            let mut shared = lock(&self.shared);
            let mut record = shared.record.clone();
            let events = std::mem::take(&mut shared.events);
            let is_urgent = std::mem::take(&mut shared.is_urgent);
            drop(shared);

            let is_stale = |at: Instant| at.elapsed() + PERIOD > UPDATE_PERIOD;
            let is_due = is_urgent || self.updated_at.is_none_or(is_stale);
            let is_last = !record.state.is_active();
            let old_sequence = self.next_sequence;
            let mut result = self.write_logs(events);
            // A stale position would make the next run copy output twice.
            if is_due || is_last || self.next_sequence != old_sequence {
                record.owner = self.owner.clone();
                record.next_sequence = self.next_sequence;
                record.updated_unix_ms = unix_ms();
                self.updated_at = Some(Instant::now());
                let durability = if is_last {
                    Durability::Synced
                } else {
                    Durability::Cached
                };
                result = result.and(self.directory.store(STATUS, &record, durability));
            }
            if is_last {
                return result;
            }
            self.read_requests();
            thread::park_timeout(until_tick(PERIOD));
        }
    }

    /// Appends the new output to its copy, and `events` and Plurix's messages to the history.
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
        for (name, bytes) in [(OUTPUT, &output[..]), (EVENTS, lines.as_bytes())] {
            if !bytes.is_empty() {
                self.directory.append(name, bytes)?;
            }
        }
        Ok(())
    }

    /// Queues the complete lines that have been appended to the request file.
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
