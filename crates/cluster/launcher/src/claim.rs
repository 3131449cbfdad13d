//! Ensures that one launcher at a time passes on the input and output of a job on several hosts.
//!
//! A launcher that attaches writes a challenge to the heap. The current launcher clears it, which
//! refuses the new one. If it fails to do so in time, it is replaced, and exits when it notices.

use std::time::Duration;

use plurix::{Station, Transaction, plain};

const ROOT: &str = "run/launcher";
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
    pub(crate) fn new(is_attaching: bool) -> Self {
        Self {
            is_attaching,
            generation: None,
        }
    }

    /// Acquires or defends the claim. Returns `false` if another launcher has it.
    pub(crate) fn hold(&mut self, station: &mut Station) -> plurix::Result<bool> {
        if let Some(generation) = self.generation {
            return station.transaction(|tx| defend(tx, generation));
        }
        // Zero means that there is no challenge.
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
            record.generation += 1;
            record.challenge = 0;
            Some(record.generation)
        })?;
        Ok(self.generation.is_some())
    }
}

/// Returns whether the launcher of `generation` still has the claim, and then clears any challenge.
fn defend(tx: &mut Transaction<'_>, generation: u64) -> plurix::Result<bool> {
    let Some(record) = tx.find_root::<Record>(ROOT)? else {
        return Ok(true);
    };
    let is_held = tx.get(record)?.generation <= generation;
    if is_held && tx.get(record)?.challenge != 0 {
        tx.get_mut(record)?.challenge = 0;
    }
    Ok(is_held)
}

/// Applies `change` to the record, which is created if necessary.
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
