//! Passes frequent changes to directories to the undo log without a stop.
//!
//! While one thread makes such calls in quick succession, a server thread polls a mailbox in shared
//! memory. The handler posts its call there, and makes it when the server has recorded it. If the
//! mailbox is closed or in use, the call stops as usual.
//!
//! The *handler* is code that the tracer injects into the program. To *record* a call is to save
//! what it will change in the *undo log* (`Recorder`), so that a rollback can revert it. If the
//! undo log needs the result too, it has the thread make the call in mid-recording (`EXECUTE`).
//!
//! ```text
//!   IDLE ─▶ POSTED ─┬─▶ EXECUTE ─▶ FAILED ─┬─▶ RETURN or REFUSE ─▶ IDLE
//!                   ├──────────────────────┘
//!                   └─▶ PROCEED
//! ```
//!
//! A thread whose call has succeeded needs no further reply. It *abandons* the call: it leaves the
//! result in the mailbox and continues, while the server finishes the recording and unlocks. The
//! tracer does the same for a thread that stops or dies in any state.
//!
//! **Invariants**: the tracer and the server agree on whether an abandoned call has taken effect.
//! Until it is recorded, no other change to a file starts, no checkpoint is taken, and the job does
//! not end. Any process of the job can write to the mailbox, so it stays closed once one of them
//! has changed its rights.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStringExt as _;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use plurix_undo::{Recorder, SharedWords};

use crate::error::Result;
use crate::files::{CopiedPath, DirectoryCache, Outcome, Request, Thread};
use crate::sys::Pid;
use crate::sys::ptrace::Syscall;
use crate::tracer::{TIME_SLICE, Tracee};

/// The offset of the mailbox in the file of the output buffer, and its size.
pub(crate) const OFFSET: u64 = 64;
pub(super) const BYTES: u64 = 8 * (word::PATHS + 2 * word::PATH_WORDS) as u64;

/// The indexes of the mailbox's words.
pub(crate) mod word {
    /// Zero if the mailbox is open, or else a value that identifies the calling thread.
    pub(crate) const LOCK: usize = 0;
    pub(crate) const STATE: usize = 1;
    /// Nonzero if the thread may be sleeping on the futex in [`STATE`].
    pub(crate) const IS_SLEEPING: usize = 2;
    pub(crate) const RESULT: usize = 3;
    /// The ids of the process and the thread, the number of the call, and its six arguments.
    pub(crate) const CALL: usize = 4;
    /// Two paths of the call. Each is its address, or zero, followed by its first bytes.
    pub(crate) const PATHS: usize = 16;
    pub(crate) const PATH_WORDS: usize = 32;
}

/// The values of [`word::STATE`]. The handler waits for one from [`EXECUTE`](state::EXECUTE) on.
pub(crate) mod state {
    pub(crate) const IDLE: u64 = 0;
    pub(crate) const POSTED: u64 = 1;
    /// The thread has made the call, and has stored its error number as the result.
    pub(crate) const FAILED: u64 = 2;
    /// Make the call, and report a failure or abandon the call.
    pub(crate) const EXECUTE: u64 = 3;
    /// Leave the mailbox, and make the call.
    pub(crate) const PROCEED: u64 = 4;
    pub(crate) const RETURN: u64 = 5;
    /// Repeat the call with a stop.
    pub(crate) const REFUSE: u64 = 6;
}

/// The values of [`word::LOCK`] that identify no thread.
const OPEN: u64 = 0;
const CLOSED: u64 = u64::MAX;
pub(crate) const ABANDONED: u64 = u64::MAX - 1;
/// The value of [`word::RESULT`] if the thread has died. No system call returns it.
const NO_RESULT: i64 = i64::MIN;
/// The mailbox opens after this many calls of one thread that are less than [`IDLE_AFTER`] apart.
const STREAK_MIN: u32 = 4;
const IDLE_AFTER: Duration = Duration::from_millis(1);
/// If other threads keep the server from its core for more than a third of the time, and by this
/// much, it closes the mailbox for [`BACKOFF`].
const PREEMPTED_MAX: Duration = Duration::from_millis(20);
const BACKOFF: Duration = Duration::from_millis(200);
/// Number of times that the server reads the state before it yields. They should outlast a typical
/// call, because a call that ends during the yield has to wait for that system call.
const POLLS: u32 = 1024;

