//! A worker of a transactional team, as the library has it. A phase is one transaction, whose commit says how far the worker is. What
//! it does with others within a phase is a transaction of its second session, and is not done again if the phase is.
//!
//! The *desk* lies behind the program's memory: a line for each worker's phases, one for its meetings, one for its steps, and lines
//! for flags and counters.

use std::cell::RefMut;

use plurix::team::Event;
use plurix_protocol::Span;
use plurix_protocol::station::{Miss, Outcome};
use plurix_wire::LINE_BYTES;
use plurix_wire::message::CommitRefusal;

use super::Heap;
use super::client::Client;
use crate::Error;
use crate::script::{Access, Action, MICROSECOND, Script};
use crate::speed::network::{refused, until};
use crate::speed::place;

/// Lines for flags, and as many for counters; those of higher numbers share them.
const SHARED_LINES: u64 = 1 << 16;
/// As the library: after so many conflicts a transaction asks for the token, and before that it pauses for up to so long, doubled
/// each time.
const FAIR_AFTER: u32 = 8;
const BACKOFF: u64 = 10 * MICROSECOND;

/// How long the desk of so many workers is.
pub(super) fn desk_bytes(workers: usize) -> u64 {
    (3 * workers as u64 + 2 * SHARED_LINES) * LINE_BYTES as u64
}

/// A word of the desk.
#[derive(Debug, Clone, Copy)]
enum Word {
    Phases(usize),
    Meetings(usize),
    Steps(usize),
    Flag(u32),
    Counter(u32),
}

/// Which of a worker's two.
#[derive(Debug, Clone, Copy)]
pub(super) enum Session {
    Phase,
    Aside,
}

/// Why an attempt has ended early.
enum Stop {
    /// The page server no longer has its snapshot.
    Again,
    Failed(Error),
}

impl From<Error> for Stop {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}

/// See the module's text.
pub(super) struct Worker<'h> {
    pub(super) heap: &'h Heap,
    pub(super) index: usize,
}

/// How far a worker is.
#[derive(Debug, Default)]
struct Progress {
    phases: u64,
    meetings: u64,
    /// What it has done with others in this phase.
    asides: usize,
}

