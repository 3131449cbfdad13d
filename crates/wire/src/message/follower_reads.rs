//! Pages from a page server that does not lead, so that the leader need not send them.
//!
//! ```text
//!   station ── Fetch ─────► leader ─────► "page 7 is as it was after commit 40"
//!           ── Copies ────► another one ► "here is page 7, as it was from commit 38 to commit 52"
//! ```
//!
//! All page servers have one log. So the bytes are those that were asked for if the two spans meet.

use serde::{Deserialize, Serialize};

use super::PageContent;
use crate::ids::{CommitNumber, Generation, PageNumber, Term};
use crate::mutant::{self, Mutant};

/// Pages as a page server has them.
#[derive(Debug, Clone, PartialEq, Hash, Serialize, Deserialize)]
pub struct FollowerPages {
    /// The newest leadership whose log this server's is known to be the beginning of.
    pub term: Term,
    /// The generation of its heap.
    pub generation: Generation,
    /// The newest commit in it.
    pub through: CommitNumber,
    /// Those that were asked for, or none if the server cannot tell what they should be.
    pub pages: Vec<FollowerPage>,
}

/// One of them.
#[derive(Debug, Clone, PartialEq, Hash, Serialize, Deserialize)]
pub struct FollowerPage {
    /// The page.
    pub page: PageNumber,
    /// It has not changed since this commit.
    pub since: CommitNumber,
    /// Its bytes.
    pub content: PageContent,
}

impl FollowerPages {
    /// Whether `copy`, one of these, is the page at `base`, if the leader of `term` says that it has not changed
    /// between `since` and `base`.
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
        let now = (Term(2), Generation(1));
        let reply = |through| FollowerPages {
            term: Term(2),
            generation: Generation(1),
            through: CommitNumber(through),
            pages: Vec::new(),
        };
        let is_valid = |reply: &FollowerPages, follower_since, since, base| {
            let copy = FollowerPage {
                page: PageNumber(0),
                since: CommitNumber(follower_since),
                content: PageContent::Zero,
            };
            reply.is_valid(&copy, now, (CommitNumber(since), CommitNumber(base)))
        };
        assert!(is_valid(&reply(52), 38, 40, 45));
        assert!(is_valid(&reply(52), 40, 38, 45));
        assert!(is_valid(&reply(40), 38, 40, 45), "it lacks what came later");
        assert!(
            !is_valid(&reply(39), 38, 40, 45),
            "it lacks the change of 40"
        );
        assert!(!is_valid(&reply(52), 46, 40, 45), "it has changed since");
        let older = FollowerPages {
            term: Term(1),
            ..reply(52)
        };
        assert!(!is_valid(&older, 38, 40, 45), "its log may go on otherwise");
        let other = FollowerPages {
            generation: Generation(0),
            ..reply(52)
        };
        assert!(!is_valid(&other, 38, 40, 45));
    }
}
