//! The run loop of a worker.
//!
//! A worker is idle until the program starts it. It then runs the program, and synchronizes with
//! the other workers at each [rendezvous](plurix_jobs::rendezvous). A rendezvous that takes a
//! checkpoint ends a phase of the team, so after a failure a new process resumes with the next
//! phase.
//!
//! ```text
//!   idle ──started──► running ──barrier, exit, WAIT_FOR_END──► rendezvous ──► running or idle
//!     │                                                         ▲ │  ▲
//!     └──woken only to attend ──────────────────────────────────┘ └──┘ checkpoint: save state,
//!                                                                      start the next phase
//! ```

#![allow(unsafe_code)]

use std::ffi::{c_char, c_int};
use std::ptr;

use plurix::team::{Consistency, Phase, Program as TeamProgram, RegionOptions, Setup, Worker};
use plurix::{Ptr, Result};
use plurix_jobs::rendezvous::{
    AT_BARRIER, Arrival, HAS_FINISHED, IS_IDLE, WAITS_FOR_ALL, is_deadlocked,
};
use plurix_jobs::{GLOBALS_BASE, Layout, MEMORY_BASE, SLOTS_MAX};

use crate::context;
use crate::malloc::FreeLists;
use crate::memory::{self, Control, SlotState, control, field_ptr};
use crate::thread_state::ThreadState;
use crate::{checkpoint, exit, locks, stack, stdio};

const PAGE_BYTES: usize = 4096;
/// The stack protector value. It is the same in every process, so that restored stack frames pass
/// their checks.
const STACK_GUARD: u64 = 0x5f3c_a917_d24e_8600;

/// The process-local state of this worker.
struct WorkerState {
    index: usize,
    /// The team worker. Valid only while a phase runs.
    worker: *mut Worker<'static>,
    /// Saved stack pointer of the program, while the runtime runs.
    program_sp: usize,
    /// Saved stack pointer of the runtime, while the program runs.
    runtime_sp: usize,
    /// The reason why the program last switched to the runtime.
    arrival: Arrival,
    /// Number of workers that the program created but that found no free slot.
    missing_workers: usize,
    is_initialized: bool,
}

static STATE: ThreadState<WorkerState> = ThreadState::new(WorkerState {
    index: 0,
    worker: ptr::null_mut(),
    program_sp: 0,
    runtime_sp: 0,
    arrival: Arrival::new(IS_IDLE, 0, 0),
    missing_workers: 0,
    is_initialized: false,
});

/// The arguments of `main` that this process was started with.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Arguments {
    pub(crate) argc: c_int,
    pub(crate) argv: *const *const c_char,
}

// SAFETY: the arguments are never modified, and live as long as the process.
unsafe impl Sync for Arguments {}

// SAFETY: as above.
unsafe impl Send for Arguments {}

/// Adapter that runs the C program as a team program.
pub(crate) struct CProgram {
    /// The job's number, and this process's worker slot.
    pub(crate) slot: (u64, usize),
    pub(crate) layout: Layout,
    pub(crate) memory: Ptr<[[u8; PAGE_BYTES]]>,
    /// Consistency models of the `malloc` arena (and global variables), and of the shared arena.
    pub(crate) models: [Consistency; 2],
    /// Address and contents of each page of global variables that is non-zero at startup.
    pub(crate) globals: Vec<(usize, Box<[u8; PAGE_BYTES]>)>,
    pub(crate) arguments: Arguments,
}

unsafe extern "C" {
    #[link_name = "__real_main"]
    fn main(argc: c_int, argv: *const *const c_char, environment: *const *const c_char) -> c_int;
}

