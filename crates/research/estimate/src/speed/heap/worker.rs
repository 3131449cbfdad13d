//! A simulated worker of a transactional team, modeled on the library's implementation.
//!
//! Each phase is one transaction, whose commit also publishes the worker's progress.
//! Synchronization within a phase runs as separate transactions on a side session, and is not
//! repeated when the phase is retried.
//!
//! The *progress table* follows the program's memory. It has one cache line per worker for each of
//! its phase, barrier and atomic section counts, and cache lines for flags and counters.

use std::cell::RefMut;

use plurix::team::Event;
use plurix_protocol::Span;
use plurix_protocol::station::{Miss, Outcome};
use plurix_wire::CACHE_LINE_BYTES;
use plurix_wire::message::CommitRejection;

use super::Heap;
use super::client::Client;
use crate::Error;
use crate::script::{Access, Action, MICROSECOND, Script};
use crate::speed::network::{protocol_error, wait_until};
use crate::speed::page_and_range;

/// Number of cache lines for flags, and again for counters. Higher ids wrap around.
const SYNC_CACHE_LINES: u64 = 1 << 16;
/// Number of conflicts after which a transaction requests the fairness token, as in the library.
/// Until then it backs off for a random time of up to [`BACKOFF`], which doubles with each
/// conflict.
const FAIR_AFTER: u32 = 8;
const BACKOFF: u64 = 10 * MICROSECOND;

/// Returns the size of the progress table for `workers` workers.
pub(super) fn progress_table_bytes(workers: usize) -> u64 {
    (3 * workers as u64 + 2 * SYNC_CACHE_LINES) * CACHE_LINE_BYTES as u64
}

/// A word of the progress table.
#[derive(Debug, Clone, Copy)]
enum Word {
    Phases(usize),
    Barriers(usize),
    AtomicSections(usize),
    Flag(u32),
    Counter(u32),
}

/// Selects one of a worker's two sessions.
#[derive(Debug, Clone, Copy)]
pub(super) enum Session {
    Phase,
    Side,
}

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

/// One simulated worker.
pub(super) struct Worker<'h> {
    pub(super) heap: &'h Heap,
    pub(super) index: usize,
}

/// A worker's position in its trace.
#[derive(Debug, Default)]
struct Progress {
    phases: u64,
    barriers: u64,
    /// Number of synchronization events completed in the current phase.
    sync_events: usize,
}