#[derive(Debug)]
struct Shared {
    words: SharedWords,
    is_disabled: AtomicBool,
    recorder: Arc<Recorder>,
}

/// The tracer's side of the mailbox.
#[derive(Debug)]
pub(in crate::tracer) struct Mailbox {
    shared: Arc<Shared>,
    server: Option<std::thread::Thread>,
    streak: Streak,
}

/// The latest calls that have stopped, all of one thread and in quick succession.
#[derive(Debug)]
struct Streak {
    tid: Pid,
    calls: u32,
    latest_at: Instant,
}

impl Streak {
    /// Counts a call of thread `tid`, which starts a new streak unless it continues this one.
    fn add_call(&mut self, tid: Pid) {
        let continues = self.tid == tid && self.latest_at.elapsed() < IDLE_AFTER;
        *self = Self {
            tid,
            calls: if continues { self.calls + 1 } else { 1 },
            latest_at: Instant::now(),
        };
    }
}

/// A measure of how long other threads have recently kept the server from its core. It grows while
/// they use the core, and decays at half of that rate while they do not.
#[derive(Debug, Default)]
struct Preemption {
    time: Duration,
}

impl Preemption {
    /// Returns whether the cores are oversubscribed, so that polling slows the job down.
    fn is_excessive(&self) -> bool {
        self.time > PREEMPTED_MAX
    }

    /// Offers the core to other threads, and updates the measure. Returns the time at which this
    /// thread has the core again, which is the `last_yield_end` for the next call.
    fn yield_core(&mut self, last_yield_end: Instant) -> Instant {
        let yield_start = Instant::now();
        std::thread::yield_now();
        let yield_end = Instant::now();

        let yield_time = yield_end - yield_start;
        let has_another_thread_run = yield_time > TIME_SLICE;
        if has_another_thread_run {
            self.time += yield_time;
        } else {
            let undisturbed_time = yield_end - last_yield_end;
            self.time = self.time.saturating_sub(undisturbed_time / 2);
        }
        yield_end
    }
}

impl Mailbox {
    /// Creates a closed mailbox in `file`, which the job's processes map too.
    ///
    /// Through the mailbox, a thread passes its changes to directories to `recorder` without a
    /// ptrace stop. `note_stopped_call` later starts the server thread, which polls the mailbox.
    pub(super) fn new(file: &File, recorder: Arc<Recorder>) -> io::Result<Self> {
        let words = SharedWords::map(file, (OFFSET + BYTES) as usize / 8)?;
        let shared = Arc::new(Shared {
            words,
            // The server and the calling thread both poll, which is pointless on a single core.
            is_disabled: (rustix::thread::sched_getaffinity(None)?.count() < 2).into(),
            recorder,
        });
        shared.word(word::LOCK).store(CLOSED, SeqCst);
        Ok(Self {
            shared,
            server: None,
            streak: Streak {
                // No thread has this id, so the first call starts a new streak.
                tid: 0,
                calls: 0,
                latest_at: Instant::now(),
            },
        })
    }

    /// Notes that thread `tid` has stopped for a change to a directory. After a streak of such
    /// calls in quick succession, wakes or starts the server thread. The server opens the mailbox,
    /// through which further calls are recorded without a ptrace stop.
    pub(in crate::tracer) fn note_stopped_call(&mut self, tid: Pid) {
        self.streak.add_call(tid);
        if self.streak.calls >= STREAK_MIN && !self.shared.is_disabled.load(SeqCst) {
            self.wake_or_start_server();
        }
    }

    fn wake_or_start_server(&mut self) {
        if let Some(server) = &self.server {
            server.unpark();
            return;
        }
        let shared = Arc::clone(&self.shared);
        let builder = std::thread::Builder::new().name("plurix-mailbox".to_owned());
        // A failure to start the server only costs time: the calls keep stopping.
        if let Ok(server) = builder.spawn(move || shared.run()) {
            self.server = Some(server.thread().clone());
        }
    }

    /// Makes the server refuse all further calls.
    pub(in crate::tracer) fn disable(&self) {
        self.shared.is_disabled.store(true, SeqCst);
    }

