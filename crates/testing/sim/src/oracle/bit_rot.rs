//! A bit that flips on the disk of a stopped page server is either detected at the next start or
//! harmless. Corrupt data is never loaded.
//!
//! | Location of the bit | Allowed result |
//! |---|---|
//! | log written since the last boot | an error that names the file, or all records |
//! | log written before that | the same, or a prefix of the records and a report of the truncation |
//! | checkpoint file or manifest | an error that names the file, or the same heap, possibly from an older checkpoint |
//! | file that only the latest checkpoint needs | the same heap |
//!
//! Source: docs/file-format.md. The failure model is that of Bairavasundaram et al., "An analysis
//! of data corruption in the storage stack", FAST 2008.

use std::collections::{BTreeMap, BTreeSet};

use plurix_store::{Recovered, StoreError, UnreadablePage};
use plurix_wire::wal_record::Record;
use plurix_wire::{CheckpointId, PageBytes, PageNumber};

use super::{Result, fail, require};

const ORACLE: &str = "bit rot";

/// The reason why a page server failed to start.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StartError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Page(UnreadablePage),
}

/// The nonzero pages of a heap.
pub(crate) type Heap = BTreeMap<PageNumber, Box<PageBytes>>;

/// The state that a page server recovered at startup.
#[derive(Debug)]
pub(crate) struct Loaded {
    pub(crate) checkpoint: Option<CheckpointId>,
    /// Why checkpoints and manifests were skipped, including those that have since been repaired.
    pub(crate) skip_reasons: Vec<String>,
    /// Files whose loss must not cause any loss of data.
    pub(crate) redundant_files: BTreeSet<String>,
    pub(crate) heap: Heap,
    pub(crate) recovered: Recovered,
    /// The log records after the checkpoint.
    pub(crate) records: Vec<Record>,
}

/// The result of starting a page server, up to the end of log replay.
pub(crate) type StartResult = Result<Loaded, StartError>;

/// Compares a start on a disk with a flipped bit in `file` against a start on the `healthy` disk.
/// `before` names a file with an earlier flip that was harmless on its own. Returns whether the new
/// flip is harmless.
pub(crate) fn check(
    file: &str,
    before: Option<&str>,
    healthy: &StartResult,
    corrupt: &StartResult,
) -> Result<bool> {
    let Ok(healthy) = healthy else {
        // There is nothing to compare, because the server fails to start even without this bit
        // flip.
        return Ok(false);
    };
    let corrupt = match corrupt {
        Ok(loaded) => loaded,
        Err(StartError::Store(StoreError::Apply(_))) => {
            fail!("a corrupt record of {file} was replayed")
        }
        Err(error) => {
            require!(
                !healthy.redundant_files.contains(file),
                "a bit flip in the redundant file {file} prevented the start: {error}"
            );
            let error = error.to_string();
            let is_named = |file: &str| error.contains(file);
            require!(
                is_named(file) || before.is_some_and(is_named),
                "a bit flipped in {file}, but the error does not name that file: {error}"
            );
            return Ok(false);
        }
    };
    if corrupt.checkpoint != healthy.checkpoint {
        let reasons = &corrupt.skip_reasons;
        require!(
            reasons.iter().any(|reason| reason.contains(file)),
            "a bit flipped in {file}, and a checkpoint was skipped silently"
        );
        let last = corrupt.recovered.last;
        require!(
            last == healthy.recovered.last && corrupt.heap == healthy.heap,
            "a bit flipped in {file}, and recovery from an older checkpoint yields a different heap"
        );
        return Ok(true);
    }
    require!(
        healthy.records.starts_with(&corrupt.records),
        "a bit flipped in {file}, and the loaded records differ from those written"
    );
    let is_complete = corrupt.records.len() == healthy.records.len();
    require!(
        !is_complete || corrupt.heap == healthy.heap,
        "a bit flipped in {file}, and a different heap was loaded"
    );
    let is_reported = corrupt.recovered.torn.is_some() && !corrupt.recovered.same_boot;
    require!(
        is_complete || is_reported,
        "a bit flipped in {file}, and {} of {} records were dropped silently",
        healthy.records.len() - corrupt.records.len(),
        healthy.records.len()
    );
    Ok(is_complete && corrupt.recovered.torn == healthy.recovered.torn)
}

