//! Pages as datagrams: how stations send them where the page server hears them, too.
//!
//! ```text
//!   0        4         20     28     30     34                     4130
//!   | "PLXP" | cluster | team | rank | page | the bytes of the page |      numbers are little-endian
//! ```
//!
//! A datagram may be lost, old or forged. Nothing is taken for what it says it is: whoever wants a page knows its
//! [`digest`]. It is longer than a packet between machines may be, and the kernel takes it apart and puts it together again.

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

/// What names the bytes of a page.
#[must_use]
pub fn digest(bytes: &PageBytes) -> Digest {
    Digest(Sha256::digest(bytes).into())
}

/// Whom a datagram is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Recipient {
    /// The cluster.
    pub cluster: ClusterId,
    /// The team, by a number that no other has.
    pub team: u64,
    /// The station's place in it.
    pub rank: Rank,
}

/// A page that has come.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PageDatagram {
    /// Whom it is for.
    pub to: Recipient,
    /// Which page it is said to be.
    pub page: PageNumber,
    /// As many bytes as a page has.
    pub bytes: Bytes,
}

/// Writes a datagram.
fn encode(to: Recipient, page: PageNumber, bytes: &PageBytes, out: &mut Vec<u8>) {
    out.clear();
    out.extend_from_slice(&MAGIC);
    out.extend_from_slice(&to.cluster.0);
    out.extend_from_slice(&to.team.to_le_bytes());
    out.extend_from_slice(&to.rank.0.to_le_bytes());
    out.extend_from_slice(&page.0.to_le_bytes());
    out.extend_from_slice(bytes);
}

/// Reads a datagram; `None` if it is none of ours.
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
