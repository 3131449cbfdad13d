//! `SIGSEGV` and `SIGBUS` handler for page faults. It offers each fault to a callback, and forwards
//! the faults that are outside any view to the previously installed handler.

#![allow(unsafe_code)]

use std::ffi::{c_int, c_void};
use std::sync::OnceLock;
use std::{io, mem, ptr};

use libc::{sigaction, siginfo_t, stack_t, ucontext_t};
use plurix_wire::PAGE_BYTES;
use rustix::mm::{MapFlags, MprotectFlags, mprotect};

use super::{Mapped, anonymous, read_write};
use crate::sys::{FaultCallback, Trap};

/// A signal handler with the `SA_SIGINFO` signature.
type Handler = extern "C" fn(c_int, *mut siginfo_t, *mut c_void);

/// The callback that resolves page faults.
static CALLBACK: OnceLock<FaultCallback> = OnceLock::new();
/// The action that was installed for `SIGSEGV` before this module's handler.
static PREVIOUS_SIGSEGV: OnceLock<sigaction> = OnceLock::new();
static PREVIOUS_SIGBUS: OnceLock<sigaction> = OnceLock::new();

/// Installs `callback` for all page faults that this process receives as signals. Call it once.
pub(crate) fn install_fault_handler(callback: FaultCallback) -> io::Result<()> {
    CALLBACK.get_or_init(|| callback);
    install(libc::SIGSEGV, &PREVIOUS_SIGSEGV)?;
    install(libc::SIGBUS, &PREVIOUS_SIGBUS)
}

fn install(signal: c_int, previous: &OnceLock<sigaction>) -> io::Result<()> {
    if previous.get().is_some() {
        return Ok(());
    }
    // Save the previous action first, because the handler needs it as soon as it is installed.
    let old = swap_action(signal, None)?;
    previous.get_or_init(|| old);
    swap_action(signal, Some(&action_for(on_fault))).map(drop)
}

/// Returns an action that runs `handler` on the thread's alternate stack. It sets `SA_NODEFER`
/// because the protocol runs inside the handler, and a nested fault must not hang.
fn action_for(handler: Handler) -> sigaction {
    let mut action = default_action();
    action.sa_sigaction = handler as usize;
    action.sa_flags = libc::SA_SIGINFO | libc::SA_ONSTACK | libc::SA_NODEFER;
    action
}

fn default_action() -> sigaction {
    // SAFETY: all fields are integers or an optional function pointer, and zero means `SIG_DFL`.
    unsafe { mem::zeroed() }
}

/// Installs `action` for `signal`, if given, and returns the previous action.
fn swap_action(signal: c_int, action: Option<&sigaction>) -> io::Result<sigaction> {
    let mut old = default_action();
    let new = action.map_or(ptr::null(), ptr::from_ref);
    // SAFETY: `old` is a valid action. `new` is valid or null, and null changes nothing.
    match unsafe { sigaction(signal, new, &mut old) } {
        0 => Ok(old),
        _ => Err(io::Error::last_os_error()),
    }
}

/// The signal handler. It runs in the faulting thread, on its alternate stack if it has one.
extern "C" fn on_fault(signal: c_int, info: *mut siginfo_t, context: *mut c_void) {
    // SAFETY: `__errno_location` has no preconditions.
    let errno = unsafe { libc::__errno_location() };
    // SAFETY: the pointer refers to this thread's `errno`, whose address is stable.
    let saved_errno = unsafe { errno.read() };
    // SAFETY: with `SA_SIGINFO`, the kernel passes a valid `siginfo_t`.
    let siginfo = unsafe { &*info };
    if !try_handle(signal, siginfo, context) {
        forward_signal(signal, info, context);
    }
    // SAFETY: the pointer refers to this thread's `errno`.
    unsafe { errno.write(saved_errno) };
}

fn try_handle(signal: c_int, info: &siginfo_t, context: *mut c_void) -> bool {
    let trap = match (signal, info.si_code) {
        // `SEGV_MAPERR` and `SEGV_ACCERR`. Other codes, such as from `kill`, are not page faults.
        (libc::SIGSEGV, 1 | 2) => Trap::Segv,
        (libc::SIGBUS, libc::BUS_ADRERR) => Trap::Bus,
        _ => return false,
    };
    let Some(callback) = CALLBACK.get() else {
        return false;
    };
    // SAFETY: `si_addr` is valid for the signal codes matched above.
    let address = unsafe { info.si_addr() }.addr();
    callback(trap, address, is_store(context.cast()))
}

/// Returns whether the access was a store, from bit 1 of the page fault error code.
#[cfg(target_arch = "x86_64")]
fn is_store(context: *mut ucontext_t) -> Option<bool> {
    // SAFETY: the kernel passes the thread's saved registers.
    let registers = unsafe { &(*context).uc_mcontext.gregs };
    Some(registers[libc::REG_ERR as usize] & 1 << 1 != 0)
}