    /// Returns whether the server is still recording an abandoned call.
    pub(in crate::tracer) fn is_busy(&self) -> bool {
        self.shared.is_abandoned()
    }

    /// Returns a function that waits until the server has recorded any abandoned call.
    pub(in crate::tracer) fn recording_barrier(&self) -> impl FnOnce() + Send + use<> {
        let shared = Arc::clone(&self.shared);
        move || {
            let start = Instant::now();
            while shared.is_abandoned() {
                back_off(start.elapsed());
            }
        }
    }

    /// Ends the posted call of a thread that has stopped or died, if `is_owner` recognizes that
    /// thread in the lock's value. The server gets `result` as the call's result, which is `None`
    /// if the thread has died.
    pub(super) fn abandon(&self, is_owner: impl Fn(u64) -> bool, result: Option<i64>) {
        let lock = self.shared.word(word::LOCK);
        let owner = lock.load(SeqCst);
        // The range excludes `OPEN`, `ABANDONED` and `CLOSED`, which identify no thread.
        if (1..ABANDONED).contains(&owner) && is_owner(owner) {
            let result = result.unwrap_or(NO_RESULT);
            self.shared.word(word::RESULT).store(result as u64, SeqCst);
            lock.store(ABANDONED, SeqCst);
        }
    }
}

impl Shared {
    fn word(&self, index: usize) -> &AtomicU64 {
        &self.words[OFFSET as usize / 8 + index]
    }

    fn is_abandoned(&self) -> bool {
        self.word(word::LOCK).load(SeqCst) == ABANDONED
    }

    /// The main loop of the server thread. Opens the mailbox, serves the calls that the program
    /// posts there until polling no longer pays off, and then sleeps until the tracer unparks it.
    fn run(&self) {
        let mut preemption = Preemption::default();
        loop {
            self.word(word::LOCK).store(OPEN, SeqCst);
            self.serve_until_closed(&mut preemption);

            // Stay closed for a while, and halve the measure so that the next attempt has a chance.
            if preemption.is_excessive() {
                std::thread::sleep(BACKOFF);
                preemption.time /= 2;
            }
            std::thread::park();
        }
    }

    /// Polls the mailbox and serves the system calls that the program posts there. Closes the
    /// mailbox and returns once it is idle, disabled, or competing with other threads for a core.
    fn serve_until_closed(&self, preemption: &mut Preemption) {
        let lock = self.word(word::LOCK);
        let mut last_call_at = Instant::now();
        let mut last_yield_end = last_call_at;
        // The directories that the latest calling thread has used, which speed up its path lookups.
        let mut cache = None;
        loop {
            // Spin for some tens of microseconds, or until a call is posted.
            let is_posted = self.spin_for_state(state::POSTED);
            if !self.unlock_if_abandoned() && is_posted {
                let reply = self.serve(&mut cache);
                if !self.unlock_if_abandoned() {
                    self.reply(reply);
                }
                // Use the idle time to record the writes to the previously created file.
                self.run_recorder(|| Ok(self.recorder.collect_finished_file()?));
                last_call_at = Instant::now();
            }

            let must_close = last_call_at.elapsed() > IDLE_AFTER
                || preemption.is_excessive()
                || self.is_disabled.load(SeqCst);
            // Closing fails while a thread holds the lock, whose call must be served first.
            if must_close && lock.compare_exchange(OPEN, CLOSED, SeqCst, SeqCst).is_ok() {
                return;
            }
            // Keep the core only while calls are arriving.
            if !is_posted || must_close {
                last_yield_end = preemption.yield_core(last_yield_end);
            }
        }
    }

    /// Unlocks the mailbox in the place of a thread that has abandoned its call. Returns whether
    /// there was such a call.
    fn unlock_if_abandoned(&self) -> bool {
        let is_abandoned = self.is_abandoned();
        if is_abandoned {
            self.word(word::STATE).store(state::IDLE, SeqCst);
            self.word(word::LOCK).store(OPEN, SeqCst);
        }
        is_abandoned
    }