#[cfg(test)]
mod tests {
    use super::*;
    use plurix_store::Damage;
    use plurix_wire::wal_record::{Body, Stamp};

    fn loaded(count: usize, same_boot: bool, is_torn: bool) -> StartResult {
        let record = Record {
            stamp: Stamp::default(),
            body: Body::Term,
        };
        let torn = Damage {
            file: "log".into(),
            offset: 0,
            reason: String::new(),
        };
        let recovered = Recovered {
            last: Stamp::default(),
            records: count as u64,
            ended_clean: false,
            same_boot,
            torn: is_torn.then_some(torn),
            new_generation: None,
        };
        Ok(Loaded {
            checkpoint: None,
            skip_reasons: Vec::new(),
            redundant_files: BTreeSet::new(),
            heap: Heap::new(),
            recovered,
            records: vec![record; count],
        })
    }

    fn start_error(file: &str) -> StartResult {
        Err(StartError::Store(StoreError::Missing(file.into())))
    }

    #[test]
    fn missing_records_must_be_reported() {
        let verdict = |corrupt: &StartResult| check("log", None, &loaded(2, true, false), corrupt);
        assert_eq!(verdict(&loaded(2, true, false)), Ok(true));
        assert_eq!(verdict(&loaded(1, false, true)), Ok(false));
        assert!(verdict(&loaded(1, true, true)).is_err());
        assert!(verdict(&loaded(1, false, false)).is_err());
        assert!(verdict(&loaded(3, false, false)).is_err());
    }

    #[test]
    fn start_error_must_name_the_damaged_file() {
        let verdict =
            |corrupt: &StartResult| check("log/1", None, &loaded(2, true, false), corrupt);
        assert_eq!(verdict(&start_error("simulated:/log/1")), Ok(false));
        assert!(verdict(&start_error("simulated:/log/2")).is_err());
    }

    #[test]
    fn damage_to_a_redundant_file_must_not_prevent_start() {
        let with_redundant = |file: &str| {
            let mut healthy = loaded(2, true, false).unwrap();
            healthy.redundant_files.insert(file.to_owned());
            Ok(healthy)
        };
        let verdict =
            |reference: &StartResult| check("images/3", None, reference, &start_error("images/3"));
        assert_eq!(verdict(&with_redundant("images/2")), Ok(false));
        assert!(verdict(&with_redundant("images/3")).is_err());
    }

    #[test]
    fn older_checkpoint_must_yield_the_same_heap() {
        let from = |checkpoint, skip_reasons: &[&str], byte| {
            let mut loaded = loaded(2, true, false).unwrap();
            loaded.checkpoint = Some(CheckpointId(checkpoint));
            loaded.skip_reasons = skip_reasons.iter().map(ToString::to_string).collect();
            let mut page = Box::new([0; plurix_wire::PAGE_BYTES]);
            page[9] = byte;
            loaded.heap.insert(PageNumber(1), page);
            Ok(loaded)
        };
        let verdict = |corrupt: &StartResult| check("images/3", None, &from(3, &[], 7), corrupt);
        assert_eq!(verdict(&from(2, &["images/3 is damaged"], 7)), Ok(true));
        assert!(verdict(&from(2, &[], 7)).is_err());
        assert!(verdict(&from(2, &["images/2 is damaged"], 7)).is_err());
        assert!(verdict(&from(2, &["images/3 is damaged"], 8)).is_err());
        assert!(verdict(&from(3, &[], 8)).is_err());
    }
}
