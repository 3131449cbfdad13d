//! Content hashes of pages, used to avoid sending a page that the receiver already has.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::ids::PageBytes;

/// The SHA-256 hash of a page (FIPS 180-4).
///
/// The hash is collision-resistant, so bytes with a matching digest can be trusted regardless of
/// their source.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Digest(pub [u8; 32]);

/// A function that computes a page's digest. The driver supplies it, because the protocol crates do
/// not link a cryptography library.
pub type DigestFn = fn(&PageBytes) -> Digest;

impl fmt::Debug for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [a, b, c, d, ..] = self.0;
        write!(f, "Digest({a:02x}{b:02x}{c:02x}{d:02x}..)")
    }
}
