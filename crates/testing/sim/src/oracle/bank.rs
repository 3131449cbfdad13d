//! The bank invariant: at every snapshot, the balances of all accounts sum to zero, as they do in
//! the empty heap. Accounts may be overdrawn.
//!
//! Source: the bank workload of Kingsbury's Jepsen tests ("Jepsen: Percona XtraDB Cluster", 2015).
//! It detects reads that mix two snapshots, and lost updates, without knowing the commit order.

use super::{CommitPoint, Result, require};

const ORACLE: &str = "bank";

/// Checks the sum of all balances that a transaction read at snapshot `at`.
pub(crate) fn check_total(total: i64, accounts: u64, at: CommitPoint) -> Result<()> {
    require!(
        total == 0,
        "{accounts} accounts sum to {total} instead of 0 in a transaction at {at}"
    );
    Ok(())
}
