//! The process in which a node runs threads.
//!
//! Its whole address space maps one in-memory file, in which the offset of a page equals its
//! address. The companion can therefore read and evict pages without running code in the process.
//! A userfaultfd reports accesses to absent and write-protected pages. The threads never enter the
//! kernel for a system call, so the kernel itself never accesses such a page.
//!
//! The *companion* is the process that runs this code. A `Batch` is a list of system calls that the
//! tracer makes a stopped thread execute. The shadow process has the fixed process id `PID`.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use libc::*;
use linux_raw_sys::general as uapi;
use plurix_coherence::{Access, Contents, Fault, Frames, Pages};
use plurix_sys::userfault::{Fill, Userfault};
use plurix_undo::SharedWords;
use rustix::fs::{FallocateFlags, MemfdFlags, fallocate, memfd_create};
use rustix::io::Errno;
use rustix::process::{Resource, getrlimit, setrlimit};
use zerocopy::{FromBytes, IntoBytes};

use super::access_recorder::AccessRecorder;
use crate::distributed::layout::{Layout, Region};
use crate::distributed::openmp;
use crate::error::{Context as _, Error, Result};
use crate::image::{ADDRESS_END, Vdso, clear_address_space};
use crate::memory::create_userfault;
use crate::sys::ptrace::Stop;
use crate::sys::{self, Pid};
use crate::tracer::{Batch, Events, FIRST_PID, RESERVED, Tracee, start_idle};
use crate::{PAGE_BYTES, procfs};

/// Missing and write-protected shared memory (Linux 5.19), with the details of each fault.
const FEATURES: u32 = uapi::UFFD_FEATURE_MISSING_SHMEM
    | uapi::UFFD_FEATURE_WP_HUGETLBFS_SHMEM
    | uapi::UFFD_FEATURE_PAGEFAULT_FLAG_WP
    | uapi::UFFD_FEATURE_THREAD_ID
    | uapi::UFFD_FEATURE_EXACT_ADDRESS;
const MODES: u32 = uapi::UFFDIO_REGISTER_MODE_MISSING | uapi::UFFDIO_REGISTER_MODE_WP;
/// The id of the process. Its main thread only makes system calls for the companion.
pub(super) const PID: Pid = FIRST_PID as Pid - 1;
/// The descriptor of the in-memory file in that process.
const MEMORY_DESCRIPTOR: i32 = 0;
/// The addresses that a program can use.
const ADDRESSES: [Range<u64>; 2] = [1 << 16..RESERVED.start, RESERVED.end..ADDRESS_END];
/// Maximum number of evicted pages whose contents are kept for a profile.
const EVICTED_MAX: usize = 16 << 10;
/// Maximum number of those pages from one eviction.
const EVICTED_TOGETHER_MAX: usize = 4;
const ACTION: &str = "set up a process for the program's threads";

#[derive(Debug)]
pub(in crate::distributed) struct Shadow {
    memory: File,
    pub(super) userfault: Userfault,
    pub(super) layout: Layout,
    /// The vDSO of this host's kernel.
    kernel_vdso: Vdso,
    /// The copy of the program's vDSO, whose functions jump to `kernel_vdso`.
    program_vdso: Range<u64>,
    /// The node's copy of the OpenMP [team](openmp).
    pub(super) team: SharedWords,
    /// Number of bytes that have been installed.
    pub(super) installed: u64,
    /// Set for a profile, to the contents of some pages when they were evicted.
    pub(super) evicted_copies: Option<BTreeMap<u64, Box<Page>>>,
    pub(super) recorder: Option<Box<AccessRecorder>>,
}

pub(super) type Page = [u8; PAGE_BYTES as usize];

/// Adds the likely remedy to an `error` from growing or mapping the file that is as large as the
/// address space.
fn suggest_ulimit(error: impl std::fmt::Display) -> Error {
    Error::Incompatible(format!(
        "{error}; running threads on several stations requires 'ulimit -v unlimited' and \
         'ulimit -f unlimited'"
    ))
}

