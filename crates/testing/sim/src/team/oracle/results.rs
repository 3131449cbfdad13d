//! Oracle: every station reads the same final memory as in a fault-free run, regardless of
//! restarts.
//!
//! The scripts are race-free except for commutative additions, so running the workers of each
//! interval serially gives the result that every run must produce.
//!
//! Source: determinacy of programs without data races, up to the order of commuting critical
//! sections (Steele, "Making asynchronous parallelism safe for the world", POPL 1990).

use std::collections::BTreeMap;

use super::super::script::Address;
use super::values::Values;
use crate::oracle::{Result, require};

const ORACLE: &str = "results";

/// Compares the reference memory, against which every load was checked, with `expected_memory`.
pub(crate) fn check(
    values: &Values,
    expected_memory: &BTreeMap<Address, u8>,
    raced: Option<Address>,
) -> Result<()> {
    for (&address, &expected) in expected_memory {
        let found = values.at(address);
        require!(
            found == expected || Some(address) == raced,
            "{address} ends as {found}, but a fault-free run produces {expected}"
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use plurix_wire::PageNumber;

    #[test]
    fn result_must_match_a_fault_free_run() {
        let address = Address::new(PageNumber(3), 7);
        let mut values = Values::default();
        let expected_memory = BTreeMap::from([(address, 4)]);
        assert!(check(&values, &expected_memory, None).is_err());
        assert_eq!(check(&values, &expected_memory, Some(address)), Ok(()));
        values.stored(address, 4);
        assert_eq!(check(&values, &expected_memory, None), Ok(()));
    }
}
