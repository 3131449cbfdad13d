//! The companion's namespaces, in which a restored program keeps its ids and its clocks. The
//! *companion* is the process that traces the program.
//!
//! ```text
//!   caller ── fork ──► companion (PID 1) ── clone3 ──► program (a fixed PID)
//!   waits, and exits       new PID and mount               new time namespace
//!   with its status        namespaces, own /proc           when it is restored
//! ```
//!
//! A job's first execution needs none of them, and they would hide the host's other users, groups
//! and processes from it. Its companion is therefore an ordinary process that adopts the job's
//! orphans. So is every companion on a host that forbids namespaces. There, it
//! [translates](crate::tracer::translation) ids and clocks after a restore.

use std::ffi::{CStr, CString};
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::ptr::null;
use std::sync::atomic::{AtomicBool, Ordering};

use libc::c_int;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{self, Signal, WaitOptions};
use rustix::thread::{self, CapabilitySet, CapabilitySets};
use zerocopy::IntoBytes as _;

use super::pid_blocks::PidBlocks;
use super::{Pid, check, signal_origin, termination_signals};
use crate::error::{Context as _, Error, Result};

/// One second, in nanoseconds.
const SECOND: i64 = 1_000_000_000;

static ARE_PERMITTED: AtomicBool = AtomicBool::new(false);
static IS_ISOLATED: AtomicBool = AtomicBool::new(false);

/// Returns whether this process is a companion that has namespaces of its own.
pub(crate) fn is_isolated() -> bool {
    IS_ISOLATED.load(Ordering::Relaxed)
}

/// Returns whether this host permits the namespaces that a restore uses.
pub(crate) fn are_permitted() -> bool {
    ARE_PERMITTED.load(Ordering::Relaxed)
}

/// The namespaces in which a companion runs its job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Isolation {
    /// Those of the host, for a program that starts from its beginning and stays on this host.
    Host,
    /// New ones if the host permits that, for a restored or distributed program.
    Private,
}

/// Proof that this process is a companion. See [`enter_namespaces`].
#[derive(Debug)]
pub struct Namespaces {
    /// The id of the process that called [`enter_namespaces`], outside the PID namespace.
    pub outer_pid: u32,
    /// Whether this process has capabilities only because it has created a user namespace.
    pub(crate) is_unprivileged: bool,
    /// A signalfd for SIGCHLD, which announces that a child or a traced thread has changed its
    /// state, and for SIGTERM, SIGINT and SIGHUP.
    signals: File,
    /// Set if the job has its own PID namespace.
    pub(crate) pid_blocks: Option<PidBlocks>,
}

impl Namespaces {
    /// The exit code with which the companion makes the original process die of SIGKILL. The first
    /// process of a namespace cannot send that signal to itself.
    pub const EXIT_KILLED: i32 = 137;

    /// Makes the kernel assign ids that other jobs do not use, and returns the first. The job's
    /// threads have the `live_ids`. Returns `None` in the host's PID namespace, whose ids are
    /// unique.
    pub(crate) fn choose_new_ids(
        &mut self,
        live_ids: impl Iterator<Item = Pid>,
    ) -> Result<Option<Pid>> {
        let Some(blocks) = &mut self.pid_blocks else {
            return Ok(None);
        };
        blocks
            .advance(live_ids)
            .map(Some)
            .context("write /proc/sys/kernel/ns_last_pid")
    }

    /// Returns the descriptor that is readable when a traced thread has an event.
    pub(crate) fn poll_children(&self) -> PollFd<'_> {
        PollFd::new(&self.signals, PollFlags::IN)
    }

    /// Consumes the pending signals, so that `poll` blocks on [`Self::poll_children`] again. Call
    /// this before collecting the events of traced threads with `waitpid`, so that none is missed.
    ///
    /// A SIGTERM, SIGINT or SIGHUP from outside the job is sent on to the companion's parent.
    pub(crate) fn drain_signals(&self) {
        // Room for one 128-byte `struct signalfd_siginfo` for each of the four signals. Unused
        // records stay zero, and so do all if the read fails because nothing is pending.
        let mut records = [[0_i32; 32]; 4];
        let _ = (&self.signals).read(records.as_mut_bytes());
        for [signal, _errno, _code, sender_pid, ..] in records {
            let is_termination_signal =
                matches!(signal, libc::SIGTERM | libc::SIGINT | libc::SIGHUP);
            if is_termination_signal
                && signal_origin::is_outside(std::process::id() as Pid, sender_pid)
            {
                termination_signals::send_to_parent(signal);
            }
        }
    }
}