/// Raises this process's limits on file size and address space as far as possible, because the
/// in-memory file and its mapping are as large as the address space.
fn raise_size_limits() -> Result<()> {
    for resource in [Resource::As, Resource::Fsize] {
        let mut limit = getrlimit(resource);
        limit.current = limit.maximum;
        setrlimit(resource, limit).context(ACTION)?;
    }
    Ok(())
}

/// Grows the sparse file `memory` to the size of the address space.
fn grow_to_address_space(memory: &File) -> Result<()> {
    // Exceeding this process's limit would raise SIGXFSZ, so check the limit first.
    let this_process = 0;
    let size_limit = sys::prlimit(this_process, RLIMIT_FSIZE, None).context(ACTION)?;
    let resized = if size_limit.soft < ADDRESS_END {
        Err(io::Error::from_raw_os_error(EFBIG))
    } else {
        memory.set_len(ADDRESS_END)
    };
    resized.context(ACTION).map_err(suggest_ulimit)
}

/// Makes the new process `main` unmap its memory, and name itself for `ps`. Returns its vDSO, which
/// is kept, but has moved.
fn clear_and_rename(events: &mut Events, main: Tracee) -> Result<Vdso> {
    let mut vdso = Vdso::find(main, &procfs::maps(main.pid)?)?;
    let mut batch = clear_address_space(PID, &mut vdso)?;
    let name_address = batch.put(b"plurix-threads\0");
    batch.try_call(SYS_prctl, &[PR_SET_NAME as u64, name_address]);
    events.run(main, &mut batch)?;
    Ok(vdso)
}

impl Shadow {
    /// Starts the *shadow process*, in which this node runs the program's threads. It has none of
    /// them yet. Its memory is one sparse in-memory file, so that this process can install, read
    /// and evict its pages. Its monotonic clocks are shifted by `clock_shifts` nanoseconds.
    pub(in crate::distributed) fn new(events: &mut Events, clock_shifts: [i64; 2]) -> Result<Self> {
        let has_own_namespaces = sys::namespaces::is_isolated();
        if !has_own_namespaces {
            let text = "running threads on several stations requires user namespaces";
            return Err(Error::Incompatible(text.to_owned()));
        }
        let memory = File::from(memfd_create("plurix-pages", MemfdFlags::CLOEXEC).context(ACTION)?);

        raise_size_limits()?;

        // Start a traced process that stays stopped, and has the file as `MEMORY_DESCRIPTOR`.
        let descriptors = vec![(
            MEMORY_DESCRIPTOR,
            memory.try_clone().context(ACTION)?.into(),
        )];
        let main = start_idle(events, PID, descriptors, clock_shifts)?;
        Self::from_idle_process(events, main, memory).inspect_err(|_| Self::kill_and_reap(events))
    }

    /// Kills the shadow process, whose id is always `PID`, and waits for its end. That end would
    /// otherwise later be mistaken for the program's.
    fn kill_and_reap(events: &mut Events) {
        let _ = sys::kill(PID, SIGKILL);
        while let Ok(Some((tid, stop))) = events.next() {
            if tid == PID && matches!(stop, Stop::Killed(_) | Stop::Exited(_)) {
                break;
            }
        }
    }

