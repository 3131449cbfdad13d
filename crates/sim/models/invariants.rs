//! What no reachable state may break. A step that breaks a rule is remembered in the state it leads
//! to, and nothing follows it, so that the checker's path to it ends where it happened.

pub(crate) const DENSE_NUMBERS: &str = "numbers are dense, and only members commit";
pub(crate) const AT_MOST_ONCE: &str = "no id commits twice";
pub(crate) const OUTCOME_MATCHES_WAL: &str = "an answer says what the log says, now and ever after";
pub(crate) const REJECTED_NOT_LOGGED: &str = "a refused commit is never in the log";
pub(crate) const UNKNOWN_OUTCOME: &str = "an outcome is unknown only if the incarnation ended";
pub(crate) const LOGGED_BEFORE_VISIBLE: &str =
    "nothing is revealed before it is logged as promised";
pub(crate) const OPACITY: &str = "every read of an attempt is of its one snapshot";
pub(crate) const SERIALIZABILITY: &str = "what a committed transaction read held until its number";
pub(crate) const CACHE_CONSISTENCY: &str = "a station's pages are the heap at its snapshot";
pub(crate) const FENCING: &str = "who is seen dead commits nothing after that snapshot";
pub(crate) const NO_PROTOCOL_ERROR: &str = "nobody is taken to have broken the protocol";
pub(crate) const FINAL_STATE: &str = "the heap holds in the end what the programs did";
pub(crate) const TERMINATION: &str =
    "every run comes to rest with all programs done and everybody a member";

/// Checks a rule where the step that could break it is made.
macro_rules! demand {
    ($cluster:expr, $holds:expr, $rule:expr) => {
        if !$holds {
            $cluster.violation.get_or_insert($rule);
        }
    };
}
pub(crate) use demand;