/// Calls `f` with the team worker. Must only be called on the program's thread.
pub(crate) fn with_worker<R>(f: impl FnOnce(&mut Worker<'_>) -> R) -> R {
    // SAFETY: this is the program's thread, and the closure only reads a field.
    let worker = unsafe { STATE.with(|state| state.worker) };
    assert!(
        !worker.is_null(),
        "the team worker was used outside a phase"
    );
    // SAFETY: the running phase borrows the worker, and uses it only while the program is
    // suspended.
    f(unsafe { &mut *worker })
}

/// Unwraps the result of a team operation, or exits the process on error.
pub(crate) fn or_exit<T>(result: Result<T>) -> T {
    result.unwrap_or_else(|error| exit::restart_after(&error))
}

/// Returns the index of this worker.
pub(crate) fn index() -> usize {
    // SAFETY: the closure only reads a field.
    unsafe { STATE.with(|state| state.index) }
}

/// Returns this worker's slot state, or `None` before the first phase.
pub(crate) fn slot_state() -> Option<*mut SlotState> {
    // SAFETY: the closure only reads a field.
    let is_initialized = unsafe { STATE.with(|state| state.is_initialized) };
    is_initialized.then(|| memory::layout().map(|layout| memory::slot_state(layout, index())))?
}

/// Returns this worker's free lists for `arena`, or `None` before the first phase.
pub(crate) fn free_lists(arena: usize) -> Option<*mut FreeLists> {
    slot_state().map(|slot| field_ptr!(slot, SlotState, free_lists[arena]))
}

/// Records that the program created a worker while no slot was free. The job restarts with more
/// slots at the next synchronization, when the total number of workers is known.
pub(crate) fn record_missing_worker() {
    // SAFETY: the closure only updates a field.
    unsafe { STATE.with(|state| state.missing_workers += 1) }
}

/// Restarts the job with more slots if the program has created workers that did not get one.
#[inline]
pub(crate) fn restart_if_workers_missing() {
    // SAFETY: the closure only reads a field.
    let missing_workers = unsafe { STATE.with(|state| state.missing_workers) };
    if missing_workers > 0 {
        exit::restart_with_more_workers(missing_workers);
    }
}

/// Suspends the program until a rendezvous releases this worker, for example from a barrier of
/// `count` workers.
pub(crate) fn rendezvous(kind: u64, barrier: u64, count: u64) {
    restart_if_workers_missing();
    // SAFETY: no other reference to the state exists during the closure.
    let (from, to) = unsafe {
        STATE.with(|state| {
            state.arrival = Arrival::new(kind, barrier, count);
            (&raw mut state.program_sp, state.runtime_sp)
        })
    };
    // SAFETY: the runtime suspended its stack to run the program. From here on, this stack holds
    // only plain values and addresses of the program's code, so another process can resume it.
    unsafe { context::switch(from, to) };
}

impl TeamProgram for CProgram {
    type Data = u64;
    type Output = u64;

    fn setup(&self, setup: &mut Setup<'_, '_>) -> Result<u64> {
        let (tx, (number, slot)) = (setup.transaction()?, self.slot);
        if !plurix_jobs::is_registered(tx, number, slot)? {
            return Err(tx.abort("this worker was declared failed, or its job has ended"));
        }
        let [malloc_options, shared_options] = self
            .models
            .map(|model| RegionOptions::default().consistency(model));
        let globals = memory::globals();
        if !globals.is_empty() {
            setup.adopt(self.pages(globals), &malloc_options)?;
        }
        let below_shared_arena = MEMORY_BASE..self.layout.shared_arena().start;
        setup.adopt(self.pages(below_shared_arena), &malloc_options)?;
        setup.adopt(self.pages(self.layout.shared_arena()), &shared_options)?;
        Ok(0)
    }

    fn phase(&self, worker: &mut Worker<'_>, _: &u64, phase: u64) -> Result<Phase<u64>> {
        let index = worker.index();
        let worker = ptr::from_mut(worker).cast::<Worker<'static>>();
        // SAFETY: this is the program's thread, and the program is not running.
        let is_initialized = unsafe {
            STATE.with(|state| {
                (state.worker, state.index) = (worker, index);
                std::mem::replace(&mut state.is_initialized, true)
            })
        };
        let status = match is_initialized {
            true => self.saved_status(index),
            false => {
                let status = self.initialize(index, phase);
                // SAFETY: this phase borrows the worker, and the program has not started yet.
                let worker = unsafe { &mut *worker };
                locks::restore(worker, self.layout)?;
                worker.barrier()?;
                status
            }
        };
        self.run_until_checkpoint(index, worker, status)?;
        Ok(Phase::Continue)
    }
}

/// Whether a worker is running the program, or waiting for a rendezvous.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Status {
    Running,
    Waiting(Arrival),
}