    /// Turns the new, idle process `main` into the *shadow process*, in which this node runs the
    /// program's threads. Replaces its address space with a mapping of the sparse file `memory`, in
    /// which each page's offset equals its address, and sets up a userfaultfd for it.
    fn from_idle_process(events: &mut Events, main: Tracee, memory: File) -> Result<Self> {
        let kernel_vdso = clear_and_rename(events, main)?;

        // `None` means that this host provides no userfaultfd with these features.
        let userfault = create_userfault(events, PID, FEATURES)?.ok_or_else(|| {
            let text = "running threads on several stations requires Linux 5.19 or later, and a \
                        container that allows userfaultfd";
            Error::Incompatible(text.to_owned())
        })?;

        grow_to_address_space(&memory)?;

        let mut shadow = Self {
            // The OpenMP team's state is also mapped here, to read it without system calls.
            team: SharedWords::map_at(&memory, openmp::RANGE.start, openmp::WORDS)
                .context(ACTION)?,
            memory,
            userfault,
            layout: Layout::default(),
            kernel_vdso,
            program_vdso: 0..0,
            installed: 0,
            evicted_copies: None,
            recorder: None,
        };

        // This maps the file in the process, and registers it with the userfaultfd.
        shadow
            .make_all_inaccessible(events)
            .map_err(suggest_ulimit)?;
        Ok(shadow)
    }

    /// Frees all pages.
    pub(super) fn clear(&mut self) -> Result<()> {
        self.with_recorder(|it, _| it.evict(0..ADDRESS_END));
        self.free(0..ADDRESS_END)
    }

    /// Calls `act` if the program is being recorded.
    fn with_recorder<R>(&mut self, act: impl FnOnce(&mut AccessRecorder, &Self) -> R) -> Option<R> {
        let mut recorder = self.recorder.take()?;
        let result = act(&mut recorder, self);
        self.recorder = Some(recorder);
        Some(result)
    }

    /// Makes absent pages accessible, and wakes the threads that wait for them.
    pub(super) fn fill(&self, range: Range<u64>, bytes: &[u8], access: Access) -> Result<()> {
        let copy = |part: Range<u64>| {
            let offsets = (part.start - range.start) as usize..(part.end - range.start) as usize;
            self.userfault
                .fill_all(part, Fill::Bytes(&bytes[offsets]), access == Access::Read)
        };
        apply_across_mappings(range.clone(), copy).context("install a page")
    }

    /// Write-protects present pages, or allows writes and wakes the threads that wait for that.
    pub(super) fn set_access(&self, range: Range<u64>, access: Access) -> Result<()> {
        let protect = |range| self.userfault.protect(&range, access == Access::Read);
        apply_across_mappings(range, protect).context("protect a page")
    }

    /// Makes pages absent, and frees their memory.
    pub(super) fn free(&self, Range { start, end }: Range<u64>) -> Result<()> {
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        fallocate(&self.memory, flags, start, end - start).context("evict a page")
    }

    /// Reads cached memory, including the pages that a recorder hides from the threads.
    fn read_at(&self, address: u64, bytes: &mut [u8]) -> Result<()> {
        self.memory
            .read_exact_at(bytes, address)
            .context("read a cached page")?;
        if let Some(recorder) = &self.recorder {
            recorder.overlay_hidden_pages(address, bytes);
        }
        Ok(())
    }

    /// Resets the address space of the process that runs this node's threads, so that it appears
    /// empty to the program.
    ///
    /// All usable addresses map the in-memory file, at an offset equal to the address, but with
    /// `PROT_NONE`. Mirroring one of the program's mappings then only takes an `mprotect`.
    fn make_all_inaccessible(&mut self, events: &mut Events) -> Result<()> {
        let mut batch = Batch::default();
        for Range { start, end } in ADDRESSES {
            let flags = (MAP_SHARED | MAP_FIXED | MAP_NORESERVE) as u64;
            let arguments = [
                start,
                end - start,
                PROT_NONE as u64,
                flags,
                MEMORY_DESCRIPTOR as u64,
                start,
            ];
            batch.call(ACTION, SYS_mmap, &arguments);

            // A huge page would make the absent pages around a present one accessible. The call
            // fails harmlessly on a kernel without huge pages.
            batch.try_call(SYS_madvise, &[start, end - start, MADV_NOHUGEPAGE as u64]);
        }
        events.run(Tracee::main(PID), &mut batch)?;
        self.layout = Layout::default();

        // The new mappings must report accesses to absent and to write-protected pages.
        let register = |range| self.userfault.register(range, MODES);
        ADDRESSES.iter().try_for_each(register).context(ACTION)
    }

