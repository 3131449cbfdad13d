//! Oracle: in the end every station reads the same, and it is what an undisturbed run gives, however
//! often the team began again. The scripts are free of races and add under locks only, so that the
//! workers of an interval, one after the other and alone, leave what any run must leave.
//!
//! Source: determinacy of programs without data races, up to the order of commuting critical sections
//! (Steele, "Making asynchronous parallelism safe for the world", POPL 1990).

use std::collections::BTreeMap;

use super::super::script::Address;
use super::values::Values;
use crate::oracle::{Violation, demand};

const ORACLE: &str = "results";

/// Compares the model, by which every load was judged, with the expected `expected_memory`.
pub(crate) fn check(
    values: &Values,
    expected_memory: &BTreeMap<Address, u8>,
    raced: Option<Address>,
) -> Result<(), Violation> {
    for (&address, &expected) in expected_memory
        .iter()
        .filter(|(address, _)| Some(**address) != raced)
    {
        let found = values.at(address);
        demand!(
            found == expected,
            "{address} is {found} in the end; an undisturbed run leaves {expected}"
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
        let address = Address {
            page: PageNumber(3),
            offset: 7,
        };
        let mut values = Values::default();
        let expected_memory = BTreeMap::from([(address, 4)]);
        assert!(check(&values, &expected_memory, None).is_err());
        assert_eq!(check(&values, &expected_memory, Some(address)), Ok(()));
        values.stored(address, 4);
        assert_eq!(check(&values, &expected_memory, None), Ok(()));
    }
}
