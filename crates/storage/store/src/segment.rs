//! The header of a WAL segment: a static part, a start marker and a seal.
//!
//! ```text
//!  0               64       68      72                 120        124     128
//! +---------------+--------+-------+------------------+----------+-------+---------
//! | static header | 56     | crc32 | stamp, postcard  | end      | crc32 | records
//! |               | u32    | u32   | and zero padding | u32      | u32   |
//! +---------------+--------+-------+------------------+----------+-------+---------
//!                 |<-------- start marker ----------->|<----- seal ----->|
//! ```
//!
//! The **start marker** (64..120) repeats the stamp of the last record in the previous segment. Its
//! first word is written last, and is zero in a spare segment that has no records yet. The **seal**
//! is a single word that holds the end offset of the records. It is written before the next segment
//! is started. The next segment's file is already durable at that point, so a sealed segment
//! without a successor means that a file was lost.

use plurix_wire::ClusterId;
use plurix_wire::wal_record::Stamp;
use serde::{Deserialize, Serialize};

use crate::disk::Directory;
use crate::error::FileError;
use crate::identity::FORMAT_VERSION;
use crate::preamble::{Metadata, crc32_of, u32_at};

pub(crate) const DIRECTORY: &str = "log";
/// Size of the header, and thus the offset of the first record.
pub(crate) const SEGMENT_HEADER_BYTES: usize = 128;
pub(crate) const START_MARKER_OFFSET: usize = 64;
pub(crate) const SEAL_OFFSET: usize = 120;
/// Maximum segment size. Offsets must fit into the seal's 32 bits.
pub(crate) const SEGMENT_BYTES_MAX: u64 = 1 << 30;

const START_MARKER_BYTES: usize = SEAL_OFFSET - START_MARKER_OFFSET;

/// Returns the file name of segment `index`.
pub(crate) fn name(index: u64) -> String {
    format!("{DIRECTORY}/{index:016}.log")
}

/// Returns the indices of all segments in ascending order.
pub(crate) fn list(directory: &dyn Directory) -> Result<Vec<u64>, FileError> {
    let names = directory.list(DIRECTORY)?;
    let mut indices: Vec<_> = names.iter().filter_map(|name| index_of(name)).collect();
    indices.sort_unstable();
    Ok(indices)
}

/// Parses the index from a file name in the WAL directory. Returns `None` for other files.
fn index_of(entry: &str) -> Option<u64> {
    let digits = entry.strip_suffix(".log")?;
    let index = digits.parse().ok()?;
    (format!("{index:016}") == digits).then_some(index)
}

/// The part of the segment header that is written at creation and never changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StaticHeader {
    pub(crate) index: u64,
    pub(crate) bytes: u64,
    pub(crate) cluster: ClusterId,
}

impl Metadata for StaticHeader {
    const MAGIC: &str = "PLURIXLG";
    const VERSION: u32 = FORMAT_VERSION;
    const PADDED_BYTES: usize = START_MARKER_OFFSET;
}

/// Decoded start marker of a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StartMarker {
    /// The segment has not been started.
    Spare,
    /// The stamp of the last record before the segment.
    After(Stamp),
    Damaged,
}

/// Encodes the start marker of segment `index`, which follows the record stamped `last`.
pub(crate) fn encode_start_marker(index: u64, last: Stamp) -> Vec<u8> {
    let mut out = (START_MARKER_BYTES as u64).to_le_bytes().to_vec();
    postcard::to_extend(&last, &mut out).expect("a stamp can be serialized");
    out.resize(START_MARKER_BYTES, 0);
    let crc = start_marker_checksum(index, &out);
    out[4..8].copy_from_slice(&crc.to_le_bytes());
    out
}

/// Decodes the start marker of segment `index`. `segment` must contain the full header.
pub(crate) fn start_marker(segment: &[u8], index: u64) -> StartMarker {
    let bytes = &segment[START_MARKER_OFFSET..SEAL_OFFSET];
    if bytes[..8] == [0; 8] {
        return StartMarker::Spare;
    }
    if u32_at(bytes, 4) != start_marker_checksum(index, bytes) {
        return StartMarker::Damaged;
    }
    postcard::from_bytes(&bytes[8..]).map_or(StartMarker::Damaged, StartMarker::After)
}

/// Decoded seal of a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Seal {
    Open,
    /// The records end at this offset, and the WAL continues in the next segment.
    End(u64),
    Damaged,
}

/// Encodes the seal of segment `index`, whose records end at `end`.
pub(crate) fn encode_seal(index: u64, end: u64) -> u64 {
    let end = u32::try_from(end).expect("a segment is shorter than 4 GiB");
    u64::from(end) | u64::from(seal_checksum(index, end)) << 32
}

/// Decodes the seal of segment `index`. `segment` must contain the full header.
pub(crate) fn seal(segment: &[u8], index: u64) -> Seal {
    let end = u32_at(segment, SEAL_OFFSET);
    let crc = u32_at(segment, SEAL_OFFSET + 4);
    match (end, crc) {
        (0, 0) => Seal::Open,
        _ if crc == seal_checksum(index, end) => Seal::End(u64::from(end)),
        _ => Seal::Damaged,
    }
}

fn start_marker_checksum(index: u64, marker: &[u8]) -> u32 {
    crc32_of(&[&index.to_le_bytes(), &marker[..4], &marker[8..]])
}

fn seal_checksum(index: u64, end: u32) -> u32 {
    crc32_of(&[&index.to_le_bytes(), &end.to_le_bytes()])
}

#[cfg(test)]
mod tests {
    use plurix_wire::{CommitNumber, Generation, Term};

    use super::*;
    use crate::preamble::testing::assert_protected;

    #[test]
    fn header_round_trips_and_detects_every_bit_flip() {
        assert_protected(StaticHeader {
            index: 3,
            bytes: 1 << 20,
            cluster: ClusterId([5; 16]),
        });
        let decode = |header: &[u8]| (start_marker(header, 3), seal(header, 3));
        let mut header = [0; SEGMENT_HEADER_BYTES];
        assert_eq!(decode(&header), (StartMarker::Spare, Seal::Open));
        let stamp = Stamp::new(Generation(1), Term(2), CommitNumber(77));
        header[START_MARKER_OFFSET..SEAL_OFFSET].copy_from_slice(&encode_start_marker(3, stamp));
        header[SEAL_OFFSET..].copy_from_slice(&encode_seal(3, 4096).to_le_bytes());
        assert_eq!(
            decode(&header),
            (StartMarker::After(stamp), Seal::End(4096))
        );
        for bit in START_MARKER_OFFSET * 8..header.len() * 8 {
            let mut flipped = header;
            flipped[bit / 8] ^= 1 << (bit % 8);
            match bit / 8 {
                ..SEAL_OFFSET => assert_eq!(decode(&flipped).0, StartMarker::Damaged, "bit {bit}"),
                _ => assert_eq!(decode(&flipped).1, Seal::Damaged, "bit {bit}"),
            }
        }
    }

    #[test]
    fn file_names_map_to_indices() {
        assert_eq!(name(1), "log/0000000000000001.log");
        assert_eq!(index_of("0000000000000001.log"), Some(1));
        for invalid in [
            "1.log",
            "0000000000000001.log.new",
            "0000000000000001",
            "x.log",
        ] {
            assert_eq!(index_of(invalid), None, "{invalid}");
        }
    }
}
