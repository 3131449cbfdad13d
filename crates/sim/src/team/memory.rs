//! What a station's program has of its memory: the real view on its emulated back end, where nothing faults,
//! so that whoever loads or stores asks the protocol first, as the handler of a fault would.

use plurix_memory::{HostMemory, Mechanism, View, ViewHandle};

use super::script::Address;
use crate::oracle::Violation;

/// See the module's text.
pub(super) struct Memory(ViewHandle);

/// The protocol's side of so many bytes.
pub(super) fn view(bytes: u64) -> View {
    let view = View::reserve(bytes, Some(Mechanism::Emulated));
    view.expect("an emulated view asks nothing of the kernel")
}

/// The protocol's sides of so many views of the same memory, and that.
pub(super) fn host_shared(bytes: u64, views: usize) -> (HostMemory, Vec<View>) {
    const REASON: &str = "emulated memory asks nothing of the kernel";
    let memory = HostMemory::emulated(bytes).expect(REASON);
    let views = (0..views).map(|_| View::emulated_on(&memory).expect(REASON));
    let views = views.collect();
    (memory, views)
}

impl Memory {
    /// The program's side of a view.
    pub(super) fn of(view: &View) -> Self {
        Self(view.handle())
    }

    /// Loads a byte of a page that the protocol says is open.
    pub(super) fn load(&self, address: Address) -> Result<u8, Violation> {
        match self.0.slice::<u8>(offset(address), 1) {
            Ok(bytes) => Ok(bytes[0]),
            Err(error) => Err(access_violation(address, &error)),
        }
    }

    /// Stores to a byte of a page that the protocol says is open to stores.
    pub(super) fn store(&self, address: Address, value: u8) -> Result<(), Violation> {
        match self.0.slice_mut::<u8>(offset(address), 1) {
            Ok(mut bytes) => bytes[0] = value,
            Err(error) => return Err(access_violation(address, &error)),
        }
        Ok(())
    }
}

fn offset(address: Address) -> u64 {
    address.page.offset() + u64::from(address.offset)
}

fn access_violation(address: Address, error: &dyn std::error::Error) -> Violation {
    Violation::new(
        "memory",
        format!("the protocol says that {address} is open, and it is not: {error}"),
    )
}
