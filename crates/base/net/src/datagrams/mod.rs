//! Page transfer over UDP, which lets the page server snoop on the pages that stations send to each
//! other.
//!
//! ```text
//!   0        4         20     28     30     34              4130
//!   | "PLXP" | cluster | team | rank | page | page contents |      integers are little-endian
//! ```
//!
//! A datagram may be lost, stale or forged, so its contents are not trusted: a receiver checks the
//! page against a [`digest`] that it already knows. Datagrams exceed the usual MTU and rely on IP
//! fragmentation.

mod capture;
mod sockets;

use bytes::Bytes;
use plurix_wire::{ClusterId, Digest, PAGE_BYTES, PageBytes, PageNumber, Rank};
use sha2::{Digest as _, Sha256};

pub use capture::PacketCapture;
pub use sockets::{PageReceiver, PageSender};

const MAGIC: [u8; 4] = *b"PLXP";
const HEADER_BYTES: usize = 34;
const DATAGRAM_BYTES: usize = HEADER_BYTES + PAGE_BYTES;

/// Returns the SHA-256 digest of a page's contents.
#[must_use]
pub fn digest(bytes: &PageBytes) -> Digest {
    Digest(Sha256::digest(bytes).into())
}

/// The station that a datagram is addressed to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Recipient {
    /// The station's cluster.
    pub cluster: ClusterId,
    /// The unique id of the station's team.
    pub team: u64,
    /// The station's rank in its team.
    pub rank: Rank,
}

/// A received page datagram, not yet verified.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PageDatagram {
    /// The intended recipient.
    pub to: Recipient,
    /// The page number that the sender claims.
    pub page: PageNumber,
    /// The page contents, exactly one page long.
    pub bytes: Bytes,
}

/// Encodes a page datagram into `out`, replacing its contents.
fn encode(to: Recipient, page: PageNumber, bytes: &PageBytes, out: &mut Vec<u8>) {
    out.clear();
    out.extend_from_slice(&MAGIC);
    out.extend_from_slice(&to.cluster.0);
    out.extend_from_slice(&to.team.to_le_bytes());
    out.extend_from_slice(&to.rank.0.to_le_bytes());
    out.extend_from_slice(&page.0.to_le_bytes());
    out.extend_from_slice(bytes);
}

/// Decodes a page datagram. Returns `None` if its length or magic bytes are wrong.
fn decode(datagram: &Bytes) -> Option<PageDatagram> {
    let header = datagram
        .first_chunk::<HEADER_BYTES>()
        .filter(|_| datagram.len() == DATAGRAM_BYTES)?;
    let (magic, rest) = header.split_first_chunk()?;
    let (cluster, rest) = rest.split_first_chunk()?;
    let (team, rest) = rest.split_first_chunk()?;
    let (rank, rest) = rest.split_first_chunk()?;
    let page = rest.first_chunk()?;
    (*magic == MAGIC).then(|| PageDatagram {
        to: Recipient {
            cluster: ClusterId(*cluster),
            team: u64::from_le_bytes(*team),
            rank: Rank(u16::from_le_bytes(*rank)),
        },
        page: PageNumber(u32::from_le_bytes(*page)),
        bytes: datagram.slice(HEADER_BYTES..),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn datagram_round_trips_and_malformed_ones_are_rejected() {
        let to = Recipient {
            cluster: ClusterId([7; 16]),
            team: 1 << 40,
            rank: Rank(3),
        };
        let (page, bytes) = (PageNumber(9), [5; PAGE_BYTES]);
        let mut datagram = Vec::new();
        encode(to, page, &bytes, &mut datagram);
        let read = decode(&Bytes::from(datagram.clone()));
        let bytes = Bytes::copy_from_slice(&bytes);
        assert_eq!(read, Some(PageDatagram { to, page, bytes }));
        let short = Bytes::copy_from_slice(&datagram[..datagram.len() - 1]);
        datagram[0] = 0;
        for malformed in [short, datagram.into(), Bytes::new()] {
            assert_eq!(decode(&malformed), None);
        }
    }
}
