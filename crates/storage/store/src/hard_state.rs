//! Persists the Raft hard state of a replicated page server, independently of the WAL. A standalone
//! page server has no such file.
//!
//! ```text
//!  0          8         12      16       24     32          40            48       56      59     64
//! +----------+---------+-------+--------+------+-----------+-------------+--------+-------+------+
//! | PLURIXHS | version | crc32 | server | term | voted for | truncate to | synced | flags | zero |
//! | u8 × 8   | u32     | u32   | u64    | u64  | u64       | u64         | u64    | u8 × 3| × 5  |
//! +----------+---------+-------+--------+------+-----------+-------------+--------+-------+------+
//! ```
//!
//! `truncate to` and `synced` hold a record count plus one, or zero for `None`. The flags take one
//! byte each: has voted, is the cluster's founder, is recovering.

use plurix_wire::server_membership::HardState;
use plurix_wire::{ServerId, Term};

use crate::directory::{contains, read_file};
use crate::disk::Directory;
use crate::error::{FileError, OpenError};
use crate::fields::{Field, ids, layout};
use crate::identity::FORMAT_VERSION;
use crate::preamble::{self, DecodeError};

/// Name of the hard state file.
pub const NAME: &str = "hard-state";
const MAGIC: &[u8; 8] = b"PLURIXHS";
const BYTES: usize = 64;

/// On-disk representation of the hard state.
struct OnDisk {
    id: ServerId,
    term: Term,
    voted_for: ServerId,
    truncate_to: u64,
    synced: u64,
    has_voted: bool,
    is_founder: bool,
    is_recovering: bool,
}

ids!(ServerId);
layout!(OnDisk {
    id,
    term,
    voted_for,
    truncate_to,
    synced,
    has_voted,
    is_founder,
    is_recovering
});

pub(crate) fn encode(hard_state: &HardState) -> Vec<u8> {
    let records = |records: Option<u64>| records.map_or(0, |records| records + 1);
    let layout = OnDisk {
        id: hard_state.id,
        term: hard_state.term,
        voted_for: hard_state.voted_for.unwrap_or_default(),
        truncate_to: records(hard_state.truncate_to),
        synced: records(hard_state.synced),
        has_voted: hard_state.voted_for.is_some(),
        is_founder: hard_state.is_founder,
        is_recovering: hard_state.is_recovering,
    };
    preamble::encode(MAGIC, FORMAT_VERSION, &layout, BYTES)
}

fn decode(bytes: &[u8]) -> Result<HardState, DecodeError> {
    let bad_magic = "expected magic bytes PLURIXHS";
    let layout: OnDisk = preamble::decode(bytes, MAGIC, FORMAT_VERSION, bad_magic)?;
    if bytes.len() != BYTES {
        return Err(preamble::WRONG_LENGTH);
    }
    Ok(HardState {
        id: layout.id,
        term: layout.term,
        voted_for: layout.has_voted.then_some(layout.voted_for),
        is_founder: layout.is_founder,
        is_recovering: layout.is_recovering,
        truncate_to: layout.truncate_to.checked_sub(1),
        synced: layout.synced.checked_sub(1),
    })
}

/// Reads the hard state from `directory`. Returns `None` if the file does not exist.
pub(crate) fn load(directory: &dyn Directory) -> Result<Option<HardState>, OpenError> {
    if !contains(directory, NAME)? {
        return Ok(None);
    }
    let bytes = read_file(directory, NAME, u64::MAX)?;
    let decoded = bytes.map(|bytes| decode(&bytes)).transpose();
    decoded.map_err(|error| OpenError::undecodable(&directory.path(NAME), error))
}

pub(crate) fn save(directory: &dyn Directory, hard_state: &HardState) -> Result<(), FileError> {
    directory.replace(NAME, &encode(hard_state))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::preamble::testing;

    #[test]
    fn round_trips_and_detects_damage() {
        let sample = HardState {
            id: ServerId(77),
            term: Term(3),
            voted_for: Some(ServerId(0)),
            is_founder: true,
            is_recovering: false,
            truncate_to: Some(0),
            synced: None,
        };
        let bytes = encode(&sample);
        testing::assert_decodes(&bytes, sample, decode);
        testing::assert_detects_truncation(&bytes, decode);
    }
}
