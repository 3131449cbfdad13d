//! Views without page protection. They serve Miri, the simulator and unsupported platforms.

use std::io;
use std::ops::Range;
use std::ptr::NonNull;

use plurix_sys::mapping::Allocation;

use super::AccessControl;
use crate::view::Access;
#[cfg(not(all(target_os = "linux", not(miri))))]
use crate::view::Mechanism;

/// Allocates the memory of a view. Only [`Mechanism::Emulated`] is supported.
#[cfg(not(all(target_os = "linux", not(miri))))]
pub(super) fn view(bytes: usize, mechanism: Mechanism) -> io::Result<Box<dyn AccessControl>> {
    match mechanism {
        Mechanism::Emulated => emulated_view(bytes),
        Mechanism::Userfault | Mechanism::Mprotect => Err(io::ErrorKind::Unsupported.into()),
    }
}

/// Allocates the memory of an emulated view, which has no hardware protection.
pub(super) fn emulated_view(bytes: usize) -> io::Result<Box<dyn AccessControl>> {
    Ok(Box::new(Allocation::new(bytes)?))
}

/// The backend of emulated views.
impl AccessControl for Allocation {
    fn bases(&self) -> [NonNull<u8>; 2] {
        [self.base(); 2]
    }

    fn supports_mixed_access(&self) -> bool {
        true
    }

    fn set_access(&self, _range: Range<usize>, _from: Access, _to: Access) -> io::Result<u64> {
        Ok(0)
    }

    fn unprotect_all(&self) -> io::Result<()> {
        Ok(())
    }

    fn protect_all(&self) -> io::Result<()> {
        Ok(())
    }

    fn discard(&self, _range: Range<usize>) -> bool {
        false
    }
}

/// Does nothing: this backend causes no page faults.
#[cfg(not(all(target_os = "linux", not(miri))))]
pub(crate) fn install_fault_handler(_callback: super::FaultCallback) -> io::Result<()> {
    Ok(())
}

/// Stub for the alternate signal stack, which this backend does not need.
#[cfg(not(all(target_os = "linux", not(miri))))]
pub(crate) struct AlternateStack;

#[cfg(not(all(target_os = "linux", not(miri))))]
impl AlternateStack {
    /// Succeeds without installing a stack.
    pub(crate) fn install(_bytes: usize) -> io::Result<Self> {
        Ok(Self)
    }
}