    /// Publishes the next `state`, and wakes the calling thread if it sleeps.
    fn reply(&self, state: u64) {
        self.word(word::STATE).store(state, SeqCst);
        // Only the thread clears this flag. It may have seen this reply already, and have set the
        // flag in order to wait for the next one.
        if self.word(word::IS_SLEEPING).load(SeqCst) != 0 {
            self.words.wake(OFFSET as usize / 8 + word::STATE);
        }
    }

    /// Returns whether the state becomes `expected`, or the call is abandoned, within some tens of
    /// microseconds.
    fn spin_for_state(&self, expected: u64) -> bool {
        (0..POLLS).any(|_| {
            std::hint::spin_loop();
            self.word(word::STATE).load(SeqCst) == expected || self.is_abandoned()
        })
    }

    /// Records the system call that a thread has posted in the mailbox, and returns the reply for
    /// that thread: `PROCEED` (make the call), `RETURN` (take the result from the mailbox), or
    /// `REFUSE` (repeat the call with a ptrace stop).
    ///
    /// `cache` holds the directories that the previous caller has used. It is replaced if the
    /// caller is another thread.
    fn serve(&self, cache: &mut Option<DirectoryCache>) -> u64 {
        let [pid, tid, number, arguments @ ..]: [u64; 9] =
            std::array::from_fn(|index| self.word(word::CALL + index).load(SeqCst));
        let tracee = Tracee {
            pid: pid as Pid,
            tid: tid as Pid,
        };
        let call = Syscall::new(number as i64, arguments);

        if cache.as_ref().is_none_or(|cache| cache.tracee != tracee) {
            // This fails for a thread in another PID namespace, because the ids that it has posted
            // are not valid here. Its call is refused below.
            *cache = DirectoryCache::new(tracee).ok();
        }
        let Some(directories) = cache else {
            return state::REFUSE;
        };
        // The tracer disables the mailbox once a thread has changed its rights to files.
        if self.is_disabled.load(SeqCst) {
            return state::REFUSE;
        }

        match self.run_recorder(|| self.record(directories, &call)) {
            Some(outcome) => self.prepare_reply(outcome),
            None => state::REFUSE,
        }
    }

    /// Returns the result of `action`, which uses the undo log, or `None` if it fails or panics.
    ///
    /// This thread cannot report an error, and must not end while a caller may wait for its reply.
    /// It makes the undo log fail all further changes, so that the tracer gets the error when a
    /// call is repeated with a stop.
    fn run_recorder<T>(&self, action: impl FnOnce() -> Result<T>) -> Option<T> {
        let failure = match catch_unwind(AssertUnwindSafe(action)) {
            Ok(Ok(value)) => return Some(value),
            Ok(Err(error)) => error.to_string(),
            Err(_panic) => "an assertion of the undo log has failed".to_owned(),
        };
        self.recorder.fail(failure);
        None
    }

    /// Converts the `outcome` of recording a call to the reply for the thread that waits at the
    /// mailbox. If the outcome is a result for the call, stores that in the mailbox.
    fn prepare_reply(&self, outcome: Outcome) -> u64 {
        match outcome {
            // The call has failed during the recording, so the thread must not make it again. The
            // thread has stored the result in the mailbox itself.
            Outcome::Proceed if self.word(word::STATE).load(SeqCst) == state::FAILED => {
                state::RETURN
            }
            Outcome::Proceed => state::PROCEED,
            // The tracer takes over when the thread repeats its call with a ptrace stop.
            Outcome::Retry => state::REFUSE,
            Outcome::Return(result) => {
                self.word(word::RESULT).store(result as u64, SeqCst);
                state::RETURN
            }
        }
    }

    /// Passes a `call` that a thread has posted in the mailbox to the undo log, which saves the
    /// state that it will change. The outcome `Retry` makes the thread repeat the call with a
    /// ptrace stop.
    fn record(&self, cache: &mut DirectoryCache, call: &Syscall) -> Result<Outcome> {
        let request = match Request::decode(cache.tracee, call) {
            // Leave two cases to the tracer: a call that is no known change (`None`), and `rmdir`.
            // For `rmdir`, the undo log keeps the directory's inode by acting in the thread's
            // place, which `record_request` forbids.
            None | Some(Request::RemoveDirectory(_)) => return Ok(Outcome::Retry),
            Some(request) => request,
        };

        if let Some(outcome) = self.try_record_as_creation(cache, &request)? {
            return Ok(outcome);
        }

        // Record the call as it is. If it changes nothing (`None`), the thread simply makes it.
        let outcome = self.record_request(cache, &request)?;
        Ok(outcome.unwrap_or(Outcome::Proceed))
    }

