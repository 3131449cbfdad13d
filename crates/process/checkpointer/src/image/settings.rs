//! Settings of threads and of the process that one system call reads and another one sets.
//!
//! A `Batch` is a list of system calls that a stopped thread is made to execute. Its `put` stores
//! an argument and returns its address in that thread, and `get` reads it back afterwards. A failed
//! `call` fails the batch, whereas a `try_call` may fail.

use std::collections::BTreeSet;

use libc::*;
use serde::{Deserialize, Serialize};

use crate::arch::kernel_interfaces::{GET_COUNTER_ACCESS, SET_COUNTER_ACCESS};
use crate::error::Result;
use crate::sys::abi;
use crate::sys::ptrace::Syscall;
use crate::tracer::{Batch, Events, Tracee};

/// The options of `prctl(2)` that are saved.
const OPTIONS: [Prctl; 10] = [
    Prctl::stored(PR_SET_PDEATHSIG, PR_GET_PDEATHSIG),
    Prctl::returned(PR_SET_KEEPCAPS, PR_GET_KEEPCAPS),
    Prctl::returned(PR_SET_SECUREBITS, PR_GET_SECUREBITS),
    Prctl::stored(SET_COUNTER_ACCESS, GET_COUNTER_ACCESS),
    Prctl::returned(PR_SET_TIMERSLACK, PR_GET_TIMERSLACK),
    Prctl::returned(PR_MCE_KILL, PR_MCE_KILL_GET),
    Prctl::stored(PR_SET_CHILD_SUBREAPER, PR_GET_CHILD_SUBREAPER),
    Prctl::returned(PR_SET_THP_DISABLE, PR_GET_THP_DISABLE),
    Prctl::returned(abi::PR_SET_MDWE, abi::PR_GET_MDWE),
    Prctl::returned(abi::PR_SET_MEMORY_MERGE, abi::PR_GET_MEMORY_MERGE),
];
const IOPRIO_WHO_PROCESS: u64 = 1;
/// The process id that stands for the calling thread.
const CALLER: u64 = 0;
/// The argument with which `personality(2)` only reads the personality.
const KEEP_PERSONALITY: u64 = u32::MAX as u64;
const SCHED_ATTR_BYTES: u64 = size_of::<sched_attr>() as u64;
/// The `maxnode` argument for a [`NodeMask`].
pub(super) const NODE_BITS: u64 = 1025;

/// A set of NUMA nodes.
pub(super) type NodeMask = [u64; 16];

/// A setting that is captured for every thread once the program has changed it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Setting {
    Scheduling,
    IoPriority,
    MemoryPolicy,
    Personality,
    /// The control of one kind of speculative execution.
    Speculation(u64),
    /// An entry of [`OPTIONS`].
    Option(Prctl),
}

/// The options of `prctl(2)` that set and get one value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Prctl {
    set: c_int,
    get: c_int,
    /// Whether `get` stores the value at an address, instead of returning it.
    is_stored: bool,
}

impl Prctl {
    /// Describes an option whose query stores the value at an address.
    const fn stored(set: c_int, get: c_int) -> Self {
        Self {
            set,
            get,
            is_stored: true,
        }
    }

    /// Describes an option whose query returns the value.
    const fn returned(set: c_int, get: c_int) -> Self {
        Self {
            set,
            get,
            is_stored: false,
        }
    }
}

impl Setting {
    /// Returns whether this is the setting that the `prctl(2)` call with `option` changes.
    pub(crate) fn is_prctl(self, option: c_int) -> bool {
        matches!(self, Self::Option(prctl) if prctl.set == option)
    }

    /// Returns the scheduling, memory or `prctl` setting that the system `call` changes, if any.
    /// The tracer records it, so that checkpoints read only the settings that the program uses.
    pub(crate) fn changed_by(call: &Syscall) -> Option<Self> {
        Some(match (call.number, call.arguments[0] as c_int) {
            (SYS_sched_setattr | SYS_sched_setscheduler | SYS_sched_setparam, _) => {
                Self::Scheduling
            }
            (SYS_ioprio_set, _) => Self::IoPriority,
            (SYS_set_mempolicy, _) => Self::MemoryPolicy,
            (SYS_personality, _) => Self::Personality,
            (SYS_prctl, PR_SET_SPECULATION_CTRL) => Self::Speculation(call.arguments[1]),
            (SYS_prctl, option) => Self::Option(OPTIONS.into_iter().find(|it| it.set == option)?),
            _ => return None,
        })
    }
}

/// The value of a [`Setting`] in one thread.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Value {
    setting: Setting,
    number: u64,
    /// A [`NodeMask`] or a `struct sched_attr`.
    structure: NodeMask,
}

/// A call in a [`Batch`] that reads one [`Setting`].
struct Query {
    setting: Setting,
    /// The index of the call in the batch.
    call: usize,
    /// The address at which the call may store a number.
    number_at: u64,
    /// The address at which the call may store a [`NodeMask`], or the smaller `struct sched_attr`.
    structure_at: u64,
}

