//! Frees the memory of finished jobs. One station at a time does this, on a thread with its own
//! session, so that its other jobs are not delayed and the pages it reads do not stay in its cache.
//!
//! ```text
//!   job ended, and all sessions of its workers too ──► remove its team
//!        ──► retire: its blocks become garbage, and the oldest retained job may expire
//!        ──► for each block of garbage: discard its pages, then free it
//! ```
//!
//! Every stage can be repeated, so another station continues after a crash at any point.

use std::fmt::Display;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use plurix::net::Address;
use plurix::{Incarnation, Options, Ptr, Result, Station, Transaction, team};

use crate::catalog::{self, ACTIVE, Block, RETAINED, Retained};
use crate::invocation_encoding::Invocation;
use crate::record::{Record, load, record, root, team_name};
use crate::{SlotRunnerOptions, slots, unmodified};

/// Number of finished jobs whose records and output are retained.
pub const RETAINED_JOBS: usize = if cfg!(test) { 100 } else { 1000 };
/// Maximum total output of the retained jobs, in bytes. The latest job is retained regardless.
pub const RETAINED_BYTES: u64 = 1 << 30;
/// Name of the heap root that holds the incarnation of the station that is currently
/// garbage-collecting jobs, or zero.
const ROLE_HOLDER_ROOT: &str = "programs/collector";
/// Maximum time that an exiting station waits for its collector thread to finish.
const EXIT_GRACE: Duration = Duration::from_millis(500);
/// Maximum time that [`collect_now`] waits for the workers of a job. On a busy host, they can take
/// seconds to exit.
const WORKER_EXIT_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum length of each wait in [`cancel_with`].
const CANCEL_GRACE: Duration = Duration::from_secs(2);
/// Bounds of the back-off after a collection has failed.
const BACKOFF_MIN: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(300);

/// A station's collector thread.
#[derive(Debug, Default)]
pub(crate) struct Collector {
    thread: Option<JoinHandle<Result<()>>>,
    /// `None` unless the last collection has failed.
    backoff: Option<Backoff>,
}

/// The pause after a collection has failed.
#[derive(Debug, Clone, Copy)]
struct Backoff {
    failed_at: Instant,
    delay: Duration,
}

impl Collector {
    /// Starts a thread that frees the memory of finished jobs, if there is any, and if no other
    /// station has the role of the *collector*. Call this periodically. Returns a warning if the
    /// previous collection has failed, and then backs off.
    pub(crate) fn poll(
        &mut self,
        station: &mut Station,
        options: &SlotRunnerOptions,
    ) -> Result<Option<String>> {
        if let Some(thread) = self.thread.take_if(|thread| thread.is_finished()) {
            match thread.join() {
                Ok(Ok(())) => self.backoff = None,
                Ok(Err(error)) => return self.on_failure(station, &error),
                Err(_) => return self.on_failure(station, &"the thread panicked"),
            }
        }
        let is_waiting = self
            .backoff
            .is_some_and(|backoff| backoff.failed_at.elapsed() < backoff.delay);
        if self.thread.is_some() || is_waiting {
            return Ok(None);
        }
        let Some(role_holder) = station.transaction(take_role_if_needed)? else {
            return Ok(None);
        };

        // The thread gets its own session, so that it does not delay this station's jobs.
        let address = options.address.clone();
        let mut session = Options::default();
        session.observer = true;
        session.credentials = options.credentials.clone();
        session.cache_bytes = 16 << 20;
        let thread = std::thread::Builder::new().name("plurix-collector".to_owned());
        match thread.spawn(move || run(&address, session, role_holder)) {
            Ok(thread) => self.thread = Some(thread),
            Err(error) => return self.on_failure(station, &error),
        }
        Ok(None)
    }

    /// Handles a failed attempt to free the memory of finished jobs: doubles the delay before the
    /// next one, and gives up the cluster-wide collector role, so that another station can try.
    /// Returns a warning that contains `error`.
    fn on_failure(&mut self, station: &mut Station, error: &dyn Display) -> Result<Option<String>> {
        let delay = match self.backoff {
            Some(previous) => BACKOFF_MAX.min(previous.delay * 2),
            None => BACKOFF_MIN,
        };
        let failed_at = Instant::now();
        self.backoff = Some(Backoff { failed_at, delay });
        station.transaction(|tx| release_role(tx, tx.incarnation()))?;
        Ok(Some(format!(
            "cannot free the memory of finished jobs, retrying in {} s: {error}",
            delay.as_secs()
        )))
    }
}

