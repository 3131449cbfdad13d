//! A worker's life: it waits until it is begun, runs the program, and meets the others in
//! [rounds](plurix_programs::rendezvous). A round that is a recovery line ends a phase of its team; in a later process the next
//! phase goes on from there.
//!
//! ```text
//!   absent ──woken, and begun──► runs ──barrier, end, WAIT_FOR_END──► in a round ──goes on──► runs, or absent
//!     ▲                                                                  │  ▲
//!     └──woken for a round ─────────────────────────────────────────────►┘  └── line: saved, phase ends, next phase
//! ```

#![allow(unsafe_code)]

use std::ffi::{c_char, c_int};
use std::ptr;

use plurix::team::{Consistency, Phase, Program as TeamProgram, RegionOptions, Setup, Worker};
use plurix::{Ptr, Result};
use plurix_programs::rendezvous::{
    AT_BARRIER, Arrival, HAS_FINISHED, IS_IDLE, WAITS_FOR_ALL, is_deadlocked,
};
use plurix_programs::{GLOBALS_BASE, Layout, MEMORY_BASE, SLOTS_MAX};

use crate::context;
use crate::malloc::FreeLists;
use crate::memory::{self, Control, SlotState, control, field_ptr};
use crate::thread_state::ThreadState;
use crate::{checkpoint, exit, locks, stack, stdio};

const PAGE_BYTES: usize = 4096;
/// Whoever compiles with a stack protector finds the same mark in each process.
const STACK_GUARD: u64 = 0x5f3c_a917_d24e_8600;

/// What the worker of this process knows of itself.
struct WorkerState {
    index: usize,
    /// While a phase runs.
    worker: *mut Worker<'static>,
    /// Where the program's stack is left while the library runs,
    program_sp: usize,
    /// and the other way round.
    runtime_sp: usize,
    /// What the program has left its stack for.
    arrival: Arrival,
    /// Workers that were created and cannot be had.
    missing_workers: usize,
    is_initialized: bool,
}

static STATE: ThreadState<WorkerState> = ThreadState::new(WorkerState {
    index: 0,
    worker: ptr::null_mut(),
    program_sp: 0,
    runtime_sp: 0,
    arrival: Arrival {
        kind: IS_IDLE,
        barrier: 0,
        count: 0,
        wants_checkpoint: 0,
    },
    missing_workers: 0,
    is_initialized: false,
});

/// The arguments of `main`, as this process has them.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Arguments {
    pub(crate) argc: c_int,
    pub(crate) argv: *const *const c_char,
}

// SAFETY: they stay as they are for the life of the process.
unsafe impl Sync for Arguments {}

// SAFETY: as above.
unsafe impl Send for Arguments {}

/// The program, as its team knows it.
pub(crate) struct CProgram {
    /// The job's number, and this process's worker slot.
    pub(crate) slot: (u64, usize),
    pub(crate) layout: Layout,
    pub(crate) memory: Ptr<[[u8; PAGE_BYTES]]>,
    /// Of what is allocated, and of what is shared.
    pub(crate) models: [Consistency; 2],
    /// Pages of variables that are not zero when the program begins.
    pub(crate) globals: Vec<(usize, Box<[u8; PAGE_BYTES]>)>,
    pub(crate) arguments: Arguments,
}

unsafe extern "C" {
    #[link_name = "__real_main"]
    fn main(argc: c_int, argv: *const *const c_char, environment: *const *const c_char) -> c_int;
}