    /// Prepares the process that runs this node's threads for a new program. Removes the earlier
    /// mappings, and installs the program's `vdso`, with this `code`, at its original address.
    pub(super) fn reset(&mut self, events: &mut Events, vdso: &Vdso, code: &[u8]) -> Result<()> {
        self.make_all_inaccessible(events)?;
        self.program_vdso = vdso.range.clone();
        let has_vdso = !code.is_empty();
        if has_vdso {
            self.install_program_vdso(events, vdso, code)?;
        }
        Ok(())
    }

    /// Maps the `code` of the program's `vdso` at its original address. Redirects its functions to
    /// this host's vDSO, because only that one matches this host's kernel.
    fn install_program_vdso(&self, events: &mut Events, vdso: &Vdso, code: &[u8]) -> Result<()> {
        let main = Tracee::main(PID);
        let mut batch = Batch::default();
        let start = vdso.range.start;
        let no_descriptor = !0;
        let access = (PROT_READ | PROT_EXEC) as u64;
        let flags = (MAP_PRIVATE | MAP_ANONYMOUS | MAP_FIXED) as u64;
        batch.call(
            ACTION,
            SYS_mmap,
            &[start, code.len() as u64, access, flags, no_descriptor],
        );
        events.run(main, &mut batch)?;

        // A tracer can write to read-only memory. `redirect` patches each function with a jump.
        main.write(start, code).context(ACTION)?;
        vdso.redirect(main, &self.kernel_vdso)
    }

    /// Mirrors changes of the program's mappings in the process that runs this node's threads.
    ///
    /// That process always maps its whole address space, so each change is an `mprotect`. An
    /// unmapped region has no protection, and becomes `PROT_NONE`.
    pub(super) fn map(&mut self, events: &mut Events, regions: Vec<Region>) -> Result<()> {
        let mut batch = Batch::default();
        for region in regions {
            let Range { start, end } = region.range;
            let access = region.protection.unwrap_or(PROT_NONE);
            batch.call(ACTION, SYS_mprotect, &[start, end - start, access as u64]);
            self.layout.apply(region);
        }
        events.run(Tracee::main(PID), &mut batch)
    }

    /// Creates a stopped thread, and returns its id.
    pub(super) fn create_thread(&mut self, events: &mut Events) -> Result<Pid> {
        let mut batch = Batch::default();
        let flags = CLONE_VM | CLONE_FS | CLONE_FILES | CLONE_SIGHAND | CLONE_THREAD;
        let call = batch.call("create a thread", SYS_clone, &[flags as u64]);
        events.run(Tracee::main(PID), &mut batch)?;
        let tid = batch.result(call).context(ACTION)? as Pid;
        events.emulated.insert(tid);
        events.wait_for(tid).map(|_| tid)
    }

    /// Returns whether `address` is in code that exists only on this host.
    pub(super) fn is_vdso(&self, address: u64) -> bool {
        self.kernel_vdso.range.contains(&address) || self.program_vdso.contains(&address)
    }

    /// Reads a value. Absent pages read as zeros.
    pub(super) fn peek<T: FromBytes + IntoBytes>(&self, address: u64) -> Result<T> {
        let mut value = T::new_zeroed();
        self.read_at(address, value.as_mut_bytes()).map(|()| value)
    }

    /// Returns the instruction at which a thread is blocked, unless it is running.
    pub(super) fn instruction(&self, tid: Pid) -> Option<u64> {
        // The line ends with the instruction pointer, or is the word "running".
        let text = procfs::read_text(tid, "syscall").ok()?;
        let (_, address) = text.trim_end().rsplit_once(" 0x")?;
        u64::from_str_radix(address, 16).ok()
    }

