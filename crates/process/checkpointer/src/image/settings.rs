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
const OPTIONS: [Prctl; 9] = [
    Prctl::stored(PR_SET_PDEATHSIG, PR_GET_PDEATHSIG),
    Prctl::returned(PR_SET_KEEPCAPS, PR_GET_KEEPCAPS),
    Prctl::stored(SET_COUNTER_ACCESS, GET_COUNTER_ACCESS),
    Prctl::returned(PR_SET_TIMERSLACK, PR_GET_TIMERSLACK),
    Prctl::returned(PR_MCE_KILL, PR_MCE_KILL_GET),
    Prctl::stored(PR_SET_CHILD_SUBREAPER, PR_GET_CHILD_SUBREAPER),
    Prctl::returned(PR_SET_THP_DISABLE, PR_GET_THP_DISABLE),
    Prctl::returned(abi::PR_SET_MDWE, abi::PR_GET_MDWE),
    Prctl::returned(abi::PR_SET_MEMORY_MERGE, abi::PR_GET_MEMORY_MERGE),
];
const IOPRIO_WHO_PROCESS: u64 = 1;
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
        let mut queries = Vec::new();
        for &setting in settings {
            // These are the addresses at which a call can store its output.
            // A `NodeMask` is also large enough for a `struct sched_attr`.
            let number_at = batch.put(&0_u64);
            let structure_at = batch.put(&NodeMask::default());
            // A process id of 0 stands for the calling thread.
            let (call, arguments) = match setting {
                Setting::Scheduling => (SYS_sched_getattr, [0, structure_at, SCHED_ATTR_BYTES]),
                Setting::IoPriority => (SYS_ioprio_get, [IOPRIO_WHO_PROCESS, 0, 0]),
                Setting::MemoryPolicy => (SYS_get_mempolicy, [number_at, structure_at, NODE_BITS]),
                // This argument reads the personality without changing it.
                Setting::Personality => (SYS_personality, [u32::MAX.into(), 0, 0]),
                Setting::Speculation(kind) => {
                    (SYS_prctl, [PR_GET_SPECULATION_CTRL as u64, kind, 0])
                }
                // This query writes its value to an address, instead of returning it.
                Setting::Option(prctl) if prctl.is_stored => {
                    (SYS_prctl, [prctl.get as u64, number_at, 0])
                }
                Setting::Option(prctl) => (SYS_prctl, [prctl.get as u64, 0, 0]),
            };
            queries.push((
                setting,
                batch.try_call(call, &arguments),
                number_at,
                structure_at,
            ));
        }
        events.run(tracee, &mut batch)?;

        let mut values = Vec::new();
        for (setting, call, number_at, structure_at) in queries {
            if let Ok(result) = batch.result(call) {
                values.push(Self {
                    setting,
                    // A query either returns its value, or stores it and returns zero. The other
                    // operand is zero in both cases, so the bitwise or yields the value.
                    number: result | batch.get::<u64>(number_at),
                    structure: batch.get(structure_at),
                });
            }
        }
        Ok(values)
    }

    /// Returns whether the value must be set before any pages are loaded.
    pub(super) fn precedes_loading(&self) -> bool {
        self.setting.is_prctl(PR_SET_THP_DISABLE)
    }

    /// Adds the system call to `batch` that gives a restored thread this value of the setting. Most
    /// settings only tune performance, so the call may fail, for example for a NUMA node that this
    /// host lacks.
    pub(super) fn restore(&self, batch: &mut Batch) {
        let number = self.number;
        let structure = batch.put(&self.structure);
        let prctl = |option: c_int, first, second| (SYS_prctl, [option as u64, first, second]);
        let (call, arguments) = match self.setting {
            Setting::Scheduling => (SYS_sched_setattr, [0, structure, 0]),
            Setting::IoPriority => (SYS_ioprio_set, [IOPRIO_WHO_PROCESS, 0, number]),
            Setting::MemoryPolicy => (SYS_set_mempolicy, [number, structure, NODE_BITS]),
            Setting::Personality => (SYS_personality, [number, 0, 0]),
            Setting::Speculation(kind) => {
                // The query has added this bit to show that the setting can be changed. It is not
                // part of the value.
                let control = number & !u64::from(PR_SPEC_PRCTL);
                prctl(PR_SET_SPECULATION_CTRL, kind, control)
            }
            Setting::Option(Prctl { set, .. }) => match set {
                PR_MCE_KILL => prctl(set, PR_MCE_KILL_SET as u64, number),
                // The query has returned the switch in bit 0 and the flags in the other bits, but
                // they are set as two arguments.
                PR_SET_THP_DISABLE => prctl(set, number & 1, number & !1),
                _ => prctl(set, number, 0),
            },
        };
        if self.setting.is_prctl(abi::PR_SET_MDWE) {
            // Memory-deny-write-execute is a security restriction, so a failure ends the restore.
            batch.call(
                "restore PR_SET_MDWE, which needs Linux 6.3",
                call,
                &arguments,
            );
        } else {
            batch.try_call(call, &arguments);
        }
    }
}
