//! A bit that flips on the disk of a page server that is down is noticed when it starts again, or
//! is harmless: no wrong byte is ever loaded.
//!
//! | the bit is | the damaged disk gives |
//! |---|---|
//! | of a log written on this boot | an error that names the file, or every record |
//! | of a log written on another boot | the same, or the first records and a report of what was cut off |
//! | of an image or manifest | an error that names the file, or the same heap, perhaps from an older checkpoint |
//! | of a file that the newest checkpoint alone needs | the same heap |
//!
//! Source: docs/file-format.md, "Reading"; the failures are those of Bairavasundaram et al., "An
//! analysis of data corruption in the storage stack", FAST 2008.

use std::collections::{BTreeMap, BTreeSet};

use plurix_store::{OpenError, Recovered, ReplayError, UnreadablePage};
use plurix_wire::wal_record::Record;
use plurix_wire::{CheckpointId, PageBytes, PageNumber};

use super::{Violation, demand};

const ORACLE: &str = "decay";

/// Why a page server did not start.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StartError {
    #[error(transparent)]
    Open(#[from] OpenError),
    #[error(transparent)]
    Replay(#[from] ReplayError),
    #[error(transparent)]
    Page(UnreadablePage),
}

/// The pages that are not all zero.
pub(crate) type Heap = BTreeMap<PageNumber, Box<PageBytes>>;

/// What a page server found when it started.
#[derive(Debug)]
pub(crate) struct Loaded {
    pub(crate) checkpoint: Option<CheckpointId>,
    /// Why checkpoints and manifests were passed over, those included that were mended since.
    pub(crate) skip_reasons: Vec<String>,
    /// Files that can be lost and nothing with them.
    pub(crate) redundant_files: BTreeSet<String>,
    pub(crate) heap: Heap,
    pub(crate) recovered: Recovered,
    /// Those behind the checkpoint.
    pub(crate) records: Vec<Record>,
}

/// A start of a page server as far as the end of its replay.
pub(crate) type StartResult = Result<Loaded, StartError>;

/// Judges a start on a disk on which a bit of `file` has flipped by the start on the sound one;
/// returns whether the page server may go on as if nothing had happened. A bit of the file `before`
/// had flipped already, and did no harm alone.
pub(crate) fn check(
    file: &str,
    before: Option<&str>,
    healthy: &StartResult,
    damaged: &StartResult,
) -> Result<bool, Violation> {
    let Ok(healthy) = healthy else {
        // Whatever kept it from starting before was no bit of this file.
        return Ok(false);
    };
    let damaged = match damaged {
        Ok(loaded) => loaded,
        Err(StartError::Replay(ReplayError::Apply { .. })) => {
            let message = format!("a record of {file} was handed out with a flipped bit");
            return Err(Violation::new(ORACLE, message));
        }
        Err(error) => {
            demand!(
                !healthy.redundant_files.contains(file),
                "a bit of {file} has flipped, which could be done without, but: {error}"
            );
            let error = error.to_string();
            let is_named = |file: &str| error.contains(file);
            demand!(
                is_named(file) || before.is_some_and(is_named),
                "a bit of {file} has flipped, but the page server says: {error}"
            );
            return Ok(false);
        }
    };
    if damaged.checkpoint != healthy.checkpoint {
        demand!(
            damaged
                .skip_reasons
                .iter()
                .any(|reason| reason.contains(file)),
            "a bit of {file} has flipped, and a checkpoint was passed over without a word"
        );
        let last = damaged.recovered.last;
        demand!(
            last == healthy.recovered.last && damaged.heap == healthy.heap,
            "a bit of {file} has flipped, and an older checkpoint and the log give another heap"
        );
        return Ok(true);
    }
    demand!(
        healthy.records.starts_with(&damaged.records),
        "a bit of {file} has flipped, and other records were loaded than were written"
    );
    let is_complete = damaged.records.len() == healthy.records.len();
    demand!(
        !is_complete || damaged.heap == healthy.heap,
        "a bit of {file} has flipped, and another heap was loaded"
    );
    let is_reported = damaged.recovered.torn.is_some() && !damaged.recovered.same_boot;
    demand!(
        is_complete || is_reported,
        "a bit of {file} has flipped, and {} of {} records are missing without a word",
        healthy.records.len() - damaged.records.len(),
        healthy.records.len()
    );
    Ok(is_complete && damaged.recovered.torn == healthy.recovered.torn)
}

#[cfg(test)]
mod tests {
    use super::*;
    use plurix_store::TornTail;
    use plurix_wire::wal_record::{Body, Stamp};

    fn loaded(count: usize, same_boot: bool, is_torn: bool) -> StartResult {
        let record = Record {
            stamp: Stamp::default(),
            body: Body::Term,
        };
        let torn = TornTail {
            file: "log".into(),
            offset: 0,
            reason: String::new(),
        };
        let recovered = Recovered {
            last: Stamp::default(),
            records: count as u64,
            bytes: 0,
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
        Err(StartError::Replay(ReplayError::Length {
            file: file.into(),
            expected: 1,
            found: 2,
        }))
    }

    #[test]
    fn missing_records_must_be_reported() {
        let verdict = |damaged: &StartResult| check("log", None, &loaded(2, true, false), damaged);
        assert_eq!(verdict(&loaded(2, true, false)), Ok(true));
        assert_eq!(verdict(&loaded(1, false, true)), Ok(false));
        assert!(verdict(&loaded(1, true, true)).is_err());
        assert!(verdict(&loaded(1, false, false)).is_err());
        assert!(verdict(&loaded(3, false, false)).is_err());
    }

    #[test]
    fn start_error_must_name_the_damaged_file() {
        let verdict =
            |damaged: &StartResult| check("log/1", None, &loaded(2, true, false), damaged);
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
            loaded.skip_reasons = skip_reasons
                .iter()
                .map(|&reason| reason.to_owned())
                .collect();
            let mut page = Box::new([0; plurix_wire::PAGE_BYTES]);
            page[9] = byte;
            loaded.heap.insert(PageNumber(1), page);
            Ok(loaded)
        };
        let verdict = |damaged: &StartResult| check("images/3", None, &from(3, &[], 7), damaged);
        assert_eq!(verdict(&from(2, &["images/3 is damaged"], 7)), Ok(true));
        assert!(verdict(&from(2, &[], 7)).is_err());
        assert!(verdict(&from(2, &["images/2 is damaged"], 7)).is_err());
        assert!(verdict(&from(2, &["images/3 is damaged"], 8)).is_err());
        assert!(verdict(&from(3, &[], 8)).is_err());
    }
}