const IDLE: Status = Status::Waiting(Arrival::new(IS_IDLE, 0, 0));

impl CProgram {
    /// Returns the heap pages that back a range of the program's addresses.
    fn pages(&self, addresses: std::ops::Range<usize>) -> Ptr<[[u8; PAGE_BYTES]]> {
        let [first, end] =
            [addresses.start, addresses.end].map(|at| (at - GLOBALS_BASE) / PAGE_BYTES);
        let pages = self.memory.range(first..end);
        pages.expect("the job's memory covers its layout")
    }

    /// Sets up the worker in a new process: from the start in phase 0, and otherwise from the
    /// checkpoint.
    fn initialize(&self, index: usize, phase: u64) -> Status {
        set_stack_guard();
        for slot in [0, index].iter().take(1 + usize::from(index > 0)) {
            if let Err(error) = stack::map(*slot) {
                exit::fatal(&format!("cannot map a stack: {error}"));
            }
        }
        if phase == 0 {
            return match index {
                0 => self.start_main(),
                _ => IDLE,
            };
        }
        if index > 0 {
            // SAFETY: no thread of this process runs on worker 0's stack.
            unsafe { checkpoint::restore_stack(self.layout, 0) };
        }
        // SAFETY: this is the program's thread, and it is running on the runtime's stack.
        let program_sp = unsafe { checkpoint::restore(self.layout, index) };
        // SAFETY: the closure only updates a field.
        unsafe { STATE.with(|state| state.program_sp = program_sp) };
        self.saved_status(index)
    }

    /// On worker 0, writes the initial global variables to the job's memory and prepares to call
    /// `main`.
    fn start_main(&self) -> Status {
        for (address, bytes) in &self.globals {
            // SAFETY: the page belongs to the program's global variables, which are mapped.
            unsafe { memory::copy(bytes.as_ptr().expose_provenance(), *address, PAGE_BYTES) };
        }
        // SAFETY: the job's memory is mapped, and no other worker has started.
        unsafe { memory::set(field_ptr!(control(), Control, is_active[0]), 1) };
        let slot = memory::slot_state(self.layout, 0);
        // SAFETY: the slot belongs to worker 0, and this is its thread.
        unsafe { checkpoint::init_random(slot) };
        let (top, argv) = self.arguments.write_to(stack::addresses(0).end);
        // SAFETY: the stack is unused.
        let program_sp = unsafe { context::init_stack(top, run_main, argv) };
        // SAFETY: the closure only updates a field.
        unsafe { STATE.with(|state| state.program_sp = program_sp) };
        Status::Running
    }

    fn saved_status(&self, index: usize) -> Status {
        let slot = memory::slot_state(self.layout, index);
        // SAFETY: the slot state belongs to this worker.
        let [kind, barrier, count] = unsafe { memory::get(field_ptr!(slot, SlotState, status)) };
        match kind {
            0 => Status::Running,
            kind => Status::Waiting(Arrival::new(kind, barrier, count)),
        }
    }