impl Drop for Collector {
    /// Waits briefly for a running collection. In invalidate mode, exiting while the collector's
    /// session is open loses that session's latest commits, which can roll the heap back.
    fn drop(&mut self) {
        let start = Instant::now();
        let is_running = |thread: &JoinHandle<_>| !thread.is_finished();
        while self.thread.as_ref().is_some_and(is_running) && start.elapsed() < EXIT_GRACE {
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

/// Makes this station the collector and returns its incarnation. Returns `None` if there is nothing
/// to collect, or if another live station is collecting.
fn take_role_if_needed(tx: &mut Transaction<'_>) -> Result<Option<Incarnation>> {
    if next_job_to_retire(tx)?.is_none() && catalog::garbage(tx)?.is_none() {
        return Ok(None);
    }
    take_role(tx)
}

/// Tries to make this station the cluster's only *collector*, which frees the memory of finished
/// jobs. Returns its incarnation (the id of its session) on success, or `None` if another live
/// station has that role.
fn take_role(tx: &mut Transaction<'_>) -> Result<Option<Incarnation>> {
    let own = tx.incarnation();
    let Some(holder_cell) = tx.find_root::<u64>(ROLE_HOLDER_ROOT)? else {
        let holder_cell = tx.alloc(own.0)?;
        tx.set_root(ROLE_HOLDER_ROOT, holder_cell)?;
        return Ok(Some(own));
    };
    // Zero means that the role is vacant. A failed station loses it too.
    let holder = Incarnation(*tx.get(holder_cell)?);
    if holder.0 != 0 && holder != own && tx.is_alive(holder) {
        return Ok(None);
    }
    tx.set(holder_cell, own.0)?;
    Ok(Some(own))
}

/// Gives up the collector role, if the station `holder` has it.
fn release_role(tx: &mut Transaction<'_>, holder: Incarnation) -> Result<()> {
    match tx.find_root::<u64>(ROLE_HOLDER_ROOT)? {
        Some(claim) if *tx.get(claim)? == holder.0 => tx.set(claim, 0),
        _ => Ok(()),
    }
}

/// The body of the collector thread. Collects in a new session, and then gives up the role that its
/// station, whose session is `role_holder`, has taken.
fn run(address: &Address, options: Options, role_holder: Incarnation) -> Result<()> {
    let mut station = Station::join(address, options)?;
    collect(&mut station)?;
    station.transaction(|tx| release_role(tx, role_holder))
}

/// Cancels job `number`, and calls `clean_up` after its workers have exited but before its state is
/// freed. Returns the result of `clean_up`, or `None` if the job was not running.
///
/// Waits for the collector role and for the workers for at most two seconds each, and then proceeds
/// anyway.
pub fn cancel_with<T>(
    station: &mut Station,
    number: u64,
    clean_up: impl FnOnce(&mut Station) -> T,
) -> Result<Option<T>> {
    // Take the role of the garbage collector, so that no station frees the job meanwhile.
    wait_briefly(station, |tx| Ok(take_role(tx)?.is_some()))?;
    let was_running = crate::cancel(station, number)?;
    wait_briefly(station, |tx| match load(tx, number)? {
        Some(job) if was_running => Ok(!slots::has_live_worker(tx, &job)?),
        _ => Ok(true),
    })?;
    let result = if was_running {
        Some(clean_up(station))
    } else {
        None
    };
    station.transaction(|tx| release_role(tx, tx.incarnation()))?;
    Ok(result)
}

/// Repeats the transaction `is_done` until it returns `true`, but at most for [`CANCEL_GRACE`]. A
/// timeout is not an error, and the caller proceeds in either case.
fn wait_briefly(
    station: &mut Station,
    is_done: impl Fn(&mut Transaction<'_>) -> Result<bool>,
) -> Result<()> {
    let start = Instant::now();
    while !station.transaction(&is_done)? && start.elapsed() < CANCEL_GRACE {
        station.wait_for_update(CANCEL_GRACE / 100)?;
    }
    Ok(())
}

/// Frees everything but the result of job `number`, which has ended, without waiting for a
/// station's garbage collector. Returns the number of a durable commit that includes the result.
///
/// A job can be freed only after its workers have exited, so this retries, and gives up without an
/// error after a timeout.
pub fn collect_now(station: &mut Station, number: u64) -> Result<u64> {
    let start = Instant::now();
    loop {
        collect(station)?;
        // A job leaves the list of active jobs once it has been freed.
        let is_active = station.transaction(|tx| {
            tx.durable();
            Ok(catalog::active(tx)?.contains(&number))
        })?;
        if !is_active || start.elapsed() >= WORKER_EXIT_TIMEOUT {
            return Ok(station.snapshot().0);
        }
        std::thread::sleep(Duration::from_millis(2));
    }
}

/// Garbage-collects until nothing is left: frees the large blocks that no job refers to, and
/// *retires* finished jobs, which turns all but their record and their output into such blocks.
pub(crate) fn collect(station: &mut Station) -> Result<()> {
    loop {
        // Catch up with the latest commit, so that no work is overlooked.
        station.latest()?;
        if let Some(block) = station.transaction(|tx| catalog::garbage(tx))? {
            free(station, block)?;
        } else if let Some(job) = station.transaction(|tx| next_job_to_retire(tx))? {
            retire(station, &job)?;
        } else {
            return Ok(());
        }
    }
}

/// Returns a job whose memory can be freed now: it is still listed as active, but has ended, and
/// none of its workers is connected any more, so none can access that memory.
fn next_job_to_retire(tx: &Transaction<'_>) -> Result<Option<Record>> {
    for number in catalog::active(tx)? {
        if let Some(job) = load(tx, number)?
            && !job.is_running()
            && !slots::has_live_worker(tx, &job)?
        {
            return Ok(Some(job));
        }
    }
    Ok(None)
}

/// Frees a large `block` that no job refers to. Its pages are discarded first, so that they stop
/// taking up storage. Both steps check that the block is still listed as garbage, because another
/// station may have freed it, and its address may be in use again.
fn free(station: &mut Station, block: Block) -> Result<()> {
    if station.discard(block.bytes, |tx| Ok(catalog::blocks(tx)?.contains(&block)))? {
        station.transaction(|tx| {
            if block.unlist(tx)? {
                tx.free(block.bytes)?;
            }
            Ok(())
        })?;
    }
    Ok(())
}

/// Frees everything that a finished job holds, except for its record and its output, and moves it
/// from the list of active jobs to that of retained ones. Each step can be repeated, so that
/// another station can continue after a crash.
fn retire(station: &mut Station, job: &Record) -> Result<()> {
    let number = job.number;
    team::remove(station, &team_name(number))?;
    unmodified::retire(station, number)?;
    station.transaction(|tx| {
        let mut active = catalog::active(tx)?;
        let index = active.iter().position(|other| *other == number);
        let (Some(index), Some(at)) = (index, record(tx, number)?) else {
            // Another station has retired the job.
            return Ok(());
        };
        active.remove(index);
        catalog::write(tx, ACTIVE, &active)?;
        slots::remove(tx, number)?;
        let job = release_uploads(tx, at)?;
        add_to_retained(tx, &job)
    })
}

/// Hands the executable, the input and the invocation of the finished job whose record is `at` to
/// the garbage collector. Returns the updated record.
fn release_uploads(tx: &mut Transaction<'_>, at: Ptr<Record>) -> Result<Record> {
    let mut job = *tx.get(at)?;
    // Keep the command line, which the list of jobs shows, but not the environment.
    let command = Invocation::without_environment(tx.get(job.invocation)?);
    for bytes in [job.executable, job.input, job.invocation] {
        catalog::release(tx, bytes)?;
    }
    job.executable = Ptr::null();
    job.input = Ptr::null();
    job.invocation = tx.alloc_slice_from(&command)?;
    tx.set(at, job)?;
    Ok(job)
}

/// Appends `job` to the list of finished jobs whose record and output remain readable. Deletes the
/// oldest ones if the list then exceeds its limit on the number of jobs or on their output.
fn add_to_retained(tx: &mut Transaction<'_>, job: &Record) -> Result<()> {
    let number = job.number;
    let mut retained = catalog::retained(tx)?;
    let bytes = job.output_tail.len() as u64
        + team::job::State::output_bytes(tx, number)?
        + unmodified::output_bytes(tx, number)?;
    retained.push(Retained { number, bytes });
    for expired in retained.drain(..excess(&retained)) {
        expire(tx, expired.number)?;
    }
    catalog::write(tx, RETAINED, &retained)
}

/// Returns how many of the oldest retained jobs must expire to meet the retention limits.
fn excess(retained: &[Retained]) -> usize {
    let mut total = 0;
    let latest = retained.iter().rev().take(RETAINED_JOBS);
    let retained_jobs = latest.take_while(|job| {
        total += job.bytes;
        total <= RETAINED_BYTES
    });
    // The latest job is retained even if its output alone exceeds the limit.
    retained.len().saturating_sub(retained_jobs.count().max(1))
}

/// Deletes all that remains of the finished job `number`, which is its record and its output, in
/// order to make room for newer jobs. Does nothing if the job is already gone.
fn expire(tx: &mut Transaction<'_>, number: u64) -> Result<()> {
    let Some(at) = record(tx, number)? else {
        return Ok(());
    };
    let job = *tx.get(at)?;
    // This block can be large, so the garbage collector frees it separately.
    catalog::release(tx, job.output_tail)?;
    // A job is either a Rust job or an unmodified one, so one of these two does nothing.
    team::job::State::remove(tx, number)?;
    unmodified::remove(tx, number, job.workers as usize)?;
    tx.free(job.invocation)?;
    tx.free(job.failure)?;
    tx.free(job.progress)?;
    tx.free(at)?;
    tx.remove_root(&root(number))
}

#[cfg(test)]
mod tests;
