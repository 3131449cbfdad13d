//! The invariants of the cluster models.

pub(crate) const DENSE_NUMBERS: &str = "commit numbers have no gaps, and only members commit";
pub(crate) const AT_MOST_ONCE: &str = "no commit id is committed twice";
pub(crate) const OUTCOME_MATCHES_WAL: &str = "a reported outcome always agrees with the WAL";
pub(crate) const REJECTED_NOT_LOGGED: &str = "a rejected commit is never in the WAL";
pub(crate) const UNKNOWN_OUTCOME: &str = "an outcome is unknown only if the incarnation ended";
pub(crate) const LOGGED_BEFORE_VISIBLE: &str = "a commit is logged before it becomes visible";
pub(crate) const OPACITY: &str = "all reads of an attempt come from its snapshot";
pub(crate) const SERIALIZABILITY: &str = "a transaction's reads are still valid when it commits";
pub(crate) const CACHE_CONSISTENCY: &str = "cached pages match the heap at the station's snapshot";
pub(crate) const FENCING: &str = "an incarnation that is seen as failed commits nothing later";
pub(crate) const NO_PROTOCOL_ERROR: &str = "no correct process is accused of a protocol violation";
pub(crate) const FINAL_STATE: &str = "the final heap contains the effects of the programs";
pub(crate) const TERMINATION: &str =
    "every run terminates with all programs done and all remaining stations joined";
