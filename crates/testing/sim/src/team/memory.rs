//! A worker's access to team memory, through the real view on its emulated back end.
//!
//! The emulated back end raises no page faults, so a worker calls the protocol before each load or
//! store, as the fault handler would.

use plurix_memory::{Mechanism, View, ViewHandle};

use super::script::Address;
use crate::oracle::{Result, Violation};

/// The application's mapping of a station's view.
pub(super) struct Memory(ViewHandle);

/// Creates an emulated view of `bytes` bytes.
pub(super) fn view(bytes: u64) -> View {
    let view = View::reserve(bytes, Some(Mechanism::Emulated));
    view.expect("an emulated view needs no system calls")
}

impl Memory {
    /// Returns the application's mapping of `view`.
    pub(super) fn of(view: &View) -> Self {
        Self(view.handle())
    }

    /// Loads a byte from a page to which the protocol has granted read access.
    pub(super) fn load(&self, address: Address) -> Result<u8> {
        let bytes = self.0.slice::<u8>(address.heap_offset(), 1);
        Ok(bytes.map_err(|error| access_violation(address, &error))?[0])
    }

    /// Stores a byte to a page to which the protocol has granted write access.
    pub(super) fn store(&self, address: Address, value: u8) -> Result<()> {
        let bytes = self.0.slice_mut::<u8>(address.heap_offset(), 1);
        bytes.map_err(|error| access_violation(address, &error))?[0] = value;
        Ok(())
    }
}

fn access_violation(address: Address, error: &dyn std::error::Error) -> Violation {
    let message =
        format!("the protocol granted access to {address}, but the access failed: {error}");
    Violation::new("memory", message)
}