impl Worker<'_> {
    pub(super) async fn run(
        self,
        mut script: Script<'_>,
        on_phase_end: &dyn Fn(),
    ) -> Result<(), Error> {
        let mut progress = Progress::default();
        while !script.is_finished() {
            let phase = async || self.phase(script.clone(), &mut progress).await;
            script = self.transaction(Session::Phase, phase).await?;
            (progress.phases, progress.sync_events) = (progress.phases + 1, 0);
            self.wait_for_all(Session::Phase, Word::Phases, progress.phases)
                .await?;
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
        let mut sync_events = 0;
        while let Some(action) = script.next() {
            let event = match action {
                Action::Other(Event::EndPhase) => break,
                Action::Other(event) => event,
                action => {
                    self.compute(Session::Phase, action).await?;
                    continue;
                }
            };
            let is_count = matches!(event, Event::FetchAdd(..) | Event::RacyAccess(_));
            if !is_count && self.client(Session::Phase).memory.has_written() {
                return Err(Error::NotTransactional(
                    "a worker synchronizes after writing in the same phase",
                )
                .into());
            }
            sync_events += 1;
            if sync_events > progress.sync_events {
                self.run_sync_event(event, script.clone(), progress).await?;
                progress.sync_events = sync_events;
            }
            if let Event::Lock(lock) = event {
                script.find(|action| *action == Action::Other(Event::Unlock(lock)));
            }
        }
        self.set(
            Session::Phase,
            Word::Phases(self.index),
            progress.phases + 1,
        )
        .await?;
        Ok(script)
    }

    /// Executes a synchronization event on the side session. `script` holds the actions after it.
    async fn run_sync_event(
        &self,
        event: Event,
        script: Script<'_>,
        progress: &mut Progress,
    ) -> Result<(), Error> {
        const SIDE: Session = Session::Side;
        match event {
            Event::Barrier => {
                progress.barriers += 1;
                let barriers = progress.barriers;
                let arrive = async || self.set(SIDE, Word::Barriers(self.index), barriers).await;
                self.transaction(SIDE, arrive).await?;
                self.wait_for_all(SIDE, Word::Barriers, barriers).await
            }
            Event::WaitFlag(flag, min_value) => {
                self.wait_for(SIDE, Word::Flag(flag), min_value).await
            }
            Event::SetFlag(flag, value) => {
                let set_flag = async || {
                    let current = self.get(SIDE, Word::Flag(flag)).await?;
                    self.set(SIDE, Word::Flag(flag), value.max(current)).await
                };
                self.transaction(SIDE, set_flag).await
            }
            _ => {
                self.transaction(SIDE, async || {
                    self.atomic_section(event, script.clone()).await
                })
                .await
            }
        }
    }

    /// Runs one attempt of a critical section or a counter update.
    async fn atomic_section(&self, event: Event, script: Script<'_>) -> Result<(), Abort> {
        match event {
            Event::Lock(lock) => {
                for action in script.take_while(|it| *it != Action::Other(Event::Unlock(lock))) {
                    self.compute(Session::Side, action).await?;
                }
            }
            other => self.compute(Session::Side, Action::Other(other)).await?,
        }
        self.increment(Word::AtomicSections(self.index)).await
    }

    /// Executes an action within the current transaction of `session`.
    async fn compute(&self, session: Session, action: Action) -> Result<(), Abort> {
        let work = match action {
            Action::Access(access, work) => self.touch(session, &access).await.map(|()| work)?,
            Action::Work(work) => work,
            Action::Other(Event::FetchAdd(counter, _)) => {
                return self.increment(Word::Counter(counter)).await;
            }
            // This model has no racy accesses, so a team counter stands in for the word.
            Action::Other(Event::RacyAccess(at)) => {
                return self.increment(Word::Counter(at as u32 / 8)).await;
            }
            Action::Other(_) => {
                return Err(
                    Error::NotTransactional("a worker synchronizes while it holds a lock").into(),
                );
            }
        };
        self.heap.network.sleep(self.index, work).await;
        Ok(())
    }

    async fn wait_for_all(
        &self,
        session: Session,
        word: fn(usize) -> Word,
        min_value: u64,
    ) -> Result<(), Error> {
        for worker in 0..self.heap.workers() {
            self.wait_for(session, word(worker), min_value).await?;
        }
        Ok(())
    }

    /// Waits until `word` is at least `min_value`.
    async fn wait_for(&self, session: Session, word: Word, min_value: u64) -> Result<(), Error> {
        loop {
            self.begin(session)?;
            let is_lower = match self.get(session, word).await {
                Ok(found) if found >= min_value => {
                    self.abort(session);
                    return Ok(());
                }
                Ok(_) => true,
                Err(Abort::Retry) => false,
                Err(Abort::Failed(error)) => return Err(error),
            };
            if !is_lower {
                self.abort(session);
                continue;
            }
            self.with(session, |Client { station, memory }| {
                station.abort_until_change(&memory.reads(), memory)
            });
            wait_until(|| self.client(session).station.has_watch_fired().then_some(())).await;
        }
    }
}

