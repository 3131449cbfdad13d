//! Follower reads, which offload page transfers from the leader.
//!
//! ```text
//!   station ── Fetch ────────► leader ───► "page 7 is unchanged since commit 40"
//!           ── FollowerRead ─► follower ─► "here is page 7, valid from commit 38 to commit 52"
//! ```
//!
//! All page servers replicate the same log, so the follower has the requested version if the two
//! commit ranges overlap.

use serde::{Deserialize, Serialize};

use super::PageContent;
use crate::ids::{CommitNumber, Generation, PageNumber, Term};
use crate::mutant::{self, Mutant};

/// A page server's reply to a follower read.
#[derive(Debug, Clone, PartialEq, Hash, Default, Serialize, Deserialize)]
pub struct FollowerPages {
    /// The latest term in which this server's whole log was known to match the leader's log.
    pub term: Term,
    /// The generation of the server's heap.
    pub generation: Generation,
    /// The latest commit in the server's heap.
    pub through: CommitNumber,
    /// The requested pages, or an empty list if the server cannot determine their contents.
    pub pages: Vec<FollowerPage>,
}

/// One page of a follower read.
#[derive(Debug, Clone, PartialEq, Hash, Serialize, Deserialize)]
pub struct FollowerPage {
    /// The page number.
    pub page: PageNumber,
    /// The page has not changed since this commit.
    pub since: CommitNumber,
    /// The page contents.
    pub content: PageContent,
}

impl FollowerPages {
    /// Returns `true` if `copy`, a page of this reply, is the page's version at commit `base`. The
    /// leader of `term` must have reported that the page did not change between `since` and `base`.
    #[must_use]
    pub fn is_valid(
        &self,
        copy: &FollowerPage,
        (term, generation): (Term, Generation),
        (since, base): (CommitNumber, CommitNumber),
    ) -> bool {
        let ranges_overlap = copy.since.max(since) <= self.through.min(base);
        let is_valid = self.term >= term && self.generation == generation && ranges_overlap;
        is_valid || mutant::triggers(Mutant::TrustFollowerRead)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn follower_page_is_valid_if_commit_ranges_overlap() {
        let is_valid = |term, generation, (since, through), unchanged_since| {
            let reply = FollowerPages {
                term: Term(term),
                generation: Generation(generation),
                through: CommitNumber(through),
                pages: Vec::new(),
            };
            let copy = FollowerPage {
                page: PageNumber(0),
                since: CommitNumber(since),
                content: PageContent::Zero,
            };
            let unchanged = (CommitNumber(unchanged_since), CommitNumber(45));
            reply.is_valid(&copy, (Term(2), Generation(1)), unchanged)
        };
        assert!(is_valid(2, 1, (38, 52), 40));
        assert!(is_valid(2, 1, (40, 52), 38));
        assert!(is_valid(2, 1, (38, 40), 40), "lacks only later commits");
        assert!(!is_valid(2, 1, (38, 39), 40), "lacks commit 40");
        assert!(!is_valid(2, 1, (46, 52), 40), "changed after the base");
        assert!(!is_valid(1, 1, (38, 52), 40), "an older log may diverge");
        assert!(!is_valid(2, 0, (38, 52), 40), "another generation");
    }
}
