//! Kernel interfaces that other architectures lack, as far as capture and restore need them.

use libc::c_int;

/// The options of `prctl(2)` that set and get whether a thread may read the time-stamp counter.
pub(crate) const SET_COUNTER_ACCESS: c_int = libc::PR_SET_TSC;
pub(crate) const GET_COUNTER_ACCESS: c_int = libc::PR_GET_TSC;

/// The name in `/proc/PID/maps` of the fixed page through which old programs read the clock.
pub(crate) const LEGACY_CALL_PAGE: &str = "[vsyscall]";