/// Forks the companion as the first process of new PID and mount namespaces, in which a restored
/// program can get its old ids back. Without privileges, this needs a new user namespace too. If
/// the host forbids that, the companion stays in the present ones. So it does with
/// [`Isolation::Host`], unless it could not trace the program there.
///
/// Returns only in the companion. The original process waits for it, and exits with the same
/// status. Both die when `parent`, the process that started the original, exits.
///
/// The original process starts a session without a terminal, which the companion shares with the
/// job. Linux may schedule each session as a group (`sched(7)`), and a tracer that polls for events
/// can yield its core only within its group.
///
/// The companion also gets a helper thread without capabilities, and a signalfd for SIGCHLD,
/// SIGTERM, SIGINT and SIGHUP. `Namespaces::drain_signals` reads that signalfd, and redirects the
/// latter three to the process group of the original if they come from outside the job.
///
/// # Errors
/// [`Error::Gone`] if `parent` has already exited, and [`Error::System`] if this process leads a
/// process group.
///
/// # Panics
/// If the process has several threads.
pub fn enter_namespaces(parent: i32, isolation: Isolation) -> Result<Namespaces> {
    let threads = fs::read_dir("/proc/self/task").context("read /proc")?;
    assert_eq!(threads.count(), 1, "the process must be single-threaded");
    // Cache the CPU features now. A container may provide its own `/proc/cpuinfo`, which mounting a
    // new `/proc` will hide.
    let _ = crate::CpuFeatures::of_host();
    let outer_pid = std::process::id();
    process::setsid().context("start a session")?;

    ARE_PERMITTED.store(can_isolate(), Ordering::Relaxed);
    let needs_namespaces = isolation == Isolation::Private || !can_trace_children();
    let is_isolated = needs_namespaces && are_permitted();
    IS_ISOLATED.store(is_isolated, Ordering::Relaxed);

    // A new PID namespace applies only to later children, so create it before the fork.
    let (pid_blocks, privilege) = if is_isolated {
        // This examines the host's ids, so it must precede the new namespace.
        let pid_blocks = PidBlocks::new().context("read kernel.pid_max")?;
        let privilege = create_namespaces().context("create namespaces")?;
        (Some(pid_blocks), privilege)
    } else {
        (None, Privilege::Inherited)
    };

    fork_and_continue_in_child(parent)?;

    if is_isolated {
        // The inherited `/proc` still shows the ids of the outer PID namespace.
        mount_proc().context("mount /proc")?;
    } else {
        // Adopt the job's orphans, as the first process of a namespace would.
        process::set_child_subreaper(Some(process::getpid())).context("adopt orphans")?;
    }

    // The program can open our descriptors in `/proc` only through a thread without capabilities.
    // Store the id of such a thread for the code that builds those paths.
    let thread = start_unprivileged_thread().context("start a thread")?;
    crate::procfs::UNPRIVILEGED_THREAD.get_or_init(|| thread);
    Ok(Namespaces {
        outer_pid,
        is_unprivileged: privilege == Privilege::FromUserNamespace,
        pid_blocks,
        signals: create_signalfd().context("create a signalfd")?.into(),
    })
}

/// Returns whether Yama lets this process trace its children. With a scope of 2, that takes a
/// capability, which a new user namespace provides.
fn can_trace_children() -> bool {
    let scope = fs::read_to_string("/proc/sys/kernel/yama/ptrace_scope").unwrap_or_default();
    let has_capability = thread::capabilities(None)
        .is_ok_and(|sets| sets.effective.contains(CapabilitySet::SYS_PTRACE));
    scope.trim() != "2" || has_capability
}

/// Returns whether this host permits new PID, mount and time namespaces. Tries them in throwaway
/// children, because a failure halfway could leave this process in a user namespace without rights.
fn can_isolate() -> bool {
    succeeds_in_child(|| {
        // Only a further child is inside the new PID namespace.
        create_namespaces().is_ok()
            && succeeds_in_child(|| mount_proc().and(unshare(libc::CLONE_NEWTIME)).is_ok())
    })
}