impl Worker<'_> {
    fn client(&self, session: Session) -> RefMut<'_, Client> {
        self.heap.client(self.index, session)
    }

    fn with<R>(&self, session: Session, f: impl FnOnce(&mut Client) -> R) -> R {
        f(&mut self.client(session))
    }

    fn begin(&self, session: Session) -> Result<(), Error> {
        let snapshot = self.with(session, |it| it.station.begin(&mut it.memory));
        snapshot
            .map(drop)
            .ok_or_else(|| protocol_error("a station has lost its session"))
    }

    fn abort(&self, session: Session) {
        self.with(session, |it| it.station.abort(&mut it.memory));
    }

    /// Retries `attempt` until it commits.
    async fn transaction<R>(
        &self,
        session: Session,
        mut attempt: impl AsyncFnMut() -> Result<R, Abort>,
    ) -> Result<R, Error> {
        let network = &self.heap.network;
        let mut last_duration = Span(0);
        for conflicts in 0.. {
            if conflicts >= FAIR_AFTER {
                self.client(session).station.request_token(last_duration);
                wait_until(|| self.client(session).station.has_token().then_some(())).await;
            } else if conflicts >= 2 {
                let max_delay = BACKOFF << (conflicts - 2);
                network
                    .sleep(self.index, self.heap.random_below(max_delay))
                    .await;
            }
            let started = network.time();
            self.begin(session)?;
            match attempt().await {
                Ok(result) if self.commit(session).await? => return Ok(result),
                Ok(_) => {}
                Err(Abort::Retry) => {
                    self.abort(session);
                    self.client(session).station.return_token();
                }
                Err(Abort::Failed(error)) => return Err(error),
            }
            last_duration = network.time().since(started);
            self.heap.retries.update(|retries| retries + 1);
        }
        unreachable!("the retry loop is unbounded")
    }

    /// Tries to commit. Returns `false` on a conflict.
    async fn commit(&self, session: Session) -> Result<bool, Error> {
        self.with(session, |it| {
            it.station.commit(it.memory.reads(), it.memory.writes())
        });
        wait_until(|| {
            self.client(session)
                .station
                .has_commit_result()
                .then_some(())
        })
        .await;
        match self.with(session, |it| it.station.finish_commit(&mut it.memory)) {
            Outcome::Committed(_) => Ok(true),
            Outcome::Rejected(CommitRejection::Conflict(_)) => Ok(false),
            other => Err(protocol_error(format_args!(
                "unexpected commit outcome {other:?}"
            ))),
        }
    }

    async fn touch(&self, session: Session, access: &Access) -> Result<(), Abort> {
        let (page, bytes) = page_and_range(access);
        while !self.client(session).memory.has(page) {
            match self.with(session, |it| it.station.miss(page, &it.memory)) {
                Miss::Installed => {}
                Miss::Pending => {
                    wait_until(|| self.client(session).station.has_arrived(page).then_some(()))
                        .await
                }
                Miss::SnapshotTooOld | Miss::SessionLost => return Err(Abort::Retry),
            }
        }
        self.client(session)
            .memory
            .record_access(page, bytes, access.is_write);
        Ok(())
    }

    /// Returns a read access to `word`.
    fn locate(&self, word: Word) -> Access {
        let workers = self.heap.workers() as u64;
        let line = match word {
            Word::Phases(worker) => worker as u64,
            Word::Barriers(worker) => workers + worker as u64,
            Word::AtomicSections(worker) => 2 * workers + worker as u64,
            Word::Flag(flag) => 3 * workers + u64::from(flag) % SYNC_CACHE_LINES,
            Word::Counter(counter) => {
                3 * workers + SYNC_CACHE_LINES + u64::from(counter) % SYNC_CACHE_LINES
            }
        };
        Access::word(
            self.heap.progress_table.offset() + line * CACHE_LINE_BYTES as u64,
            false,
        )
    }

    async fn get(&self, session: Session, word: Word) -> Result<u64, Abort> {
        let access = self.locate(word);
        self.touch(session, &access).await?;
        let (page, bytes) = page_and_range(&access);
        Ok(self.client(session).memory.word(page, bytes.start))
    }

    async fn set(&self, session: Session, word: Word, value: u64) -> Result<(), Abort> {
        self.get(session, word).await?;
        let (page, bytes) = page_and_range(&self.locate(word));
        self.client(session)
            .memory
            .set_word(page, bytes.start, value);
        Ok(())
    }

    /// Increments `word` in the side session's current transaction.
    async fn increment(&self, word: Word) -> Result<(), Abort> {
        let before = self.get(Session::Side, word).await?;
        self.set(Session::Side, word, before + 1).await
    }
}
