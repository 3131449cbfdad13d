//! A simulated worker of a transactional team, modeled on the library's implementation.
//!
//! Each phase is one transaction, whose commit also publishes the worker's progress.
//! Synchronization within a phase runs as separate transactions on a side session, and is not
//! repeated when the phase is retried.

use std::cell::RefMut;

use plurix::team::Event;
use plurix_protocol::Span;
use plurix_protocol::station::{Miss, Outcome, State};
use plurix_wire::PageNumber;
use plurix_wire::message::{COMMIT_BYTES_MAX, CommitRejection};

use super::client::Client;
use super::progress::{JOURNAL_PAGES, Journal, METADATA_PAGES, Word};
use super::{Heap, OVERSIZED_COMMIT};
use crate::Error;
use crate::script::{Action, MICROSECOND, Script};
use crate::speed::costs;
use crate::speed::network::{protocol_error, wait_until};

/// Number of conflicts after which a transaction requests the priority token, which prevents
/// starvation. Until then the transaction backs off for a random time of up to [`BACKOFF`], which
/// doubles with each conflict. The library does the same.
const FAIR_AFTER: u32 = 8;
const BACKOFF: u64 = 10 * MICROSECOND;

/// The reason why a transaction attempt ended early.
enum Abort {
    /// The page server can no longer serve the attempt's snapshot.
    Retry,
    Failed(Error),
}

impl From<Error> for Abort {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}

/// One simulated worker, bound to one of its two page server sessions: the main session runs its
/// phases, and the side session runs synchronization within a phase.
pub(super) struct Worker<'h> {
    heap: &'h Heap<'h>,
    index: usize,
    /// Index of the session in [`Heap::clients`].
    session: usize,
}

/// A worker's position in its trace.
#[derive(Debug, Default)]
struct Progress {
    phases: u64,
    barriers: u64,
    /// Number of synchronization events completed in the current phase.
    sync_events: usize,
}

impl<'h> Worker<'h> {
    /// Returns the worker `index`, acting through the session that runs its phases.
    pub(super) fn new(heap: &'h Heap<'h>, index: usize) -> Self {
        Self {
            heap,
            index,
            session: 2 * index,
        }
    }

    pub(super) async fn run(
        self,
        mut script: Script<'_>,
        on_phase_end: &dyn Fn(),
    ) -> Result<(), Error> {
        let mut progress = Progress::default();
        self.join().await;
        while !script.is_finished() {
            let phase = async || self.phase(script.clone(), &mut progress).await;
            script = self.transaction(phase).await?;
            (progress.phases, progress.sync_events) = (progress.phases + 1, 0);
            for worker in 0..self.heap.workers() {
                self.wait_for(Word::Phases(worker), progress.phases).await?;
            }
            if self.index == 0 {
                on_phase_end();
            }
        }
        Ok(())
    }

