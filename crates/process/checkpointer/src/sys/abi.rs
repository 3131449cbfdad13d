//! Constants and structures of the Linux system call interface.
//!
//! The generated bindings contain pointers, unions and implicit padding, so safe code can neither
//! copy them to another process nor serialize them. The structures here consist of integers, and
//! their layouts are checked against those bindings at compile time.

use std::mem::offset_of;

use libc::{c_int, c_long};
use linux_raw_sys::{general, prctl};
use serde::{Deserialize, Serialize};
use zerocopy::{FromBytes, Immutable, IntoBytes};

pub(crate) const SYS_lsm_set_self_attr: c_long = general::__NR_lsm_set_self_attr as c_long;
pub(crate) const F_SETSIG: c_int = general::F_SETSIG as c_int;
pub(crate) const F_GETSIG: c_int = general::F_GETSIG as c_int;
pub(crate) const F_SETOWN_EX: c_int = general::F_SETOWN_EX as c_int;
pub(crate) const F_GETOWN_EX: c_int = general::F_GETOWN_EX as c_int;
pub(crate) const KCMP_FILE: c_int = 0;
pub(crate) const KCMP_VM: c_int = 1;
pub(crate) const KCMP_FILES: c_int = 2;
pub(crate) const KCMP_FS: c_int = 3;
pub(crate) const KCMP_EPOLL_TFD: c_int = 7;
pub(crate) const MADV_GUARD_INSTALL: c_int = general::MADV_GUARD_INSTALL as c_int;
pub(crate) const MAP_DROPPABLE: c_int = general::MAP_DROPPABLE as c_int;
pub(crate) const MPOL_F_ADDR: c_int = 2;
pub(crate) const PR_SET_MDWE: c_int = prctl::PR_SET_MDWE as c_int;
pub(crate) const PR_GET_MDWE: c_int = prctl::PR_GET_MDWE as c_int;
pub(crate) const PR_SET_MEMORY_MERGE: c_int = prctl::PR_SET_MEMORY_MERGE as c_int;
pub(crate) const PR_GET_MEMORY_MERGE: c_int = prctl::PR_GET_MEMORY_MERGE as c_int;
pub(crate) const PR_FUTEX_HASH: c_int = prctl::PR_FUTEX_HASH as c_int;
pub(crate) const PR_GET_AUXV: c_int = prctl::PR_GET_AUXV as c_int;

/// Defines structures that have the size of a binding. `= name` names the field of the binding that
/// must have the same offset.
macro_rules! structures {
    ($($(#[$doc:meta])* struct $name:ident: $binding:ty {
        $($field:ident: $type:ty $(= $original:ident)?,)*
    })*) => {$(
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
        #[derive(FromBytes, IntoBytes, Immutable)]
        #[repr(C)]
        pub(crate) struct $name {
            $(pub(crate) $field: $type,)*
        }
        const _: () = {
            assert!(size_of::<$name>() == size_of::<$binding>());
            $($(assert!(offset_of!($name, $field) == offset_of!($binding, $original));)?)*
        };
    )*};
}

structures! {
    /// A `timespec` with nanoseconds, or a `timeval` with microseconds.
    struct Time: general::__kernel_timespec {
        seconds: i64 = tv_sec,
        fraction: i64 = tv_nsec,
    }
    /// An `itimerspec` or an `itimerval`.
    struct TimerSetting: general::__kernel_itimerspec {
        interval: Time = it_interval,
        remaining: Time = it_value,
    }
    struct SignalInfo: libc::siginfo_t {
        signal: i32 = si_signo,
        error: i32 = si_errno,
        code: i32 = si_code,
        padding: u32,
        sender: i32,
        rest: [u32; 27],
    }
    struct SignalAction: general::kernel_sigaction {
        handler: u64 = sa_handler_kernel,
        flags: u64 = sa_flags,
        restorer: u64 = sa_restorer,
        mask: u64 = sa_mask,
    }
    struct SignalEvent: general::sigevent {
        value: u64 = sigev_value,
        signal: i32 = sigev_signo,
        notification: i32 = sigev_notify,
        thread: i32 = _sigev_un,
        padding: [u32; 11],
    }
    struct SignalStack: general::sigaltstack {
        address: u64 = ss_sp,
        flags: i32 = ss_flags,
        padding: u32,
        size: u64 = ss_size,
    }
    struct FileLock: general::flock {
        kind: i16 = l_type,
        whence: i16 = l_whence,
        padding: u32,
        start: u64 = l_start,
        length: u64 = l_len,
        unused: u64 = l_pid,
    }
    struct FileOwner: general::f_owner_ex {
        kind: i32 = type_,
        id: i32 = pid,
    }
    struct TerminalModes: general::termios2 {
        input: u32 = c_iflag,
        output: u32 = c_oflag,
        control: u32 = c_cflag,
        local: u32 = c_lflag,
        discipline: u8 = c_line,
        characters: [u8; 19] = c_cc,
        speeds: [u32; 2] = c_ispeed,
    }
    struct EpollEvent: general::epoll_event {
        events: u32 = events,
        data: [u8; 8] = data,
    }
    struct MessageHeader: libc::msghdr {
        name: u64 = msg_name,
        name_length: u64 = msg_namelen,
        data: [u64; 2],
        control: u64 = msg_control,
        control_length: u64 = msg_controllen,
        flags: u64 = msg_flags,
    }
    struct CloneArguments: general::clone_args {
        flags: u64 = flags,
        outputs: [u64; 3],
        exit_signal: u64 = exit_signal,
        stack_and_tls: [u64; 3],
        ids: u64 = set_tid,
        id_count: u64 = set_tid_size,
        cgroup: u64 = cgroup,
    }
    struct CapabilityHeader: general::__user_cap_header_struct {
        version: u32 = version,
        thread: i32 = pid,
    }
    /// The registration of a thread's restartable-sequence area.
    struct Rseq: libc::ptrace_rseq_configuration {
        address: u64 = rseq_abi_pointer,
        size: u32 = rseq_abi_size,
        signature: u32 = signature,
        flags: u64 = flags,
    }
    /// Each pair is the start and the end of a part of the address space.
    struct MemoryMap: prctl::prctl_mm_map {
        code: [u64; 2] = start_code,
        data: [u64; 2] = start_data,
        heap: [u64; 2] = start_brk,
        stack: u64 = start_stack,
        arguments: [u64; 2] = arg_start,
        environment: [u64; 2] = env_start,
        auxv: u64 = auxv,
        auxv_size: u32 = auxv_size,
        executable: i32 = exe_fd,
    }
    /// A part of the program's memory that a call reads or fills.
    struct Buffer: libc::iovec {
        address: u64 = iov_base,
        length: u64 = iov_len,
    }
    struct BpfInstruction: libc::sock_filter {
        code: u16 = code,
        jumps: [u8; 2] = jt,
        operand: u32 = k,
    }
    struct BpfProgram: libc::sock_fprog {
        length: u64 = len,
        address: u64 = filter,
    }
}

impl SignalInfo {
    /// Returns the address whose access has raised this SIGSEGV or SIGBUS. It takes the place of
    /// the sender and of the following field.
    pub(crate) fn fault_address(&self) -> u64 {
        zerocopy::transmute!([self.sender as u32, self.rest[0]])
    }
}
