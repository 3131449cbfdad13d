//! The checkpoint thread of a team's station, which moves pages between the engine and the shard
//! stores.
//!
//! ```text
//!   engine ── jobs ───────────────────► client ◄── placement, commit ──► leader
//!          ◄── collects pages in batches ──┘   ◄── pages ──────────────► shard stores
//! ```

use std::time::{Duration, Instant};

use plurix_checkpoint::{CheckpointConnector, ConnectedClient, Event, Mailbox};
use plurix_protocol::team::CheckpointRequest;

use crate::team::engine::{Core, Engine};

/// Number of pages to collect per batch. A batch holds the driver lock for about 20 µs, which may
/// delay a worker.
const COLLECT_BATCH_PAGES: usize = 64;
/// Retry interval while a shard yields no pages, because its checkpoint was abandoned.
const COLLECT_RETRY_PERIOD: Duration = Duration::from_millis(1);

pub(crate) struct CheckpointDriver<'e> {
    engine: &'e Engine,
    mailbox: Mailbox,
    client: ConnectedClient,
    /// When to release the pages that no load has requested, if there may be any.
    release_at: Option<Instant>,
    /// See [`CheckpointConnector::delay`].
    delay: Duration,
    /// The earliest time at which pages of the current checkpoint may be collected.
    collect_at: Instant,
}

impl<'e> CheckpointDriver<'e> {
    pub(crate) fn new(
        engine: &'e Engine,
        mailbox: Mailbox,
        connector: &CheckpointConnector,
    ) -> Self {
        Self {
            engine,
            client: ConnectedClient::new(connector.clone(), mailbox.clone()),
            mailbox,
            release_at: Some(Instant::now()),
            delay: connector.delay,
            collect_at: Instant::now(),
        }
    }

    /// Processes jobs from the engine until the mailbox is closed.
    pub(crate) fn run(mut self) {
        while !self.mailbox.is_closed() {
            for job in self.mailbox.take() {
                self.submit(job);
                self.handle_events();
            }
            let next_release_in = self.release_if_due();
            let timeout = self.client.advance();
            self.handle_events();
            if !self.collect() && timeout != Some(Duration::ZERO) {
                let timeouts = [timeout, next_release_in, self.next_collect_in()];
                self.client.sleep(timeouts.into_iter().flatten().min(), &[]);
            }
        }
    }

    fn submit(&mut self, job: CheckpointRequest) {
        if let CheckpointRequest::Upload { .. } = job {
            self.collect_at = Instant::now() + self.delay;
        }
        self.client.machine.submit(job);
    }

    /// Releases unrequested pages if that is due, and returns the time until it is due again.
    fn release_if_due(&mut self) -> Option<Duration> {
        if self.release_at? <= Instant::now() {
            let delay = self.engine.with(Core::release_unrequested_pages);
            self.release_at = delay.map(|delay| Instant::now() + delay);
        }
        Some(self.release_at?.saturating_duration_since(Instant::now()))
    }

    /// Returns the time until pages may be collected, if it is not zero.
    fn remaining_delay(&self) -> Option<Duration> {
        let remaining = self.collect_at.saturating_duration_since(Instant::now());
        Some(remaining).filter(|remaining| !remaining.is_zero())
    }

    /// Returns the time until the next attempt to collect pages, or `None` if none are needed.
    fn next_collect_in(&self) -> Option<Duration> {
        let wanted = self.client.wants_pages();
        wanted.map(|_| self.remaining_delay().unwrap_or(COLLECT_RETRY_PERIOD))
    }

    /// Collects the next batch of pages of this station's shard. Returns whether it made progress.
    fn collect(&mut self) -> bool {
        let engine = self.engine;
        let wanted = self.client.wants_pages();
        let is_buffer_full = || engine.with(|core| core.peer.is_checkpoint_buffer_full());
        if self.remaining_delay().is_some() && is_buffer_full() {
            // The full copy-on-write buffer blocks the workers, so upload now instead of giving the
            // page server more time to snoop the pages.
            self.collect_at = Instant::now();
        }
        let Some(barrier) = wanted.filter(|_| self.remaining_delay().is_none()) else {
            return false;
        };
        let collected = engine.with_peer(|peer| Ok(peer.collect(barrier, COLLECT_BATCH_PAGES)));
        // A failed team has no shard to upload.
        let collected = collected.unwrap_or_default();
        let is_waiting = matches!(&collected, Some((pages, false)) if pages.is_empty());
        self.client.machine.on_collected(collected);
        self.handle_events();
        !is_waiting
    }

    fn handle_events(&mut self) {
        while let Some(event) = self.client.next_event() {
            match event {
                Event::Rewrite(ranges) => self.engine.with(|core| core.peer.rewrite(ranges)),
                Event::Loaded(pages) => {
                    // Ignore a failure of the team, which the workers report.
                    let _ = self
                        .engine
                        .wait(|core| core.on_pages_read(&pages).map(Some));
                    self.release_at.get_or_insert_with(Instant::now);
                }
                Event::Finished(barrier, commit, snooped) => {
                    self.engine.end_checkpoint(barrier, commit, snooped);
                }
                Event::Failed(reason) => {
                    self.engine.report_failure(reason.into());
                    self.mailbox.close();
                }
            }
        }
    }
}
