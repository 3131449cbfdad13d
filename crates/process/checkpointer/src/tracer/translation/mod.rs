//! Gives a restored job its former ids and clocks on a host that has no namespaces for that.
//!
//! The kernel assigns new ids to the restored threads. The companion uses those *real* ids
//! throughout, and converts them to the *visible* ones at the system calls and signals of the job
//! (Ansel et al., "DMTCP: transparent checkpointing for cluster computations and the desktop",
//! IPDPS 2009). Nothing is translated before the first restore.
//!
//! **Invariant**: the conversion is one fixed [`Permutation`] of all ids, so a new thread or a
//! process outside the job never appears under the id of a restored one.

mod calls;
mod clock_offsets;
mod ids;
mod paths;
mod session;

use std::collections::BTreeMap;
use std::sync::{Mutex, OnceLock, PoisonError};

use serde::{Deserialize, Serialize};

use crate::sys::Pid;
pub(super) use calls::{Translated, Translation, translate};
pub(crate) use clock_offsets::{SHIFTED_CLOCKS, clock_shift};
pub(super) use ids::{correct_id_if_new_thread, correct_sender};
pub(crate) use ids::{has_sender, map_cpu_clock};
pub(crate) use paths::map_proc_path;
pub(super) use session::{emulate_getsid, own_session, set_former_session, visible_session};

/// The real id of each restored thread, by its id in the image.
static RESTORED: Mutex<BTreeMap<Pid, Pid>> = Mutex::new(BTreeMap::new());
static IDS: OnceLock<Permutation> = OnceLock::new();
/// By how many nanoseconds the job's monotonic clock and boot clock are ahead of the kernel's.
static CLOCK_SHIFTS: OnceLock<[i64; 2]> = OnceLock::new();

/// A bijection between real and visible ids. It lists only the ids that differ.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Permutation {
    visible: BTreeMap<Pid, Pid>,
    real: BTreeMap<Pid, Pid>,
}

impl Permutation {
    /// Returns the permutation that is in effect.
    pub(crate) fn current() -> Self {
        IDS.get().cloned().unwrap_or_default()
    }

    /// Builds a bijection between the kernel's (*real*) ids and those that a restored job knows
    /// (*visible*), from the `(real, visible)` pair of each restored thread. Ids that occur in no
    /// pair map to themselves.
    fn new(pairs: impl IntoIterator<Item = (Pid, Pid)>) -> Self {
        let differing = pairs.into_iter().filter(|(real, visible)| real != visible);
        let mut to_visible = BTreeMap::from_iter(differing);
        let invert = |map: &BTreeMap<_, _>| map.iter().map(|(from, to)| (*to, *from)).collect();
        let to_real: BTreeMap<_, _> = invert(&to_visible);

        // Suppose that the real id 7 is visible as 5. The kernel may give 5 to a new process, but
        // that visible id is *taken*. Show the process as 7, which is *unused* as a visible id.
        // Both maps have the same size, so there is one unused id for each taken one.
        let taken_ids = to_real.keys().filter(|id| !to_visible.contains_key(id));
        let unused_ids = to_visible.keys().filter(|id| !to_real.contains_key(id));
        let substitutes = Vec::from_iter(taken_ids.copied().zip(unused_ids.copied()));
        to_visible.extend(substitutes);
        Self {
            real: invert(&to_visible),
            visible: to_visible,
        }
    }

    /// Converts a real `id` to the visible one.
    pub(crate) fn visible(&self, id: Pid) -> Pid {
        convert(&self.visible, id)
    }
}

/// Looks up `id` in `map`, and returns an unlisted id unchanged. As in `kill(2)`, a value below -1
/// is the negated id of a process group.
fn convert(map: &BTreeMap<Pid, Pid>, id: Pid) -> Pid {
    match id {
        -1 | Pid::MIN => id,
        _ => map.get(&id.abs()).map_or(id, |it| it * id.signum()),
    }
}

/// Returns the id under which the job knows the thread, process or group with a real `id`.
pub(crate) fn visible(id: Pid) -> Pid {
    IDS.get().map_or(id, |it| it.visible(id))
}

/// Returns the kernel's id of the thread, process or group that the job knows as `id`.
fn real(id: Pid) -> Pid {
    IDS.get().map_or(id, |it| convert(&it.real, id))
}

/// Returns whether any id is translated.
pub(crate) fn translates_ids() -> bool {
    IDS.get().is_some_and(|it| !it.real.is_empty())
}

/// Returns whether the job's monotonic clocks differ from the kernel's.
pub(crate) fn shifts_clocks() -> bool {
    CLOCK_SHIFTS.get().is_some_and(|it| *it != [0; 2])
}

fn restored_ids() -> std::sync::MutexGuard<'static, BTreeMap<Pid, Pid>> {
    RESTORED.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Notes that the thread with the id `saved` in the image has been created again.
pub(crate) fn on_restored(saved: Pid, real: Pid) {
    restored_ids().insert(saved, real);
}

/// Returns the real id of the thread, process or group with the id `saved` in the image.
pub(crate) fn restored(saved: Pid) -> Pid {
    convert(&restored_ids(), saved)
}

/// Starts to translate ids once all threads exist. `former` was in effect when they were saved.
pub(crate) fn activate(former: &Permutation) {
    // The companion of a PID namespace must have the id 1, which alone is no reason to translate.
    let translated = restored_ids()
        .clone()
        .into_iter()
        .filter(|(_, real)| *real != 1);
    // The image has the real ids of the previous execution, which the job saw through `former`.
    let real_and_visible = translated.map(|(saved, real)| (real, former.visible(saved)));
    IDS.get_or_init(|| Permutation::new(real_and_visible));
}

/// Shifts the job's monotonic clock and boot clock by the given nanoseconds.
pub(crate) fn shift_clocks(shifts: [i64; 2]) {
    CLOCK_SHIFTS.get_or_init(|| shifts);
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn overlapping_ids_are_extended_to_a_bijection(
            visible in Just(Vec::from_iter(2..20)).prop_shuffle(),
            count in 0..18_usize,
        ) {
            let pairs = Vec::from_iter((5..).zip(visible).take(count));
            let ids = Permutation::new(pairs.clone());
            for (real, visible) in pairs {
                prop_assert_eq!([ids.visible(real), ids.visible(-real)], [visible, -visible]);
            }
            for id in -30..30 {
                prop_assert_eq!(convert(&ids.real, ids.visible(id)), id);
            }
        }
    }
}
