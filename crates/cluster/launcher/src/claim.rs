//! Ensures that one launcher at a time passes on the input and output of a job on several hosts.
//!
//! A launcher that attaches writes a challenge to the heap. The current launcher clears it, which
//! refuses the new one. If it fails to do so in time, it is replaced, and exits when it notices.

use std::time::Duration;

use plurix::{Station, Transaction, plain};

const ROOT: &str = "run/launcher";
const NO_CHALLENGE: u64 = 0;
const CHALLENGE_TIMEOUT: Duration = Duration::from_secs(2);

#[plain]
#[derive(Default)]
struct Record {
    /// The number of launchers that the job has had.
    generation: u64,
    /// A random number from a launcher that wants to attach, or zero.
    challenge: u64,
}

/// The right of this launcher to coordinate the job.
#[derive(Debug)]
pub(crate) struct Claim {
    is_attaching: bool,
    generation: Option<u64>,
}

impl Claim {
    /// Returns the unacquired claim of the launcher that has started the job.
    pub(crate) fn for_started_job() -> Self {
        Self {
            is_attaching: false,
            generation: None,
        }
    }

    /// Returns the unacquired claim of a launcher that attaches to a running job, and so must
    /// challenge that job's current launcher.
    pub(crate) fn for_attached_job() -> Self {
        Self {
            is_attaching: true,
            generation: None,
        }
    }

    /// Acquires or keeps the claim: the exclusive right of one launcher (`plurix run`) to
    /// coordinate the job and print its output. Returns `false` if another launcher has the claim.
    pub(crate) fn acquire_or_defend(&mut self, station: &mut Station) -> plurix::Result<bool> {
        match self.generation {
            Some(generation) => station.transaction(|tx| defend(tx, generation)),
            None => self.acquire(station),
        }
    }

    /// Tries to become the only launcher (`plurix run`) that coordinates the job, and returns
    /// whether that has succeeded.
    ///
    /// A launcher that attaches to a running job first writes a random challenge to the heap. A
    /// live launcher clears challenges regularly, so an intact one shows that no launcher is alive.
    fn acquire(&mut self, station: &mut Station) -> plurix::Result<bool> {
        // Set a bit, so that the value differs from `NO_CHALLENGE`.
        let challenge = crate::random() | 1;
        if self.is_attaching {
            update(station, |record| record.challenge = challenge)?;
            std::thread::sleep(CHALLENGE_TIMEOUT);
        }
        self.generation = update(station, |record| {
            if self.is_attaching && record.challenge != challenge {
                // The current launcher has cleared the challenge, or a third one has replaced it.
                return None;
            }
            // A former holder sees from the higher generation that it has been replaced.
            record.generation += 1;
            record.challenge = NO_CHALLENGE;
            Some(record.generation)
        })?;
        Ok(self.generation.is_some())
    }
}

/// Refuses any launcher that asks to take over the job, by clearing its challenge, and returns
/// `true`. Returns `false` instead if the caller has already been replaced: each takeover
/// increments the generation in the heap, and `generation` is the caller's.
fn defend(tx: &mut Transaction<'_>, generation: u64) -> plurix::Result<bool> {
    let Some(record) = tx.find_root::<Record>(ROOT)? else {
        // Without a record, no other launcher has taken over.
        return Ok(true);
    };
    let is_replaced = tx.get(record)?.generation > generation;
    if is_replaced {
        return Ok(false);
    }
    if tx.get(record)?.challenge != NO_CHALLENGE {
        tx.get_mut(record)?.challenge = NO_CHALLENGE;
    }
    Ok(true)
}

/// Applies `change`, in one transaction, to the record in the heap that identifies the job's
/// current launcher. Creates the record if it does not exist yet.
fn update<T>(station: &mut Station, change: impl Fn(&mut Record) -> T) -> plurix::Result<T> {
    station.transaction(|tx| {
        if tx.find_root::<Record>(ROOT)?.is_none() {
            let record = tx.alloc(Record::default())?;
            tx.set_root(ROOT, record)?;
        }
        let record = tx.root::<Record>(ROOT)?;
        Ok(change(tx.get_mut(record)?))
    })
}