    /// Runs the program and attends every rendezvous, until one of them takes a checkpoint.
    fn run_until_checkpoint(
        &self,
        index: usize,
        worker: *mut Worker<'static>,
        mut status: Status,
    ) -> Result<()> {
        let slot = memory::slot_state(self.layout, index);
        loop {
            if status == Status::Running {
                // SAFETY: no other reference to the state exists during the closure.
                let (from, to) =
                    unsafe { STATE.with(|state| (&raw mut state.runtime_sp, state.program_sp)) };
                // SAFETY: the program's stack is suspended or new. It switches back in
                // `rendezvous`.
                unsafe { context::switch(from, to) };
                // SAFETY: no other reference to the state exists during the closure.
                status = Status::Waiting(unsafe { STATE.with(|state| state.arrival) });
            }
            // SAFETY: this phase borrows the worker, and the program is suspended.
            let worker = unsafe { &mut *worker };
            if status == IDLE && self.wait_for_start(worker, slot)? {
                status = Status::Running;
                continue;
            }
            stdio::publish(worker, slot);
            if index == 0 {
                self.wake_idle_workers(worker)?;
            }
            let Status::Waiting(mut arrival) = status else {
                continue;
            };
            arrival.wants_checkpoint = u64::from(worker.checkpoint_due());
            let arrivals = worker.gather(arrival)?;
            status = self.next_status(&arrival, &arrivals);
            if arrivals[0].wants_checkpoint != 0 {
                self.save(index, slot, status);
                return Ok(());
            }
        }
    }

    /// Returns this worker's status after a rendezvous. Fails the job if the workers are
    /// deadlocked.
    fn next_status(&self, arrival: &Arrival, arrivals: &[Arrival]) -> Status {
        if is_deadlocked(arrivals) {
            exit::finish_job(1, Some(&describe_deadlock(arrivals)));
        }
        if !arrival.can_proceed(arrivals) {
            return Status::Waiting(*arrival);
        }
        match arrival.kind {
            AT_BARRIER => Status::Running,
            WAITS_FOR_ALL => {
                // SAFETY: no other worker is running, and the job's memory is mapped.
                unsafe { memory::set(field_ptr!(control(), Control, main_is_waiting), 0) };
                for slot in 1..self.layout.workers {
                    // SAFETY: as above.
                    unsafe { memory::set(field_ptr!(control(), Control, is_active[slot]), 0) };
                }
                Status::Running
            }
            _ => IDLE,
        }
    }

    /// Saves the worker's status, locks and stack for a checkpoint.
    fn save(&self, index: usize, slot: *mut SlotState, status: Status) {
        if index == 0 {
            // SAFETY: the job's memory is mapped, and only worker 0 writes this field.
            unsafe { memory::set(field_ptr!(control(), Control, has_checkpoint), 1) };
        }
        let words = match status {
            Status::Running => [0; 3],
            Status::Waiting(arrival) => [arrival.kind, arrival.barrier, arrival.count],
        };
        // SAFETY: the slot state belongs to this worker.
        unsafe { memory::set(field_ptr!(slot, SlotState, status), words) };
        // SAFETY: the closure only reads a field.
        let program_sp = unsafe { STATE.with(|state| state.program_sp) };
        locks::save(slot);
        if program_sp != 0 {
            // SAFETY: this is the program's thread, and its stack is suspended at `program_sp`.
            unsafe { checkpoint::save(self.layout, index, program_sp) };
        }
    }

    /// Blocks until this idle worker is woken. Returns `true` if it was given a function to run,
    /// and `false` if it only has to attend a rendezvous.
    fn wait_for_start(&self, worker: &mut Worker<'_>, slot: *mut SlotState) -> Result<bool> {
        let index = worker.index();
        // SAFETY: the slot state belongs to this worker.
        let wakeups = unsafe { memory::get(field_ptr!(slot, SlotState, wakeups)) } + 1;
        worker.wait_flag(memory::wakeup_flag(index), wakeups)?;
        // SAFETY: as above.
        unsafe { memory::set(field_ptr!(slot, SlotState, wakeups), wakeups) };
        // SAFETY: the job's memory is mapped.
        let starts = unsafe { memory::get(field_ptr!(control(), Control, starts[index])) };
        // SAFETY: the slot state belongs to this worker.
        if unsafe { memory::get(field_ptr!(slot, SlotState, starts)) } == starts {
            return Ok(false);
        }
        // SAFETY: as above.
        unsafe { memory::set(field_ptr!(slot, SlotState, starts), starts) };
        // SAFETY: the slot belongs to this worker, and this is its thread.
        unsafe { checkpoint::init_random(slot) };
        // SAFETY: no thread of this process runs on worker 0's stack.
        unsafe { checkpoint::restore_stack(self.layout, 0) };
        // SAFETY: the worker is idle, so its stack is unused.
        let program_sp =
            unsafe { context::init_stack(stack::addresses(index).end, run_worker, index) };
        // SAFETY: the closure only updates a field.
        unsafe { STATE.with(|state| state.program_sp = program_sp) };
        Ok(true)
    }

