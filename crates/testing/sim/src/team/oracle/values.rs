//! Oracle: every load returns the latest store in the happens-before order of barriers and locks.
//!
//! In a data-race-free program, happens-before orders all conflicting accesses to a byte, and
//! virtual time is consistent with that order. The reference model is therefore a single memory in
//! which stores take effect immediately, and a load must return the value in that memory.
//!
//! Source: release consistency (Gharachorloo et al., "Memory consistency and event ordering in
//! scalable shared-memory multiprocessors", ISCA 1990) is indistinguishable from sequential
//! consistency for properly labeled programs.

use std::collections::BTreeMap;

use plurix_wire::{PAGE_BYTES, PageBytes, PageNumber};

use super::super::script::Address;
use crate::oracle::{Result, require};

const ORACLE: &str = "values";

/// The reference memory of the whole team.
#[derive(Debug, Clone, Default)]
pub(crate) struct Values(BTreeMap<Address, u8>);

impl Values {
    pub(crate) fn stored(&mut self, address: Address, value: u8) {
        self.0.insert(address, value);
    }

    pub(crate) fn loaded(&self, address: Address, found: u8, worker: usize) -> Result<()> {
        let expected = self.at(address);
        require!(
            found == expected,
            "worker {worker} loaded {found} from {address}, but the latest store was {expected}"
        );
        Ok(())
    }

    /// Returns the expected contents of `page`.
    pub(crate) fn page(&self, page: PageNumber) -> PageBytes {
        let address = |at| Address { page, offset: at };
        let mut bytes = [0; PAGE_BYTES];
        for (address, value) in self.0.range(address(0)..=address(u16::MAX)) {
            bytes[usize::from(address.offset)] = *value;
        }
        bytes
    }

    pub(crate) fn at(&self, address: Address) -> u8 {
        self.0.get(&address).copied().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn load_returns_the_latest_store() {
        let page = PageNumber(3);
        let (one, other) = (Address { page, offset: 7 }, Address { page, offset: 8 });
        let mut values = Values::default();
        values.stored(one, 1);
        values.stored(one, 2);
        assert_eq!(values.loaded(one, 2, 0), Ok(()));
        assert!(values.loaded(one, 1, 0).is_err());
        assert_eq!(values.loaded(other, 0, 0), Ok(()));
        assert!(values.loaded(other, 2, 0).is_err());
    }
}