    /// Runs one attempt of a phase, and returns the rest of the script.
    async fn phase<'s>(
        &self,
        mut script: Script<'s>,
        progress: &mut Progress,
    ) -> Result<Script<'s>, Abort> {
        let session = self.session + 1;
        let (side, mut sync_events) = (Self { session, ..*self }, 0);
        self.get(Word::Metadata(0)).await?;
        self.get(Word::Phases(self.index)).await?;
        while let Some(action) = script.next() {
            let event = match action {
                Action::Other(Event::EndPhase) => break,
                Action::Other(event)
                    if !matches!(event, Event::Prefetch(..) | Event::Changed { .. }) =>
                {
                    event
                }
                action => {
                    self.execute(action).await?;
                    continue;
                }
            };
            let is_count = matches!(event, Event::FetchAdd(..) | Event::RacyAccess(_));
            if !is_count && self.client().memory.has_written() {
                let reason = "a worker synchronizes after writing in the same phase";
                return Err(Error::NotTransactional(reason).into());
            }
            sync_events += 1;
            if sync_events > progress.sync_events {
                side.run_sync_event(event, script.clone(), progress).await?;
                progress.sync_events = sync_events;
            }
            if let Event::Lock(lock) = event {
                script.find(|action| *action == Action::Other(Event::Unlock(lock)));
            }
        }
        self.set(Word::Phases(self.index), progress.phases + 1)
            .await?;
        Ok(script)
    }

    /// Executes a synchronization event. `self` must use the worker's side session, whose
    /// transactions commit independently of the phase. `script` holds the actions after the event.
    async fn run_sync_event(
        &self,
        event: Event,
        script: Script<'_>,
        progress: &mut Progress,
    ) -> Result<(), Error> {
        self.join().await;
        let phase = progress.phases + 1;
        match event {
            Event::Barrier => {
                progress.barriers += 1;
                let journal = Journal::Contributions;
                self.transaction(async || self.append(journal, phase).await)
                    .await?;
                for worker in 0..self.heap.workers() {
                    self.wait_for(Word::JournalPhase(journal, worker), phase)
                        .await?;
                    for page in 0..JOURNAL_PAGES {
                        let entries = Word::JournalEntries(journal, worker, page);
                        self.wait_for(entries, progress.barriers).await?;
                    }
                }
                Ok(())
            }
            Event::WaitFlag(flag, min_value) => self.wait_for(Word::Flag(flag), min_value).await,
            Event::SetFlag(flag, value) => {
                let set_flag = async || {
                    let current = self.get(Word::Flag(flag)).await?;
                    self.set(Word::Flag(flag), value.max(current)).await
                };
                self.transaction(set_flag).await
            }
            _ => {
                let section = async || {
                    self.atomic_section(event, script.clone()).await?;
                    self.append(Journal::SectionResults, phase).await
                };
                self.transaction(section).await
            }
        }
    }

    /// Runs one attempt of a critical section or a counter update.
    async fn atomic_section(&self, event: Event, script: Script<'_>) -> Result<(), Abort> {
        match event {
            Event::Lock(lock) => {
                for action in script.take_while(|it| *it != Action::Other(Event::Unlock(lock))) {
                    self.execute(action).await?;
                }
            }
            other => self.execute(Action::Other(other)).await?,
        }
        Ok(())
    }

    /// Appends an entry to one of this worker's journals. `phase` counts from 1.
    async fn append(&self, journal: Journal, phase: u64) -> Result<(), Abort> {
        let header = Word::JournalPhase(journal, self.index);
        if self.get(header).await? != phase {
            self.set(header, phase).await?;
        }
        // The first allocation of a session takes pages from the heap's shared allocator.
        if self.get(Word::Arena(self.index)).await? == 0 {
            for page in 0..METADATA_PAGES {
                self.get(Word::Metadata(page)).await?;
            }
            self.increment(Word::Metadata(METADATA_PAGES - 1)).await?;
        }
        self.increment(Word::Arena(self.index)).await?;
        for page in 0..JOURNAL_PAGES {
            self.increment(Word::JournalEntries(journal, self.index, page))
                .await?;
        }
        Ok(())
    }

    /// Opens the session, unless it is open.
    async fn join(&self) {
        if matches!(self.client().station.state(), State::Disconnected) {
            self.client().station.connected(self.heap.network.time());
            wait_until(|| matches!(self.client().station.state(), State::Active)).await;
        }
    }

    /// Executes an action within the current transaction.
    async fn execute(&self, action: Action) -> Result<(), Abort> {
        let layout = &self.heap.layout;
        let work = match action {
            Action::Access(access, work) => {
                let (page, bytes) = layout.locate(&access);
                self.fetch(page).await?;
                let copied = u64::from(access.is_write) * bytes.len() as u64;
                self.client().memory.record_access(page, bytes, &access);
                work + copied * costs::BORROWED_BYTE
            }
            Action::Work(work) => work,
            Action::Borrow { access, .. } => {
                for page in layout.pages_of(&access.range).pages() {
                    self.fetch(page).await?;
                }
                0
            }
            Action::Other(Event::Prefetch(at, bytes)) => {
                let pages = layout.pages_of(&(at..at + bytes));
                self.client().station.prefetch(pages.first, pages.count);
                0
            }
            Action::Other(Event::Changed {
                page,
                cache_lines,
                bytes,
            }) => {
                let page = layout.page_of(page);
                let memory = &mut self.client().memory;
                memory.record_changes(page, cache_lines, bytes);
                0
            }
            Action::Other(Event::FetchAdd(counter, _)) => {
                return self.increment(Word::Counter(counter)).await;
            }
            // Transactional teams do not support racy accesses, so simulate one as a counter
            // update.
            Action::Other(Event::RacyAccess(at)) => {
                return self.increment(Word::Counter(at as u32 / 8)).await;
            }
            Action::Other(_) => {
                let reason = "a worker synchronizes while it holds a lock";
                return Err(Error::NotTransactional(reason).into());
            }
        };
        self.heap.network.compute(self.index, work).await;
        Ok(())
    }

    /// Waits until `word` is at least `min_value`.
    async fn wait_for(&self, word: Word, min_value: u64) -> Result<(), Error> {
        loop {
            self.begin()?;
            match self.get(word).await {
                Ok(found) if found >= min_value => {
                    self.abort();
                    return Ok(());
                }
                Ok(_) => {
                    let reads = self.client().memory.reads();
                    self.with(|it| it.station.abort_until_change(&reads, &mut it.memory));
                    wait_until(|| self.client().station.has_watch_fired()).await;
                }
                Err(Abort::Retry) => self.abort(),
                Err(Abort::Failed(error)) => return Err(error),
            }
        }
    }

    fn client(&self) -> RefMut<'_, Client> {
        self.heap.clients[self.session].borrow_mut()
    }

    fn with<R>(&self, f: impl FnOnce(&mut Client) -> R) -> R {
        f(&mut self.client())
    }

    fn begin(&self) -> Result<(), Error> {
        let snapshot = self.with(|it| it.station.begin(&mut it.memory));
        let lost = || protocol_error("a station has lost its session");
        snapshot.map(drop).ok_or_else(lost)
    }

    fn abort(&self) {
        self.with(|it| it.station.abort(&mut it.memory));
    }

    /// Retries `attempt` until it commits.
    async fn transaction<R>(
        &self,
        mut attempt: impl AsyncFnMut() -> Result<R, Abort>,
    ) -> Result<R, Error> {
        let network = &self.heap.network;
        let mut last_duration = Span(0);
        for conflicts in 0.. {
            if conflicts >= FAIR_AFTER {
                self.client().station.request_token(last_duration);
                wait_until(|| self.client().station.has_token()).await;
            } else if conflicts >= 2 {
                let delay = self.heap.random_below(BACKOFF << (conflicts - 2));
                network.compute(self.index, delay).await;
            }
            let started = network.time();
            self.begin()?;
            match attempt().await {
                Ok(result) if self.commit().await? => return Ok(result),
                Ok(_) => {}
                Err(Abort::Retry) => {
                    self.abort();
                    self.client().station.return_token();
                }
                Err(Abort::Failed(error)) => return Err(error),
            }
            last_duration = network.time().since(started);
            self.heap.retries.update(|retries| retries + 1);
        }
        unreachable!("the retry loop is unbounded")
    }

    /// Tries to commit. Returns `false` on a conflict.
    async fn commit(&self) -> Result<bool, Error> {
        let writes = self.client().memory.writes();
        if writes.as_bytes().len() > COMMIT_BYTES_MAX && !self.client().station.retains_writes() {
            return Err(OVERSIZED_COMMIT);
        }
        let work = writes.as_bytes().len() as u64 * costs::COMMITTED_BYTE;
        self.heap.network.compute(self.index, work).await;
        self.with(|it| it.station.commit(it.memory.reads(), writes));
        wait_until(|| self.client().station.has_commit_result()).await;
        match self.with(|it| it.station.finish_commit(&mut it.memory)) {
            Outcome::Committed(_) => Ok(true),
            Outcome::Rejected(CommitRejection::Conflict(_)) => Ok(false),
            other => Err(protocol_error(format_args!(
                "unexpected commit outcome {other:?}"
            ))),
        }
    }

    /// Waits until a page of the heap is cached.
    async fn fetch(&self, page: PageNumber) -> Result<(), Abort> {
        while !self.client().memory.has(page) {
            match self.with(|it| it.station.miss(page, &it.memory)) {
                Miss::Installed => {}
                Miss::Pending => wait_until(|| self.client().station.has_arrived(page)).await,
                Miss::SnapshotTooOld | Miss::SessionLost => return Err(Abort::Retry),
            }
        }
        Ok(())
    }

    async fn get(&self, word: Word) -> Result<u64, Abort> {
        let (page, offset) = word.locate(self.heap.workers());
        self.fetch(page).await?;
        Ok(self.client().memory.word(page, offset))
    }

    async fn set(&self, word: Word, value: u64) -> Result<(), Abort> {
        self.get(word).await?;
        let (page, offset) = word.locate(self.heap.workers());
        self.client().memory.set_word(page, offset, value);
        Ok(())
    }

    /// Increments `word` in the current transaction.
    async fn increment(&self, word: Word) -> Result<(), Abort> {
        let before = self.get(word).await?;
        self.set(word, before + 1).await
    }
}