/// Has the worker do something with others. Only the program's thread may call it.
pub(crate) fn with_worker<R>(f: impl FnOnce(&mut Worker<'_>) -> R) -> R {
    // SAFETY: only a number is read.
    let worker = unsafe { STATE.with(|state| state.worker) };
    assert!(
        !worker.is_null(),
        "the program runs within phases of its team"
    );
    // SAFETY: the phase that runs has lent it, and uses it only while the program's stack is left.
    f(unsafe { &mut *worker })
}

/// What came of something that is done with others; if it failed, the process ends.
pub(crate) fn or_exit<T>(result: Result<T>) -> T {
    result.unwrap_or_else(|error| exit::restart_after(&error))
}

/// Which worker this is.
pub(crate) fn index() -> usize {
    // SAFETY: only a number is read.
    unsafe { STATE.with(|state| state.index) }
}

/// The worker's own seat, once there is one.
pub(crate) fn slot_state() -> Option<*mut SlotState> {
    // SAFETY: only read.
    let is_initialized = unsafe { STATE.with(|state| state.is_initialized) };
    is_initialized.then(|| memory::layout().map(|layout| memory::slot_state(layout, index())))?
}

/// What the worker has to give out of an arena, once there is one.
pub(crate) fn free_lists(arena: usize) -> Option<*mut FreeLists> {
    slot_state().map(|slot| field_ptr!(slot, SlotState, free_lists[arena]))
}

/// A worker that the program has created cannot be had: there are no seats left. How many there should be is known when
/// the program next does something with others.
pub(crate) fn record_missing_worker() {
    // SAFETY: only a number is changed.
    unsafe { STATE.with(|state| state.missing_workers += 1) }
}

/// Has the program begin anew if it lacks workers.
#[inline]
pub(crate) fn restart_if_workers_missing() {
    // SAFETY: only a number is read.
    let missing_workers = unsafe { STATE.with(|state| state.missing_workers) };
    if missing_workers > 0 {
        exit::restart_with_more_workers(missing_workers);
    }
}

/// Leaves the program until this worker goes on: at a barrier of so many workers, for instance.
pub(crate) fn rendezvous(kind: u64, barrier: u64, count: u64) {
    restart_if_workers_missing();
    let wants_checkpoint = 0;
    // SAFETY: nothing else looks at it meanwhile.
    let (from, to) = unsafe {
        STATE.with(|state| {
            state.arrival = Arrival {
                kind,
                barrier,
                count,
                wants_checkpoint,
            };
            (&raw mut state.program_sp, state.runtime_sp)
        })
    };
    // SAFETY: the library has left its stack to run the program. What is on this one from here on are numbers and
    // addresses of the program's code: another process can go on with it.
    unsafe { context::switch(from, to) };
}

impl TeamProgram for CProgram {
    type Data = u64;
    type Output = u64;

    fn setup(&self, setup: &mut Setup<'_, '_>) -> Result<u64> {
        let (tx, (number, slot)) = (setup.transaction()?, self.slot);
        if !plurix_programs::is_registered(tx, number, slot)? {
            return Err(tx.abort("this worker was declared failed, or its job has ended"));
        }
        let [malloc_options, shared_options] = self
            .models
            .map(|model| RegionOptions::default().consistency(model));
        let globals = memory::globals();
        if !globals.is_empty() {
            setup.adopt(self.pages(globals), &malloc_options)?;
        }
        setup.adopt(
            self.pages(MEMORY_BASE..self.layout.shared_arena().start),
            &malloc_options,
        )?;
        setup.adopt(self.pages(self.layout.shared_arena()), &shared_options)?;
        Ok(0)
    }

    fn phase(&self, worker: &mut Worker<'_>, _: &u64, phase: u64) -> Result<Phase<u64>> {
        let index = worker.index();
        let worker = ptr::from_mut(worker).cast::<Worker<'static>>();
        // SAFETY: this thread runs the program, and is here.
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
                // SAFETY: the phase was lent the worker, and the program does not run yet.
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

/// Where a worker is between two things that it does.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Status {
    Running,
    Waiting(Arrival),
}

const IDLE: Status = Status::Waiting(Arrival {
    kind: IS_IDLE,
    barrier: 0,
    count: 0,
    wants_checkpoint: 0,
});

impl CProgram {
    /// The part of the heap behind a range of addresses.
    fn pages(&self, addresses: std::ops::Range<usize>) -> Ptr<[[u8; PAGE_BYTES]]> {
        let [first, end] =
            [addresses.start, addresses.end].map(|at| (at - GLOBALS_BASE) / PAGE_BYTES);
        let pages = self.memory.range(first..end);
        pages.expect("the memory is as long as its layout")
    }

    /// Begins, or goes on where a recovery line has left the worker.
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
            // SAFETY: nobody runs on the first worker's stack here.
            unsafe { checkpoint::restore_stack(self.layout, 0) };
        }
        // SAFETY: this thread is the worker's, and runs on another stack.
        let program_sp = unsafe { checkpoint::restore(self.layout, index) };
        // SAFETY: only a number is changed.
        unsafe { STATE.with(|state| state.program_sp = program_sp) };
        self.saved_status(index)
    }

    /// Gives the first worker the program's variables, as this process had them, and `main`.
    fn start_main(&self) -> Status {
        for (address, bytes) in &self.globals {
            // SAFETY: the page is one of the program's variables, and mapped.
            unsafe { memory::copy(bytes.as_ptr().expose_provenance(), *address, PAGE_BYTES) };
        }
        // SAFETY: the program's memory is mapped, and no other worker has begun.
        unsafe { memory::set(field_ptr!(control(), Control, is_active[0]), 1) };
        let slot = memory::slot_state(self.layout, 0);
        // SAFETY: the seat is the first worker's, whose thread this is.
        unsafe { checkpoint::init_random(slot) };
        let (top, argv) = self.arguments.write_to(stack::addresses(0).end);
        // SAFETY: the stack is new.
        let program_sp = unsafe { context::init_stack(top, run_main, argv) };
        // SAFETY: only a number is changed.
        unsafe { STATE.with(|state| state.program_sp = program_sp) };
        Status::Running
    }

    fn saved_status(&self, index: usize) -> Status {
        let slot = memory::slot_state(self.layout, index);
        // SAFETY: the seat is the worker's own.
        let [kind, barrier, count] = unsafe { memory::get(field_ptr!(slot, SlotState, status)) };
        match kind {
            0 => Status::Running,
            kind => Status::Waiting(Arrival {
                kind,
                barrier,
                count,
                wants_checkpoint: 0,
            }),
        }
    }

    /// Lives until a round becomes a recovery line.
    fn run_until_checkpoint(
        &self,
        index: usize,
        worker: *mut Worker<'static>,
        mut status: Status,
    ) -> Result<()> {
        let slot = memory::slot_state(self.layout, index);
        loop {
            if status == Status::Running {
                let (from, to) = {
                    // SAFETY: nothing else looks at it meanwhile.
                    unsafe { STATE.with(|state| (&raw mut state.runtime_sp, state.program_sp)) }
                };
                // SAFETY: the program's stack was left, or is new; it leaves itself by `rendezvous`.
                unsafe { context::switch(from, to) };
                // SAFETY: as above.
                status = Status::Waiting(unsafe { STATE.with(|state| state.arrival) });
            }
            // SAFETY: the phase was lent the worker, and the program does not run now.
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

    /// What follows a round for a worker.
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
                // SAFETY: no other worker runs, and the program's memory is mapped.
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

    /// Prepares for a line, in which this worker is at `place`.
    fn save(&self, index: usize, slot: *mut SlotState, status: Status) {
        if index == 0 {
            // SAFETY: the program's memory is mapped, and the first worker alone writes that.
            unsafe { memory::set(field_ptr!(control(), Control, has_checkpoint), 1) };
        }
        let words = match status {
            Status::Running => [0; 3],
            Status::Waiting(arrival) => [arrival.kind, arrival.barrier, arrival.count],
        };
        // SAFETY: the seat is the worker's own.
        unsafe { memory::set(field_ptr!(slot, SlotState, status), words) };
        // SAFETY: only a number is read.
        let program_sp = unsafe { STATE.with(|state| state.program_sp) };
        locks::save(slot);
        if program_sp != 0 {
            // SAFETY: this thread is the worker's, and has left the program's stack there.
            unsafe { checkpoint::save(self.layout, index, program_sp) };
        }
    }

    /// Waits until somebody wakes this worker; begins what it was given, or returns `false` if it is wanted in a round.
    fn wait_for_start(&self, worker: &mut Worker<'_>, slot: *mut SlotState) -> Result<bool> {
        let index = worker.index();
        // SAFETY: the seat is the worker's own.
        let wakeups = unsafe { memory::get(field_ptr!(slot, SlotState, wakeups)) } + 1;
        worker.wait_flag(memory::wakeup_flag(index), wakeups)?;
        // SAFETY: as above.
        unsafe { memory::set(field_ptr!(slot, SlotState, wakeups), wakeups) };
        // SAFETY: the program's memory is mapped.
        let starts = unsafe { memory::get(field_ptr!(control(), Control, starts[index])) };
        // SAFETY: the seat is the worker's own.
        if unsafe { memory::get(field_ptr!(slot, SlotState, starts)) } == starts {
            return Ok(false);
        }
        // SAFETY: as above.
        unsafe { memory::set(field_ptr!(slot, SlotState, starts), starts) };
        // SAFETY: the seat is the worker's own, whose thread this is.
        unsafe { checkpoint::init_random(slot) };
        // SAFETY: nobody runs on the first worker's stack here.
        unsafe { checkpoint::restore_stack(self.layout, 0) };
        // SAFETY: the worker runs nothing, so that its stack is nobody's.
        let program_sp =
            unsafe { context::init_stack(stack::addresses(index).end, run_worker, index) };
        // SAFETY: only a number is changed.
        unsafe { STATE.with(|state| state.program_sp = program_sp) };
        Ok(true)
    }

    /// Asks workers to the next round that nobody has begun.
    fn wake_idle_workers(&self, worker: &mut Worker<'_>) -> Result<()> {
        let is_idle = |slot: &usize| {
            // SAFETY: the program's memory is mapped.
            unsafe { memory::get(field_ptr!(control(), Control, is_active[*slot])) == 0 }
        };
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

/// Counts that a worker is woken once more, under the lock; returns what its flag is to be raised to.
fn count_wakeup(slot: usize) -> u64 {
    let counter = field_ptr!(control(), Control, wakeups[slot]);
    // SAFETY: as above.
    let wakeups = unsafe { memory::get(counter) } + 1;
    // SAFETY: as above.
    unsafe { memory::set(counter, wakeups) };
    wakeups
}

/// Begins another worker with `function(argument)`; returns whether there is one that is free.
pub(crate) fn create(function: usize, argument: usize) -> bool {
    let Some(layout) = memory::layout() else {
        return false;
    };
    let marker = 0_u64;
    // SAFETY: this thread runs the program, and what is below belongs to this function alone.
    unsafe { checkpoint::save_stack(layout, index(), (&raw const marker).expose_provenance()) };
    stdio::publish_if_buffered();
    with_worker(|worker| {
        or_exit(worker.acquire(Control::LOCK));
        let is_free = |slot: &usize| {
            // SAFETY: the program's memory is mapped.
            unsafe { memory::get(field_ptr!(control(), Control, is_active[*slot])) == 0 }
        };
        let free = (1..layout.workers).find(is_free);
        let wakeups = free.map(|slot| {
            // SAFETY: the program's memory is mapped, and whoever has the lock alone changes it.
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
    // SAFETY: `write_to` has left them there.
    let MainArguments {
        argc,
        argv,
        environment,
    } = unsafe { arguments.read() };
    // SAFETY: the C library looks for variables there.
    unsafe { libc::environ = environment.cast_mut().cast() };
    // SAFETY: these are what `main` is called with.
    let code = unsafe { main(argc as c_int, argv, environment) };
    // SAFETY: the program ends as if `main` had returned.
    unsafe { libc::exit(code) }
}

extern "C" fn run_worker(index: usize) -> ! {
    // SAFETY: the program's memory is mapped.
    let function = unsafe { memory::get(field_ptr!(control(), Control, function[index])) } as usize;
    // SAFETY: as above.
    let argument = unsafe { memory::get(field_ptr!(control(), Control, argument[index])) } as usize;
    // SAFETY: it is what the program has given, an address of its code.
    let function = unsafe { std::mem::transmute::<usize, extern "C" fn(usize)>(function) };
    function(argument);
    loop {
        rendezvous(HAS_FINISHED, 0, 0);
    }
}

/// Tells who waits for what.
fn describe_deadlock(arrivals: &[Arrival]) -> String {
    let mut text = String::from("all workers wait, and none can go on:");
    for (index, arrival) in arrivals.iter().enumerate().take(SLOTS_MAX) {
        text += &match arrival.kind {
            AT_BARRIER => format!(
                "\n  worker {index} is at a barrier for {} workers",
                arrival.count
            ),
            WAITS_FOR_ALL => format!("\n  worker {index} waits until the others have ended"),
            HAS_FINISHED => format!("\n  worker {index} has ended"),
            _ => format!("\n  worker {index} was not created"),
        };
    }
    text
}

/// Gives this thread the mark that functions with a protected stack look for.
fn set_stack_guard() {
    // SAFETY: x86-64 has it there (System V ABI of Linux); no function that has looked at it returns later.
    unsafe {
        std::arch::asm!("mov fs:[0x28], {}", in(reg) STACK_GUARD, options(nostack, preserves_flags));
    }
}

/// The arguments of `main`, as they are on its stack.
#[repr(C)]
struct MainArguments {
    argc: usize,
    argv: *const *const c_char,
    environment: *const *const c_char,
}

impl Arguments {
    /// Writes them below `top`, where they have the same address in each process; returns where the stack can begin, and
    /// where they are.
    fn write_to(self, top: usize) -> (usize, usize) {
        let mut at = top;
        let mut push = |bytes: &[u8], align: usize| {
            at = (at - bytes.len()) & !(align - 1);
            // SAFETY: the stack is mapped, nobody uses it, and it has room for what the kernel had room for.
            unsafe { memory::copy(bytes.as_ptr().expose_provenance(), at, bytes.len()) };
            at
        };
        // SAFETY: the C library has it as the kernel gave it, with a null at the end.
        let environment = unsafe { libc::environ }
            .cast::<*const c_char>()
            .cast_const();
        let mut lists = [self.argv, environment].map(|list| {
            let mut copied = Vec::new();
            let mut next = list;
            // SAFETY: the list ends with a null.
            while let Some(text) = ptr::NonNull::new(unsafe { next.read() }.cast_mut()) {
                // SAFETY: it is a text that ends with a zero.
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