    /// Saves the contents of `pages` before they are evicted. When such a page returns, the
    /// profiler compares the two versions to distinguish true from false sharing. To bound the
    /// cost, only the first few pages are saved, and only up to `EVICTED_MAX` in total.
    fn keep_for_profile(&mut self, pages: Pages) -> Result<()> {
        for address in pages.addresses().take(EVICTED_TOGETHER_MAX) {
            let page = Box::new(self.peek(address)?);
            if let Some(copies) = &mut self.evicted_copies
                && copies.len() < EVICTED_MAX
            {
                copies.insert(address, page);
            }
        }
        Ok(())
    }

    /// Passes `fault` to the recorder, if page accesses are being recorded.
    pub(super) fn record_fault(&mut self, fault: Fault) -> Result<()> {
        self.with_recorder(|recorder, shadow| recorder.on_fault(shadow, fault))
            .unwrap_or(Ok(()))
    }

    /// Starts to record `phase` on this node, if page accesses are being recorded.
    pub(super) fn begin_recorded_phase(&mut self, phase: u64) -> Result<()> {
        self.with_recorder(|recorder, shadow| recorder.begin_phase(shadow, phase))
            .unwrap_or(Ok(()))
    }

    /// Starts a new phase on all nodes, if page accesses are being recorded.
    pub(super) fn record_barrier(&self) -> Result<()> {
        match &self.recorder {
            Some(recorder) => recorder.record_barrier(),
            None => Ok(()),
        }
    }
}

/// Applies a userfaultfd request to `range`. The kernel rejects a request that spans several
/// mappings with `ENOENT`, so this function then repeats the request for each page.
fn apply_across_mappings(
    range: Range<u64>,
    request: impl Fn(Range<u64>) -> Result<(), Errno>,
) -> Result<(), Errno> {
    match request(range.clone()) {
        Err(Errno::NOENT) => {
            let mut pages = range.step_by(PAGE_BYTES as usize);
            pages.try_for_each(|page| request(page..page + PAGE_BYTES))
        }
        result => result,
    }
}

impl Frames for Shadow {
    type Error = Error;

    fn install(&mut self, range: Range<u64>, bytes: &[u8], access: Access) -> Result<()> {
        self.installed += bytes.len() as u64;
        let recorded =
            self.with_recorder(|it, shadow| it.install(shadow, range.start, bytes, access));
        recorded.unwrap_or_else(|| self.fill(range, bytes, access))
    }

    fn protect(&mut self, pages: Pages, access: Access) -> Result<()> {
        pages.ranges().try_for_each(|range| {
            let recorded =
                self.with_recorder(|it, shadow| it.protect(shadow, range.clone(), access));
            recorded.unwrap_or_else(|| self.set_access(range, access))
        })
    }

    /// Copies the cached `pages` from the in-memory file that backs the threads' memory, with one
    /// read for each range of consecutive pages.
    fn read(&mut self, pages: Pages) -> Result<Contents> {
        let mut bytes = vec![0; pages.bytes()];
        let mut offset = 0;
        for range in pages.ranges() {
            let length = (range.end - range.start) as usize;
            self.read_at(range.start, &mut bytes[offset..][..length])?;
            offset += length;
        }
        Ok(Contents::new(pages, bytes))
    }

    /// Frees `pages`, after copying some of them if a profile is being taken.
    fn evict(&mut self, pages: Pages) -> Result<()> {
        if self.evicted_copies.is_some() {
            self.keep_for_profile(pages)?;
        }
        if let Some(recorder) = &mut self.recorder {
            pages.ranges().for_each(|range| recorder.evict(range));
        }
        pages.ranges().try_for_each(|range| self.free(range))
    }

    fn mapping(&self, address: u64) -> Range<u64> {
        self.layout
            .find(address)
            .map_or(0..0, |it| it.range.clone())
    }
}

impl Drop for Shadow {
    fn drop(&mut self) {
        // Without its userfaultfd, the process would see zeros instead of absent pages.
        let _ = sys::kill(PID, SIGKILL);
    }
}