/// Forks this single-threaded process, and returns only in the child. The original waits for the
/// child, and exits with the same status.
///
/// Each is killed when its own parent exits, so neither outlives `parent`, the process that has
/// started the original. Fails with `Error::Gone` if `parent` has exited already.
fn fork_and_continue_in_child(parent: i32) -> Result<()> {
    // The death signal does not fire for a parent that has already exited, so check that too.
    let die_with_parent = || process::set_parent_process_death_signal(Some(Signal::KILL));
    die_with_parent().context("watch the parent process")?;
    if process::Pid::as_raw(process::getppid()) != parent {
        return Err(Error::Gone);
    }

    // The child cannot make the same check, because `getppid` returns 0 in a new PID namespace.
    // Instead, the original keeps the write end of a pipe open, whose closing reveals its exit.
    let (read_end, write_end) = io::pipe().context("watch the parent process")?;
    // SAFETY: the process has one thread.
    let child = check(unsafe { libc::fork() }).context("create a process")?;
    if child != 0 {
        exit_like_child();
    }

    // Only the child gets here.
    drop(write_end);
    die_with_parent().context("watch the parent process")?;
    let pipe = &mut [PollFd::new(&read_end, PollFlags::IN)];
    let is_original_alive = poll(pipe, Some(&Timespec::default())) == Ok(0);
    if !is_original_alive {
        std::process::exit(1);
    }
    Ok(())
}

/// Runs `attempt` in a forked child and returns its result, so that its side effects do not affect
/// this process. Returns `false` if the fork fails. This process must have only one thread.
fn succeeds_in_child(attempt: impl FnOnce() -> bool) -> bool {
    // SAFETY: the process has one thread.
    let child = unsafe { libc::fork() };
    if child == 0 {
        let exit_code = if attempt() { 0 } else { 1 };
        // SAFETY: the child must not run the parent's exit handlers.
        unsafe { libc::_exit(exit_code) }
    }
    if child < 0 {
        return false;
    }
    let wait = || process::waitpid(process::Pid::from_raw(child), WaitOptions::empty());
    let waited = rustix::io::retry_on_intr(wait);
    matches!(waited, Ok(Some((_, status))) if status.exit_status() == Some(0))
}

/// The origin of the capabilities with which this process has created its namespaces.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Privilege {
    Inherited,
    FromUserNamespace,
}

/// Creates a mount namespace, and a PID namespace for the next child. If that is not permitted,
/// tries again together with a user namespace.
fn create_namespaces() -> io::Result<Privilege> {
    let kinds = libc::CLONE_NEWPID | libc::CLONE_NEWNS;
    if unshare(kinds).is_ok() {
        return Ok(Privilege::Inherited);
    }
    enter_user_namespace(kinds)?;
    Ok(Privilege::FromUserNamespace)
}

fn mount_proc() -> io::Result<()> {
    // Keep the new mount from propagating to the host's namespace.
    mount(c"/", libc::MS_REC | libc::MS_SLAVE)?;
    mount(c"/proc", libc::MS_NOSUID | libc::MS_NODEV | libc::MS_NOEXEC)
}

/// Makes the kernel continue with `id + 1` when it assigns the next process or thread id, so that a
/// restored program gets the ids that it expects. Does nothing without a private PID namespace.
pub(crate) fn set_last_pid(id: Pid) -> io::Result<()> {
    if !is_isolated() {
        return Ok(());
    }
    match fs::write("/proc/sys/kernel/ns_last_pid", id.to_string()) {
        // The id exceeds this host's `kernel.pid_max`, because it comes from another host. The
        // kernel then simply continues with its own numbering.
        Err(error) if error.raw_os_error() == Some(libc::EINVAL) => Ok(()),
        result => result,
    }
}

pub(crate) fn unshare(kinds: c_int) -> io::Result<()> {
    // SAFETY: the callers do not unshare the descriptor table.
    check(unsafe { libc::unshare(kinds) }).map(drop)
}

fn enter_user_namespace(kinds: c_int) -> io::Result<()> {
    let (user, group) = (process::geteuid().as_raw(), process::getegid().as_raw());
    unshare(libc::CLONE_NEWUSER | kinds)?;
    // The kernel requires this before an unprivileged process may write `gid_map`.
    fs::write("/proc/self/setgroups", "deny")?;
    fs::write("/proc/self/uid_map", format!("{user} {user} 1"))?;
    fs::write("/proc/self/gid_map", format!("{group} {group} 1"))
}

