//! Registers that a process may use only after it has asked the kernel: the AMX tiles.
//!
//! A checkpoint saves the permission, but not the contents of these registers.

use super::context::{Context, XSAVE_TILE_DATA};
use crate::error::{Result, unsupported};
use crate::tracer::Batch;

const ARCH_GET_XCOMP_PERM: u64 = 0x1022;
const ARCH_REQ_XCOMP_PERM: u64 = 0x1023;

/// Refuses the checkpoint if `context` has values in the optional registers.
pub(crate) fn check_unused(context: &Context) -> Result<()> {
    if context.uses_tiles() {
        return unsupported("is using the AMX tile registers");
    }
    Ok(())
}

/// Adds a call that asks whether the process has the permission. The returned function extracts
/// the answer after the batch has run.
pub(crate) fn query_permission(batch: &mut Batch) -> impl Fn(&Batch) -> bool + use<> {
    // A kernel without AMX support rejects the call, which leaves the bitmap empty.
    let bitmap = batch.put(&0_u64);
    batch.try_call(libc::SYS_arch_prctl, &[ARCH_GET_XCOMP_PERM, bitmap]);
    move |batch| batch.get::<u64>(bitmap) & (1 << XSAVE_TILE_DATA) != 0
}

/// Adds a call that asks for the permission. `action` describes it in an error.
pub(crate) fn request_permission(batch: &mut Batch, action: &'static str) {
    let arguments = [ARCH_REQ_XCOMP_PERM, XSAVE_TILE_DATA.into()];
    batch.call(action, libc::SYS_arch_prctl, &arguments);
}
