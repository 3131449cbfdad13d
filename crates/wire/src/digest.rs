//! What names the bytes of a page to somebody who may have them already.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::ids::PageBytes;

/// SHA-256 of the bytes of a page (FIPS 180-4). Nobody can make other bytes with the same one, so whoever finds some that
/// have it has the page, wherever they are from.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Digest(pub [u8; 32]);

/// Computes digests. Whoever drives a state machine brings it along, for the protocol links no cryptography.
pub type DigestFn = fn(&PageBytes) -> Digest;

impl fmt::Debug for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [a, b, c, d, ..] = self.0;
        write!(f, "Digest({a:02x}{b:02x}{c:02x}{d:02x}..)")
    }
}