/// Mounts `proc` at `target`, or changes the propagation type if `flags` has one.
fn mount(target: &CStr, flags: u64) -> io::Result<()> {
    let kind = c"proc".as_ptr();
    // SAFETY: the strings are NUL-terminated, and the data may be null.
    check(unsafe { libc::mount(kind, target.as_ptr(), kind, flags, null()) }).map(drop)
}

/// Makes `directory` appear at `path`, although the user cannot create entries in the parent of
/// `path`. A restore uses this to re-create a missing directory.
///
/// The parent is covered with a writable tmpfs, on which its former entries and `directory` are
/// bind-mounted. This is visible only in this process's mount namespace.
pub(crate) fn graft(directory: &Path, path: &Path) -> io::Result<()> {
    let parent = path.parent().ok_or(io::ErrorKind::Unsupported)?;
    // A mount on the root directory would not be visible.
    let is_parent_root = parent.parent().is_none();
    if is_parent_root {
        return Err(io::ErrorKind::Unsupported.into());
    }

    // Cover the parent. Open both directories first, so that they stay reachable under the tmpfs
    // through their `/proc/PID/fd/N` paths, which `path_of` returns.
    let (covered, grafted) = (File::open(parent)?, File::open(directory)?);
    mount_tmpfs(parent)?;

    // Make the parent's former entries visible again, and then add the new one.
    for entry in fs::read_dir(crate::procfs::path_of(&covered))?.flatten() {
        let target = parent.join(entry.file_name());
        // Copy a symbolic link, and bind anything else. Errors are ignored because an entry, such
        // as the directory of another job, may disappear meanwhile.
        let _ = match fs::read_link(entry.path()) {
            Ok(link) => std::os::unix::fs::symlink(link, target),
            Err(_) => bind_mount(&entry.path(), &target),
        };
    }
    bind_mount(&crate::procfs::path_of(&grafted), path)
}

/// Creates a directory or file at `target`, whichever `source` is, and bind-mounts `source` on it.
fn bind_mount(source: &Path, target: &Path) -> io::Result<()> {
    if source.is_dir() {
        fs::create_dir(target)?;
    } else {
        fs::write(target, "")?;
    }
    mount_tmpfs_or_bind(source, target, libc::MS_BIND | libc::MS_REC)
}

fn mount_tmpfs(target: &Path) -> io::Result<()> {
    let no_flags = 0;
    mount_tmpfs_or_bind("tmpfs".as_ref(), target, no_flags)
}

/// Mounts a tmpfs at `target`. With `MS_BIND` in `flags`, the kernel ignores the type and the
/// options, and binds `source` instead.
fn mount_tmpfs_or_bind(source: &Path, target: &Path, flags: u64) -> io::Result<()> {
    let source = CString::new(source.as_os_str().as_encoded_bytes())?;
    let target = CString::new(target.as_os_str().as_encoded_bytes())?;
    let (kind, options) = (c"tmpfs".as_ptr(), c"mode=755".as_ptr().cast());
    // SAFETY: the strings are NUL-terminated.
    check(unsafe { libc::mount(source.as_ptr(), target.as_ptr(), kind, flags, options) }).map(drop)
}

/// Covers `/dev/pts` with an empty instance, in which `/dev/ptmx` then creates terminals.
pub(crate) fn mount_terminals() -> io::Result<()> {
    let (kind, options) = (c"devpts".as_ptr(), c"mode=620,ptmxmode=666".as_ptr().cast());
    // SAFETY: the strings are NUL-terminated.
    check(unsafe { libc::mount(kind, c"/dev/pts".as_ptr(), kind, 0, options) }).map(drop)
}

/// Waits for this process's only child, the first process of a PID namespace, and ends in the same
/// way, so that our parent sees the child's fate.
///
/// An exit code is passed on. This process instead dies of SIGKILL if the child was killed, or has
/// exited with `EXIT_KILLED`. The child uses that code because it cannot send SIGKILL to itself.
fn exit_like_child() -> ! {
    if let Ok(Some((_, status))) = process::wait(WaitOptions::empty())
        && let Some(code) = status.exit_status()
        && code != Namespaces::EXIT_KILLED
    {
        std::process::exit(code);
    }
    let _ = process::kill_process(process::getpid(), Signal::KILL);
    // Not reached, unless the signal could not be sent.
    std::process::abort()
}