    /// Wakes the idle workers, so that they attend the next rendezvous.
    fn wake_idle_workers(&self, worker: &mut Worker<'_>) -> Result<()> {
        if !(1..self.layout.workers).any(|slot| is_idle(&slot)) {
            return Ok(());
        }
        worker.acquire(Control::LOCK)?;
        let idle: Vec<usize> = (1..self.layout.workers).filter(is_idle).collect();
        let wakeups: Vec<u64> = idle.iter().map(|slot| count_wakeup(*slot)).collect();
        worker.release(Control::LOCK);
        for (slot, wakeups) in idle.into_iter().zip(wakeups) {
            worker.set_flag(memory::wakeup_flag(slot), wakeups)?;
        }
        Ok(())
    }
}

/// Returns whether the worker in `slot` was never started, or has been joined.
fn is_idle(slot: &usize) -> bool {
    // SAFETY: the job's memory is mapped.
    unsafe { memory::get(field_ptr!(control(), Control, is_active[*slot])) == 0 }
}

/// Increments a worker's wake-up count, and returns the value to set its flag to. The caller must
/// hold [`Control::LOCK`].
fn count_wakeup(slot: usize) -> u64 {
    let counter = field_ptr!(control(), Control, wakeups[slot]);
    // SAFETY: the job's memory is mapped, and the caller holds the lock.
    let wakeups = unsafe { memory::get(counter) } + 1;
    // SAFETY: as above.
    unsafe { memory::set(counter, wakeups) };
    wakeups
}

/// Starts `function(argument)` on an idle worker. Returns `false` if there is none.
pub(crate) fn create(function: usize, argument: usize) -> bool {
    let Some(layout) = memory::layout() else {
        return false;
    };
    let marker = 0_u64;
    // SAFETY: this is the program's thread, and the stack below `marker` belongs to this function.
    unsafe { checkpoint::save_stack(layout, index(), (&raw const marker).expose_provenance()) };
    stdio::publish_if_buffered();
    with_worker(|worker| {
        or_exit(worker.acquire(Control::LOCK));
        let free = (1..layout.workers).find(is_idle);
        let wakeups = free.map(|slot| {
            // SAFETY: the job's memory is mapped, and only the lock holder modifies the control
            // block.
            let control = unsafe { &mut *control() };
            control.is_active[slot] = 1;
            control.starts[slot] += 1;
            control.function[slot] = function as u64;
            control.argument[slot] = argument as u64;
            count_wakeup(slot)
        });
        worker.release(Control::LOCK);
        if let (Some(slot), Some(wakeups)) = (free, wakeups) {
            or_exit(worker.set_flag(memory::wakeup_flag(slot), wakeups));
        }
        free.is_some()
    })
}

extern "C" fn run_main(argv: usize) -> ! {
    let arguments = ptr::with_exposed_provenance::<MainArguments>(argv);
    // SAFETY: `write_to` stored the arguments at this address.
    let MainArguments {
        argc,
        argv,
        environment,
    } = unsafe { arguments.read() };
    // SAFETY: `environ` is where the C library looks up environment variables.
    unsafe { libc::environ = environment.cast_mut().cast() };
    // SAFETY: these are valid arguments for `main`.
    let code = unsafe { main(argc as c_int, argv, environment) };
    // SAFETY: calling `exit` is equivalent to returning from `main`.
    unsafe { libc::exit(code) }
}