    /// Records an `open` with `O_CREAT` on the assumption that its file is new. That is usually
    /// true, and saves a lookup.
    ///
    /// Returns `None` if the caller must still record `request` as it is: if it is another call, or
    /// if the file may exist. The thread has not made its call in that case.
    fn try_record_as_creation(
        &self,
        cache: &mut DirectoryCache,
        request: &Request,
    ) -> Result<Option<Outcome>> {
        let Some(creation) = request.as_creation() else {
            return Ok(None);
        };
        // The state leaves `POSTED` when the undo log lets the thread make its call.
        let is_before_call = || self.word(word::STATE).load(SeqCst) == state::POSTED;
        match self.record_request(cache, &creation)? {
            // This is how the undo log answers if the file exists.
            Some(Outcome::Retry) if is_before_call() => Ok(None),
            outcome => Ok(outcome),
        }
    }

    /// Looks up the paths of `request`, a system call of the thread that waits at the mailbox, and
    /// records its change in the undo log. Returns `None` if the call would change nothing.
    fn record_request(
        &self,
        cache: &mut DirectoryCache,
        request: &Request,
    ) -> Result<Option<Outcome>> {
        let tracee = cache.tracee;
        let Some(operation) = request.resolve(tracee, Some(cache), &self.posted_paths())? else {
            return Ok(None);
        };

        let mut thread = Thread {
            tid: tracee.tid,
            // A change to a directory writes to no descriptor.
            descriptor: -1,
            // Whether the job has only this thread matters only for writes.
            is_alone: false,
            // With the same rights as the thread, the undo log could make the call itself. Prevent
            // that: a thread that stops meanwhile repeats its call, which would then run twice.
            same_rights: Arc::new(OnceLock::from(false)),
            // The undo log calls this if it needs the call's result.
            execute: &mut || self.execute(),
        };
        Ok(Some(self.recorder.perform(&mut thread, &operation)?))
    }

    /// Returns the paths that the calling thread has copied to the mailbox in full.
    fn posted_paths(&self) -> Vec<CopiedPath> {
        let slots = [word::PATHS, word::PATHS + word::PATH_WORDS].into_iter();
        slots.filter_map(|start| self.posted_path(start)).collect()
    }

    /// Reads the slot that begins at the word `start`: a path's address in the program, followed by
    /// its first bytes. Returns `None` if the slot is unused, or if the path's NUL does not fit.
    fn posted_path(&self, start: usize) -> Option<CopiedPath> {
        let address = self.word(start).load(SeqCst);
        if address == 0 {
            return None;
        }
        let text_words = start + 1..start + word::PATH_WORDS;
        let capacity = 8 * text_words.len();
        let text = text_words.flat_map(|index| self.word(index).load(SeqCst).to_ne_bytes());
        let bytes = Vec::from_iter(text.take_while(|byte| *byte != 0));
        let is_complete = bytes.len() < capacity;
        let path = OsString::from_vec(bytes).into();
        is_complete.then_some(CopiedPath { address, path })
    }

    /// Asks the thread that waits at the mailbox to make its system call now, and waits for the
    /// result. If the thread stops meanwhile, the tracer supplies the result. Returns `None` if the
    /// thread has died.
    fn execute(&self) -> Option<i64> {
        self.reply(state::EXECUTE);
        let start = Instant::now();
        while !self.spin_for_state(state::FAILED) {
            back_off(start.elapsed());
        }
        let result = self.word(word::RESULT).load(SeqCst) as i64;
        (result != NO_RESULT).then_some(result)
    }
}

/// Pauses a thread that has `waited` this long for a file operation. That may block on a slow file
/// system, so the pauses grow from yields to ever longer sleeps.
fn back_off(waited: Duration) {
    if waited < IDLE_AFTER {
        std::thread::yield_now();
    } else {
        std::thread::sleep(IDLE_AFTER.min(waited / 8));
    }
}