impl Worker<'_> {
    pub(super) async fn work(self, mut script: Script<'_>, told: &dyn Fn()) -> Result<(), Error> {
        let mut progress = Progress::default();
        while !script.is_over() {
            let phase = async || self.phase(script.clone(), &mut progress).await;
            script = self.transaction(Session::Phase, phase).await?;
            (progress.phases, progress.asides) = (progress.phases + 1, 0);
            self.wait_for_all(Session::Phase, Word::Phases, progress.phases)
                .await?;
            if self.index == 0 {
                told();
            }
        }
        Ok(())
    }

    /// One attempt; returns what is left of the script.
    async fn phase<'s>(
        &self,
        mut script: Script<'s>,
        progress: &mut Progress,
    ) -> Result<Script<'s>, Stop> {
        let mut asides = 0;
        while let Some(action) = script.next() {
            let event = match action {
                Action::Other(Event::EndPhase) => break,
                Action::Other(event) => event,
                action => {
                    self.compute(Session::Phase, action).await?;
                    continue;
                }
            };
            let is_count = matches!(event, Event::Count(..) | Event::Race(_));
            if !is_count && self.client(Session::Phase).memory.has_written() {
                return Err(Error::NotTransactional(
                    "a worker meets others in a phase after it has written",
                )
                .into());
            }
            asides += 1;
            if asides > progress.asides {
                self.aside(event, script.clone(), progress).await?;
                progress.asides = asides;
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

    /// Does something with others; `script` has what follows.
    async fn aside(
        &self,
        event: Event,
        script: Script<'_>,
        progress: &mut Progress,
    ) -> Result<(), Error> {
        const ASIDE: Session = Session::Aside;
        match event {
            Event::Meet => {
                progress.meetings += 1;
                let meetings = progress.meetings;
                let bring = async || self.set(ASIDE, Word::Meetings(self.index), meetings).await;
                self.transaction(ASIDE, bring).await?;
                self.wait_for_all(ASIDE, Word::Meetings, meetings).await
            }
            Event::Await(flag, least) => self.wait_for(ASIDE, Word::Flag(flag), least).await,
            Event::Raise(flag, value) => {
                let raise = async || {
                    let now = self.get(ASIDE, Word::Flag(flag)).await?;
                    self.set(ASIDE, Word::Flag(flag), value.max(now)).await
                };
                self.transaction(ASIDE, raise).await
            }
            _ => {
                self.transaction(ASIDE, async || self.step(event, script.clone()).await)
                    .await
            }
        }
    }

    /// One attempt of what is done under a lock, or of an addition to a counter.
    async fn step(&self, event: Event, script: Script<'_>) -> Result<(), Stop> {
        match event {
            Event::Lock(lock) => {
                for action in script.take_while(|it| *it != Action::Other(Event::Unlock(lock))) {
                    self.compute(Session::Aside, action).await?;
                }
            }
            other => self.compute(Session::Aside, Action::Other(other)).await?,
        }
        self.add(Word::Steps(self.index)).await
    }

    /// Does what needs nothing but the running transaction.
    async fn compute(&self, session: Session, action: Action) -> Result<(), Stop> {
        let work = match action {
            Action::Touch(access, work) => self.touch(session, &access).await.map(|()| work)?,
            Action::Work(work) => work,
            Action::Other(Event::Count(counter, _)) => {
                return self.add(Word::Counter(counter)).await;
            }
            // Where workers cannot race, a counter of the team is the same to the others.
            Action::Other(Event::Race(at)) => return self.add(Word::Counter(at as u32 / 8)).await,
            Action::Other(_) => {
                return Err(
                    Error::NotTransactional("a worker meets others while it has a lock").into(),
                );
            }
        };
        self.heap.wires.sleep(self.index, work).await;
        Ok(())
    }

    async fn wait_for_all(
        &self,
        session: Session,
        word: fn(usize) -> Word,
        least: u64,
    ) -> Result<(), Error> {
        for worker in 0..self.heap.workers() {
            self.wait_for(session, word(worker), least).await?;
        }
        Ok(())
    }

    /// Waits until a word is `least` or higher.
    async fn wait_for(&self, session: Session, word: Word, least: u64) -> Result<(), Error> {
        loop {
            self.begin(session)?;
            let is_lower = match self.get(session, word).await {
                Ok(found) if found >= least => {
                    self.abort(session);
                    return Ok(());
                }
                Ok(_) => true,
                Err(Stop::Again) => false,
                Err(Stop::Failed(error)) => return Err(error),
            };
            if !is_lower {
                self.abort(session);
                continue;
            }
            self.with(session, |Client { machine, memory }| {
                machine.abort_until_change(&memory.reads(), memory)
            });
            until(|| self.client(session).machine.has_changed().then_some(())).await;
        }
    }
}

/// Transactions.
impl Worker<'_> {
    fn client(&self, session: Session) -> RefMut<'_, Client> {
        self.heap.client(self.index, session)
    }

    fn with<R>(&self, session: Session, act: impl FnOnce(&mut Client) -> R) -> R {
        act(&mut self.client(session))
    }

    fn begin(&self, session: Session) -> Result<(), Error> {
        let begun = self.with(session, |it| it.machine.begin(&mut it.memory));
        begun
            .map(drop)
            .ok_or_else(|| refused("a station has lost its session"))
    }

    fn abort(&self, session: Session) {
        self.with(session, |it| it.machine.abort(&mut it.memory));
    }

    /// Runs attempts until one commits.
    async fn transaction<R>(
        &self,
        session: Session,
        mut attempt: impl AsyncFnMut() -> Result<R, Stop>,
    ) -> Result<R, Error> {
        let wires = &self.heap.wires;
        let mut took = Span(0);
        for conflicts in 0.. {
            if conflicts >= FAIR_AFTER {
                self.client(session).machine.ask_token(took);
                until(|| self.client(session).machine.has_token().then_some(())).await;
            } else if conflicts >= 2 {
                let most = BACKOFF << (conflicts - 2);
                wires.sleep(self.index, self.heap.random_below(most)).await;
            }
            let began = wires.time();
            self.begin(session)?;
            match attempt().await {
                Ok(result) if self.commit(session).await? => return Ok(result),
                Ok(_) => {}
                Err(Stop::Again) => {
                    self.abort(session);
                    self.client(session).machine.return_token();
                }
                Err(Stop::Failed(error)) => return Err(error),
            }
            took = wires.time().since(began);
            self.heap.again.update(|again| again + 1);
        }
        unreachable!("there is always a next attempt")
    }

    /// Returns whether the transaction has happened.
    async fn commit(&self, session: Session) -> Result<bool, Error> {
        self.with(session, |it| {
            it.machine.commit(it.memory.reads(), it.memory.writes())
        });
        until(|| self.client(session).machine.is_answered().then_some(())).await;
        match self.with(session, |it| it.machine.settle(&mut it.memory)) {
            Outcome::Committed(_) => Ok(true),
            Outcome::Refused(CommitRefusal::Conflict(_)) => Ok(false),
            other => Err(refused(format_args!("a commit ends as {other:?}"))),
        }
    }

    async fn touch(&self, session: Session, access: &Access) -> Result<(), Stop> {
        let (page, bytes) = place(access);
        while !self.client(session).memory.has(page) {
            match self.with(session, |it| it.machine.miss(page, &it.memory)) {
                Miss::Installed => {}
                Miss::Pending => {
                    until(|| self.client(session).machine.has_arrived(page).then_some(())).await
                }
                Miss::SnapshotTooOld | Miss::Lost => return Err(Stop::Again),
            }
        }
        self.client(session)
            .memory
            .touch(page, bytes, access.writes);
        Ok(())
    }

    /// Where a word is, to be read.
    fn locate(&self, word: Word) -> Access {
        let workers = self.heap.workers() as u64;
        let line = match word {
            Word::Phases(worker) => worker as u64,
            Word::Meetings(worker) => workers + worker as u64,
            Word::Steps(worker) => 2 * workers + worker as u64,
            Word::Flag(flag) => 3 * workers + u64::from(flag) % SHARED_LINES,
            Word::Counter(counter) => {
                3 * workers + SHARED_LINES + u64::from(counter) % SHARED_LINES
            }
        };
        Access::word(self.heap.desk.offset() + line * LINE_BYTES as u64, false)
    }

    async fn get(&self, session: Session, word: Word) -> Result<u64, Stop> {
        let access = self.locate(word);
        self.touch(session, &access).await?;
        let (page, bytes) = place(&access);
        Ok(self.client(session).memory.word(page, bytes.start))
    }

    async fn set(&self, session: Session, word: Word, value: u64) -> Result<(), Stop> {
        self.get(session, word).await?;
        let (page, bytes) = place(&self.locate(word));
        self.client(session)
            .memory
            .set_word(page, bytes.start, value);
        Ok(())
    }

    /// Counts one more in a step.
    async fn add(&self, word: Word) -> Result<(), Stop> {
        let before = self.get(Session::Aside, word).await?;
        self.set(Session::Aside, word, before + 1).await
    }
}
