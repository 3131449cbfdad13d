//! Crash-safe creation and resumption of an application's run in the heap.
//!
//! A run's record is stored under a heap root and created in a single transaction. It contains a
//! fingerprint of the input and tracks how far setup has progressed, so that setup resumes at the
//! same point after a crash.

use plurix::{ErrorKind, Plain, Ptr, Station, Transaction};
use sha2::{Digest, Sha256};

use crate::app::AppError;

/// A hash of a run's input and of the options that affect its result.
pub(crate) type Fingerprint = [u8; 32];

/// Bytes that [`fill`] writes per transaction. Well below the maximum commit size.
const FILL_CHUNK_BYTES: usize = 1 << 20;

/// Returns the run record under the heap root `name`, or stores a new one built by `create`.
///
/// Fails with [`AppError::RunMismatch`] if the existing record has a different fingerprint.
pub(crate) fn open<R: Plain>(
    station: &mut Station,
    name: &'static str,
    fingerprint: Fingerprint,
    fingerprint_of: impl Fn(&R) -> Fingerprint,
    mut create: impl FnMut(&mut Transaction<'_>) -> plurix::Result<R>,
) -> Result<(Ptr<R>, R), AppError> {
    station.latest()?;
    let (ptr, run) = station.transaction(|tx| {
        if let Some(ptr) = tx.find_root::<R>(name)? {
            return Ok((ptr, *tx.get(ptr)?));
        }
        let run = create(tx)?;
        let ptr = tx.alloc(run)?;
        tx.set_root(name, ptr)?;
        Ok((ptr, run))
    })?;
    if fingerprint_of(&run) != fingerprint {
        return Err(AppError::RunMismatch(name));
    }
    Ok((ptr, run))
}

/// Reads the run record under the heap root `name`.
pub(crate) fn find<R: Plain>(tx: &Transaction<'_>, name: &str) -> plurix::Result<R> {
    Ok(*tx.get(tx.root::<R>(name)?)?)
}

/// Copies `values` into `slice`, which must have the same length, using as many transactions as
/// necessary. Idempotent.
pub(crate) fn fill<T: Plain>(
    station: &mut Station,
    slice: Ptr<[T]>,
    values: &[T],
) -> plurix::Result<()> {
    let chunk_len = (FILL_CHUNK_BYTES / size_of::<T>()).max(1);
    for (index, chunk) in values.chunks(chunk_len).enumerate() {
        let start = index * chunk_len;
        let Some(target) = slice.range(start..start + chunk.len()) else {
            let (expected, found) = (slice.len(), values.len());
            return Err(ErrorKind::LengthMismatch { expected, found }.into());
        };
        station.transaction(|tx| {
            tx.prefetch(target);
            tx.set_slice(target, chunk)
        })?;
    }
    Ok(())
}

/// Reports task failures once no task is outstanding.
///
/// # Errors
/// [`ErrorKind::TaskFailed`] with the cause of one of the failures.
pub(crate) fn check_failures(station: &mut Station) -> plurix::Result<()> {
    let tasks = station.task_counts()?;
    if tasks.failed > 0 && tasks.outstanding() == 0 {
        station.wait_all()?;
    }
    Ok(())
}

/// Hashes a sequence of byte strings. Each is prefixed with its length, so that moving bytes
/// between them changes the result.
pub(crate) fn fingerprint<'a>(chunks: impl IntoIterator<Item = &'a [u8]>) -> Fingerprint {
    let mut digest = Sha256::new();
    for chunk in chunks {
        digest.update((chunk.len() as u64).to_le_bytes());
        digest.update(chunk);
    }
    digest.finalize().into()
}

/// Returns a bounds-checked pointer to element `index` of a heap slice.
pub(crate) fn element<T: Plain>(slice: Ptr<[T]>, index: usize) -> plurix::Result<Ptr<T>> {
    let length = size_of::<T>() as u64;
    slice.get(index).ok_or_else(|| {
        let skipped = (index as u64).saturating_mul(length);
        let offset = slice.offset().saturating_add(skipped);
        ErrorKind::OutOfBounds { offset, length }.into()
    })
}