impl Query {
    /// Adds the call to `batch` that reads `setting`.
    fn add(batch: &mut Batch, setting: Setting) -> Self {
        let number_at = batch.put(&0_u64);
        let structure_at = batch.put(&NodeMask::default());
        let (syscall, arguments) = match setting {
            Setting::Scheduling => (SYS_sched_getattr, [CALLER, structure_at, SCHED_ATTR_BYTES]),
            Setting::IoPriority => (SYS_ioprio_get, [IOPRIO_WHO_PROCESS, CALLER, 0]),
            Setting::MemoryPolicy => (SYS_get_mempolicy, [number_at, structure_at, NODE_BITS]),
            Setting::Personality => (SYS_personality, [KEEP_PERSONALITY, 0, 0]),
            Setting::Speculation(kind) => (SYS_prctl, [PR_GET_SPECULATION_CTRL as u64, kind, 0]),
            Setting::Option(prctl) if prctl.is_stored => {
                (SYS_prctl, [prctl.get as u64, number_at, 0])
            }
            Setting::Option(prctl) => (SYS_prctl, [prctl.get as u64, 0, 0]),
        };
        Self {
            setting,
            call: batch.try_call(syscall, &arguments),
            number_at,
            structure_at,
        }
    }

    /// Returns the value after `batch` has run, or `None` if the call has failed.
    fn value(&self, batch: &Batch) -> Option<Value> {
        let returned = batch.result(self.call).ok()?;
        let stored: u64 = batch.get(self.number_at);
        Some(Value {
            setting: self.setting,
            // A call delivers its number in only one of these two ways, and the other is zero.
            number: returned | stored,
            structure: batch.get(self.structure_at),
        })
    }
}

impl Value {
    /// Makes the stopped thread `tracee` report its value of each of `settings`, such as its
    /// scheduling policy or a `prctl` option. A setting whose query fails is omitted, because this
    /// kernel lacks it.
    pub(super) fn capture(
        events: &mut Events,
        tracee: Tracee,
        settings: &BTreeSet<Setting>,
    ) -> Result<Vec<Self>> {
        let mut batch = Batch::default();
        let queries = Vec::from_iter(settings.iter().map(|it| Query::add(&mut batch, *it)));
        events.run(tracee, &mut batch)?;
        Ok(queries.iter().filter_map(|it| it.value(&batch)).collect())
    }

    /// Returns whether the value must be set before any pages are loaded.
    pub(super) fn precedes_loading(&self) -> bool {
        self.setting.is_prctl(PR_SET_THP_DISABLE)
    }

    /// Adds the system call to `batch` that gives a restored thread this value of the setting. Most
    /// settings only tune performance, so the call may fail, for example for a NUMA node that this
    /// host lacks.
    pub(super) fn restore(&self, batch: &mut Batch) {
        let structure_at = batch.put(&self.structure);
        let (syscall, arguments) = self.restoring_call(structure_at);
        if self.setting.is_prctl(abi::PR_SET_MDWE) {
            // Memory-deny-write-execute is a security restriction, so a failure ends the restore.
            let action = "restore PR_SET_MDWE, which needs Linux 6.3";
            batch.call(action, syscall, &arguments);
        } else {
            batch.try_call(syscall, &arguments);
        }
    }

    /// Returns the system call that sets this value, and its arguments. `structure_at` is the
    /// address at which the call finds `self.structure`.
    fn restoring_call(&self, structure_at: u64) -> (c_long, [u64; 3]) {
        let number = self.number;
        let prctl = |option: c_int, first, second| (SYS_prctl, [option as u64, first, second]);
        match self.setting {
            Setting::Scheduling => (SYS_sched_setattr, [CALLER, structure_at, 0]),
            Setting::IoPriority => (SYS_ioprio_set, [IOPRIO_WHO_PROCESS, CALLER, number]),
            Setting::MemoryPolicy => (SYS_set_mempolicy, [number, structure_at, NODE_BITS]),
            Setting::Personality => (SYS_personality, [number, 0, 0]),
            Setting::Speculation(kind) => {
                // The query has added this bit to show that the setting can be changed. It is not
                // part of the value.
                let control = number & !u64::from(PR_SPEC_PRCTL);
                prctl(PR_SET_SPECULATION_CTRL, kind, control)
            }
            Setting::Option(Prctl { set, .. }) => match set {
                PR_MCE_KILL => prctl(set, PR_MCE_KILL_SET as u64, number),
                PR_SET_THP_DISABLE => {
                    // The query has returned both arguments in one number.
                    let (is_disabled, flags) = (number & 1, number & !1);
                    prctl(set, is_disabled, flags)
                }
                _ => prctl(set, number, 0),
            },
        }
    }
}