/// Blocks SIGCHLD and the stop signals in this thread and its future threads, and returns a
/// signalfd for them.
fn create_signalfd() -> io::Result<OwnedFd> {
    let mask = 1_u64 << (libc::SIGCHLD - 1) | termination_signals::STOP_SIGNALS;
    // Only a thread that is in a limited wait may be interrupted.
    set_signal_mask(mask | super::signal_bit(super::wait_timer::SIGNAL))?;
    super::descriptors::signalfd(mask, libc::SFD_CLOEXEC | libc::SFD_NONBLOCK)
}

pub(super) fn set_signal_mask(mask: u64) -> io::Result<()> {
    let (call, how) = (libc::SYS_rt_sigprocmask, libc::SIG_SETMASK);
    // SAFETY: `mask` is a kernel signal set of 8 bytes.
    check(unsafe { libc::syscall(call, how, &raw const mask, 0_usize, 8_usize) }).map(drop)
}

/// Starts a thread that has no capabilities and sleeps forever, and returns its id.
///
/// The traced program opens this process's descriptors through that thread's `/proc/TID/fd`. The
/// kernel denies that access if the thread has more capabilities than the program.
fn start_unprivileged_thread() -> io::Result<Pid> {
    let (sender, started) = std::sync::mpsc::channel();
    std::thread::Builder::new().spawn(move || {
        // Block all signals, so that they stay pending for the main thread's signalfd.
        let dropped = set_signal_mask(!0).and(retain_capabilities(CapabilitySet::empty()));
        let _ = sender.send(dropped.map(|()| thread::gettid().as_raw_nonzero().get()));
        loop {
            std::thread::park();
        }
    })?;
    started.recv().map_err(io::Error::other)?
}

/// The capabilities that the tracer keeps in its user namespace: to trace if
/// `kernel.yama.ptrace_scope` is 2, and to choose ids. Neither grants access to files.
pub(crate) const TRACER_CAPABILITIES: CapabilitySet =
    CapabilitySet::SYS_PTRACE.union(CapabilitySet::CHECKPOINT_RESTORE);

/// Drops the capabilities of the calling thread, except for the [`TRACER_CAPABILITIES`].
pub(crate) fn drop_capabilities() -> io::Result<()> {
    retain_capabilities(TRACER_CAPABILITIES)
}

fn retain_capabilities(retained: CapabilitySet) -> io::Result<()> {
    let sets = CapabilitySets {
        effective: retained,
        permitted: retained,
        inheritable: CapabilitySet::empty(),
    };
    Ok(thread::set_capabilities(None, sets)?)
}

/// Creates a time namespace for the future children of this thread, in which the monotonic clock
/// and the boot clock are ahead of this thread's by the given numbers of nanoseconds.
pub(crate) fn shift_clocks(shifts: [i64; 2]) -> io::Result<()> {
    unshare(libc::CLONE_NEWTIME)?;
    let path = format!("/proc/{}/timens_offsets", thread::gettid().as_raw_nonzero());
    let mut offsets = String::new();
    // The new namespace has inherited the offsets of the current one, so add the shifts to those.
    for (line, shift) in fs::read_to_string(&path)?.lines().zip(shifts) {
        let (clock, inherited) = parse_clock_offset(line);
        let total = inherited + shift;
        let (seconds, nanoseconds) = (total.div_euclid(SECOND), total.rem_euclid(SECOND));
        offsets += &format!("{clock} {seconds} {nanoseconds}\n");
    }
    fs::write(path, offsets)
}

/// Parses a line `CLOCK SECONDS NANOSECONDS` of `timens_offsets`. Returns the clock's name, and its
/// offset in nanoseconds.
fn parse_clock_offset(line: &str) -> (&str, i64) {
    let mut words = line.split_whitespace();
    let clock = words.next().unwrap_or_default();
    let mut next_number = || words.next().and_then(|it| it.parse().ok()).unwrap_or(0_i64);
    let seconds = next_number();
    let nanoseconds = next_number();
    (clock, seconds * SECOND + nanoseconds)
}
