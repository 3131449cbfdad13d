//! The capabilities of a thread in a container.
//!
//! A restored process gets all capabilities when it joins its user namespace, and each thread then
//! drops those that it did not have.

use libc::{PR_CAP_AMBIENT, PR_CAP_AMBIENT_RAISE, PR_CAPBSET_DROP, SYS_capset, SYS_prctl};
use serde::{Deserialize, Serialize};

use crate::error::Result;
use crate::procfs;
use crate::sys::Pid;
use crate::sys::abi::CapabilityHeader;
use crate::tracer::Batch;

const ACTION: &str = "restore the capabilities of a thread";

/// The sets of `capabilities(7)`, with one bit for each capability. By default, all are empty.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(super) struct Capabilities {
    effective: u64,
    permitted: u64,
    inheritable: u64,
    bounding: u64,
    ambient: u64,
}

impl Capabilities {
    pub(super) fn of_thread(tid: Pid) -> Result<Self> {
        let status = procfs::status(tid)?;
        Ok(Self {
            effective: status.capeff,
            permitted: status.capprm,
            inheritable: status.capinh,
            bounding: status.capbnd.unwrap_or_default(),
            ambient: status.capamb.unwrap_or_default(),
        })
    }

    /// Adds the calls to `batch` that reduce the `current` capabilities of a thread to these.
    pub(super) fn restore(self, current: Self, batch: &mut Batch) {
        // The order matters. An ambient capability must be inheritable, an inheritable one must be
        // in the bounding set, and changing that set needs an effective capability.
        let with_inheritable = Self {
            inheritable: self.inheritable & current.bounding,
            ..current
        };
        with_inheritable.add_capset(batch);
        for capability in members(self.ambient & current.permitted) {
            let arguments = [
                PR_CAP_AMBIENT as u64,
                PR_CAP_AMBIENT_RAISE as u64,
                capability,
            ];
            batch.call(ACTION, SYS_prctl, &arguments);
        }
        for capability in members(current.bounding & !self.bounding) {
            batch.call(ACTION, SYS_prctl, &[PR_CAPBSET_DROP as u64, capability]);
        }
        // This kernel may know fewer capabilities than the one that has saved them.
        let remaining = Self {
            effective: self.effective & current.permitted,
            permitted: self.permitted & current.permitted,
            ..with_inheritable
        };
        remaining.add_capset(batch);
    }

    /// Adds the call to `batch` that sets the effective, permitted and inheritable capabilities.
    pub(super) fn add_capset(self, batch: &mut Batch) {
        let header = CapabilityHeader {
            version: linux_raw_sys::general::_LINUX_CAPABILITY_VERSION_3,
            thread: 0,
        };
        // The kernel expects the low halves of all three sets, and then their high halves.
        let sets = [self.effective, self.permitted, self.inheritable];
        let halves = [0, 32].map(|shift| sets.map(|set| (set >> shift) as u32));
        let arguments = [batch.put(&header), batch.put(&halves)];
        batch.call(ACTION, SYS_capset, &arguments);
    }
}

/// Iterates over the numbers of the capabilities in `set`.
fn members(set: u64) -> impl Iterator<Item = u64> {
    (0..64).filter(move |capability| set >> capability & 1 == 1)
}