/// Returns whether the access was a store, from the `WnR` bit of the exception syndrome. The
/// syndrome is in one of the records that follow the saved registers.
#[cfg(target_arch = "aarch64")]
fn is_store(context: *mut ucontext_t) -> Option<bool> {
    const ESR_MAGIC: u32 = 0x4553_5201;
    const WRITE_NOT_READ: u64 = 1 << 6;
    // SAFETY: the kernel passes the thread's registers; the records follow them, 16-byte aligned.
    let machine = unsafe { &raw const (*context).uc_mcontext };
    let mut record = machine
        .wrapping_byte_add(mem::offset_of!(libc::mcontext_t, pstate) + 8)
        .map_addr(|address| address.next_multiple_of(16))
        .cast::<u32>();
    loop {
        // SAFETY: each record starts with a magic number, which is zero for the terminator.
        let magic = unsafe { record.read() };
        // SAFETY: the record's length follows the magic number.
        let length = unsafe { record.wrapping_add(1).read() };
        if magic == 0 || length == 0 {
            return None;
        }
        if magic == ESR_MAGIC {
            // SAFETY: in an ESR record, the syndrome follows the length.
            let syndrome = unsafe { record.wrapping_add(2).cast::<u64>().read_unaligned() };
            return Some(syndrome & WRITE_NOT_READ != 0);
        }
        record = record.wrapping_byte_add(length as usize);
    }
}

/// The access type is unknown on other architectures.
#[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
fn is_store(_context: *mut ucontext_t) -> Option<bool> {
    None
}

/// Forwards a signal to the previously installed handler, or applies the default action.
fn forward_signal(signal: c_int, info: *mut siginfo_t, context: *mut c_void) {
    let previous = match signal {
        libc::SIGSEGV => PREVIOUS_SIGSEGV.get(),
        _ => PREVIOUS_SIGBUS.get(),
    };
    let handler = previous.map_or(libc::SIG_DFL, |action| action.sa_sigaction);
    if handler == libc::SIG_DFL || handler == libc::SIG_IGN {
        // Restore the default action, so that the retried instruction kills the process. The kernel
        // does the same for a fault whose signal is ignored.
        let _ = swap_action(signal, Some(&default_action()));
        // SAFETY: with `SA_SIGINFO`, the kernel passes a valid `siginfo_t`.
        let code = unsafe { (*info).si_code };
        if code <= 0 && handler == libc::SIG_DFL {
            // The signal was sent by a process, so no instruction will raise it again.
            // SAFETY: `raise` only sends a signal to this thread.
            unsafe { libc::raise(signal) };
        }
    } else if previous.is_some_and(|action| action.sa_flags & libc::SA_SIGINFO != 0) {
        // SAFETY: a handler that was installed with `SA_SIGINFO` has this signature.
        let handler = unsafe { mem::transmute::<usize, Handler>(handler) };
        handler(signal, info, context);
    } else {
        // SAFETY: a handler that was installed without `SA_SIGINFO` has this signature.
        let handler = unsafe { mem::transmute::<usize, extern "C" fn(c_int)>(handler) };
        handler(signal);
    }
}

/// An alternate signal stack, which must be dropped on the thread that installed it. Its lowest
/// page is a guard page, so a stack overflow kills the process instead of corrupting memory.
pub(crate) struct AlternateStack {
    previous: stack_t,
    _memory: Mapped,
}

impl AlternateStack {
    /// Installs an alternate stack for this thread. `bytes` must be a whole number of pages.
    pub(crate) fn install(bytes: usize) -> io::Result<Self> {
        let memory = anonymous(bytes + PAGE_BYTES, read_write(), MapFlags::STACK)?;
        // SAFETY: this is the first page of a new mapping that is not yet in use.
        unsafe { mprotect(memory.pointer(0), PAGE_BYTES, MprotectFlags::empty()) }?;
        let stack = stack_t {
            ss_sp: memory.base().as_ptr().wrapping_add(PAGE_BYTES).cast(),
            ss_flags: 0,
            ss_size: bytes,
        };
        Ok(Self {
            previous: swap_alternate_stack(&stack)?,
            _memory: memory,
        })
    }
}

impl Drop for AlternateStack {
    fn drop(&mut self) {
        let result = swap_alternate_stack(&self.previous);
        assert!(
            result.is_ok(),
            "cannot remove the alternate signal stack while running on it"
        );
    }
}

/// Sets this thread's alternate stack and returns the previous one.
fn swap_alternate_stack(stack: &stack_t) -> io::Result<stack_t> {
    let mut previous = stack_t {
        ss_sp: ptr::null_mut(),
        ss_flags: libc::SS_DISABLE,
        ss_size: 0,
    };
    // SAFETY: `stack` is either disabled or refers to memory that stays valid until it is replaced.
    match unsafe { libc::sigaltstack(stack, &mut previous) } {
        0 => Ok(previous),
        _ => Err(io::Error::last_os_error()),
    }
}