extern "C" fn run_worker(index: usize) -> ! {
    // SAFETY: the job's memory is mapped.
    let function = unsafe { memory::get(field_ptr!(control(), Control, function[index])) } as usize;
    // SAFETY: as above.
    let argument = unsafe { memory::get(field_ptr!(control(), Control, argument[index])) } as usize;
    // SAFETY: the value is a function pointer that the program passed to `create`.
    let function = unsafe { std::mem::transmute::<usize, extern "C" fn(usize)>(function) };
    function(argument);
    loop {
        rendezvous(HAS_FINISHED, 0, 0);
    }
}

/// Returns a deadlock message that lists what each worker is waiting for.
fn describe_deadlock(arrivals: &[Arrival]) -> String {
    let mut text = String::from("deadlock: all workers are waiting:");
    for (index, arrival) in arrivals.iter().enumerate().take(SLOTS_MAX) {
        text += &match arrival.kind {
            AT_BARRIER => format!(
                "\n  worker {index} is at a barrier for {} workers",
                arrival.count
            ),
            WAITS_FOR_ALL => format!("\n  worker {index} is waiting for the others to finish"),
            HAS_FINISHED => format!("\n  worker {index} has finished"),
            _ => format!("\n  worker {index} was not created"),
        };
    }
    text
}

/// Sets this thread's stack protector value to [`STACK_GUARD`].
fn set_stack_guard() {
    // SAFETY: on x86-64 Linux the value is at `fs:0x28`. No function that has read the old value
    // returns after this point.
    unsafe {
        std::arch::asm!("mov fs:[0x28], {}", in(reg) STACK_GUARD, options(nostack, preserves_flags));
    }
}

/// The arguments of `main`, as stored at the top of worker 0's stack.
#[repr(C)]
struct MainArguments {
    argc: usize,
    argv: *const *const c_char,
    environment: *const *const c_char,
}

impl Arguments {
    /// Copies the arguments and the environment below `top`, where they have the same address in
    /// every process. Returns the new top of the stack and the address of the [`MainArguments`].
    fn write_to(self, top: usize) -> (usize, usize) {
        let mut at = top;
        let mut push = |bytes: &[u8], align: usize| {
            at = (at - bytes.len()) & !(align - 1);
            // SAFETY: the stack is mapped and unused, and is larger than the kernel's limit for
            // arguments.
            unsafe { memory::copy(bytes.as_ptr().expose_provenance(), at, bytes.len()) };
            at
        };
        // SAFETY: `environ` is still the null-terminated array that the kernel provided.
        let environment = unsafe { libc::environ }
            .cast::<*const c_char>()
            .cast_const();
        let mut lists = [self.argv, environment].map(|list| {
            let mut copied = Vec::new();
            let mut next = list;
            // SAFETY: the array is null-terminated.
            while let Some(text) = ptr::NonNull::new(unsafe { next.read() }.cast_mut()) {
                // SAFETY: each element is a NUL-terminated string.
                let text = unsafe { std::ffi::CStr::from_ptr(text.as_ptr()) };
                copied.push(push(text.to_bytes_with_nul(), 1));
                next = next.wrapping_add(1);
            }
            copied.push(0);
            copied
        });
        let mut list = |list: &mut Vec<usize>| {
            let bytes: Vec<u8> = list.iter().flat_map(|text| text.to_ne_bytes()).collect();
            push(&bytes, 8)
        };
        let [argv, environment] = lists.each_mut().map(&mut list);
        let words = [self.argc as usize, argv, environment];
        let bytes: Vec<u8> = words.iter().flat_map(|word| word.to_ne_bytes()).collect();
        let written = push(&bytes, 8);
        (written & !15, written)
    }
}
