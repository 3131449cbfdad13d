//! A worker's life: it waits until it is begun, runs the program, and meets the others in
//! [rounds](plurix_programs::rounds). A round that is a recovery line ends a phase of its team; in a later process the next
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

use plurix::team::{Consistency, Program as TeamProgram, RegionOptions, Setup, Turn, Worker};
use plurix::{Ptr, Result};
use plurix_programs::rounds::{AT_BARRIER, AWAITS_ALL, HAS_ENDED, IS_ABSENT, Vote, is_stuck};
use plurix_programs::{GLOBALS, Layout, MEMORY, SEATS_MAX};

use crate::arena::Lists;
use crate::context;
use crate::memory::{self, Control, Seat, at, control};
use crate::own::Own;
use crate::{console, ending, image, locks, stack};

const PAGE_BYTES: usize = 4096;
/// Whoever compiles with a stack protector finds the same mark in each process.
const STACK_MARK: u64 = 0x5f3c_a917_d24e_8600;

/// What the worker of this process knows of itself.
struct Life {
    index: usize,
    /// While a phase runs.
    worker: *mut Worker<'static>,
    /// Where the program's stack is left while the library runs,
    program: usize,
    /// and the other way round.
    library: usize,
    /// What the program has left its stack for.
    asks: Vote,
    /// Workers that were created and cannot be had.
    lacking: usize,
    has_begun: bool,
}

static LIFE: Own<Life> = Own::new(Life {
    index: 0,
    worker: ptr::null_mut(),
    program: 0,
    library: 0,
    asks: Vote {
        kind: IS_ABSENT,
        name: 0,
        count: 0,
        is_line: 0,
    },
    lacking: 0,
    has_begun: false,
});

/// The arguments of `main`, as this process has them.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Arguments {
    pub(crate) count: c_int,
    pub(crate) texts: *const *const c_char,
}

// SAFETY: they stay as they are for the life of the process.
unsafe impl Sync for Arguments {}

// SAFETY: as above.
unsafe impl Send for Arguments {}

/// The program, as its team knows it.
pub(crate) struct Guest {
    /// The job's number, and this process's worker slot.
    pub(crate) slot: (u64, usize),
    pub(crate) layout: Layout,
    pub(crate) memory: Ptr<[[u8; PAGE_BYTES]]>,
    /// Of what is allocated, and of what is shared.
    pub(crate) models: [Consistency; 2],
    /// Pages of variables that are not zero when the program begins.
    pub(crate) variables: Vec<(usize, Box<[u8; PAGE_BYTES]>)>,
    pub(crate) arguments: Arguments,
}

unsafe extern "C" {
    #[link_name = "__real_main"]
    fn main(count: c_int, texts: *const *const c_char, environment: *const *const c_char) -> c_int;
}

/// Has the worker do something with others. Only the program's thread may call it.
pub(crate) fn with_worker<R>(act: impl FnOnce(&mut Worker<'_>) -> R) -> R {
    // SAFETY: only a number is read.
    let worker = unsafe { LIFE.with(|life| life.worker) };
    assert!(
        !worker.is_null(),
        "the program runs within phases of its team"
    );
    // SAFETY: the phase that runs has lent it, and uses it only while the program's stack is left.
    act(unsafe { &mut *worker })
}

/// What came of something that is done with others; if it failed, the process ends.
pub(crate) fn or_end<T>(result: Result<T>) -> T {
    result.unwrap_or_else(|error| ending::end_for(&error))
}

/// Which worker this is.
pub(crate) fn index() -> usize {
    // SAFETY: only a number is read.
    unsafe { LIFE.with(|life| life.index) }
}

/// The worker's own seat, once there is one.
pub(crate) fn seat() -> Option<*mut Seat> {
    // SAFETY: only read.
    let has_begun = unsafe { LIFE.with(|life| life.has_begun) };
    has_begun.then(|| memory::layout().map(|layout| memory::seat(layout, index())))?
}

/// What the worker has to give out of an arena, once there is one.
pub(crate) fn lists(arena: usize) -> Option<*mut Lists> {
    seat().map(|seat| at!(seat, Seat, lists[arena]))
}

/// A worker that the program has created cannot be had: there are no seats left. How many there should be is known when
/// the program next does something with others.
pub(crate) fn lack_one() {
    // SAFETY: only a number is changed.
    unsafe { LIFE.with(|life| life.lacking += 1) }
}

/// Has the program begin anew if it lacks workers.
#[inline]
pub(crate) fn see_to_workers() {
    // SAFETY: only a number is read.
    let lacking = unsafe { LIFE.with(|life| life.lacking) };
    if lacking > 0 {
        ending::begin_anew(lacking);
    }
}

/// Leaves the program until this worker goes on: at a barrier of so many workers, for instance.
pub(crate) fn meet(kind: u64, name: u64, count: u64) {
    see_to_workers();
    let is_line = 0;
    // SAFETY: nothing else looks at it meanwhile.
    let (from, to) = unsafe {
        LIFE.with(|life| {
            life.asks = Vote {
                kind,
                name,
                count,
                is_line,
            };
            (&raw mut life.program, life.library)
        })
    };
    // SAFETY: the library has left its stack to run the program. What is on this one from here on are numbers and
    // addresses of the program's code: another process can go on with it.
    unsafe { context::switch(from, to) };
}

impl TeamProgram for Guest {
    type Data = u64;
    type Output = u64;

    fn setup(&self, setup: &mut Setup<'_, '_>) -> Result<u64> {
        let (tx, (number, seat)) = (setup.transaction()?, self.slot);
        if !plurix_programs::is_registered(tx, number, seat)? {
            return Err(tx.abort("this worker was declared failed, or its job has ended"));
        }
        let [allocated, shared] = self
            .models
            .map(|model| RegionOptions::default().consistency(model));
        let variables = memory::variables();
        if !variables.is_empty() {
            setup.adopt(self.pages(variables), &allocated)?;
        }
        setup.adopt(self.pages(MEMORY..self.layout.shared().start), &allocated)?;
        setup.adopt(self.pages(self.layout.shared()), &shared)?;
        Ok(0)
    }

    fn phase(&self, worker: &mut Worker<'_>, _: &u64, phase: u64) -> Result<Turn<u64>> {
        let index = worker.index();
        let worker = ptr::from_mut(worker).cast::<Worker<'static>>();
        // SAFETY: this thread runs the program, and is here.
        let has_begun = unsafe {
            LIFE.with(|life| {
                (life.worker, life.index) = (worker, index);
                std::mem::replace(&mut life.has_begun, true)
            })
        };
        let place = match has_begun {
            true => self.place(index),
            false => {
                let place = self.begin(index, phase);
                // SAFETY: the phase was lent the worker, and the program does not run yet.
                let worker = unsafe { &mut *worker };
                locks::begin(worker, self.layout)?;
                worker.barrier()?;
                place
            }
        };
        self.live(index, worker, place)?;
        Ok(Turn::Next)
    }
}

/// Where a worker is between two things that it does.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Place {
    Runs,
    Waits(Vote),
}

const ABSENT: Place = Place::Waits(Vote {
    kind: IS_ABSENT,
    name: 0,
    count: 0,
    is_line: 0,
});

impl Guest {
    /// The part of the heap behind a range of addresses.
    fn pages(&self, addresses: std::ops::Range<usize>) -> Ptr<[[u8; PAGE_BYTES]]> {
        let [first, end] = [addresses.start, addresses.end].map(|at| (at - GLOBALS) / PAGE_BYTES);
        let pages = self.memory.range(first..end);
        pages.expect("the memory is as long as its layout")
    }

    /// Begins, or goes on where a recovery line has left the worker.
    fn begin(&self, index: usize, phase: u64) -> Place {
        mark_stack();
        for seat in [0, index].iter().take(1 + usize::from(index > 0)) {
            if let Err(error) = stack::map(*seat) {
                ending::give_up(&format!("cannot map a stack: {error}"));
            }
        }
        if phase == 0 {
            return match index {
                0 => self.begin_program(),
                _ => ABSENT,
            };
        }
        if index > 0 {
            // SAFETY: nobody runs on the first worker's stack here.
            unsafe { image::restore_stack(self.layout, 0) };
        }
        // SAFETY: this thread is the worker's, and runs on another stack.
        let program = unsafe { image::restore(self.layout, index) };
        // SAFETY: only a number is changed.
        unsafe { LIFE.with(|life| life.program = program) };
        self.place(index)
    }

    /// Gives the first worker the program's variables, as this process had them, and `main`.
    fn begin_program(&self) -> Place {
        for (address, bytes) in &self.variables {
            // SAFETY: the page is one of the program's variables, and mapped.
            unsafe { memory::copy(bytes.as_ptr().expose_provenance(), *address, PAGE_BYTES) };
        }
        // SAFETY: the program's memory is mapped, and no other worker has begun.
        unsafe { memory::set(at!(control(), Control, is_present[0]), 1) };
        let seat = memory::seat(self.layout, 0);
        // SAFETY: the seat is the first worker's, whose thread this is.
        unsafe { image::begin_random(seat) };
        let (top, texts) = self.arguments.write_to(stack::addresses(0).end);
        // SAFETY: the stack is new.
        let program = unsafe { context::begin(top, run_main, texts) };
        // SAFETY: only a number is changed.
        unsafe { LIFE.with(|life| life.program = program) };
        Place::Runs
    }

    fn place(&self, index: usize) -> Place {
        let seat = memory::seat(self.layout, index);
        // SAFETY: the seat is the worker's own.
        let [kind, name, count] = unsafe { memory::get(at!(seat, Seat, place)) };
        match kind {
            0 => Place::Runs,
            kind => Place::Waits(Vote {
                kind,
                name,
                count,
                is_line: 0,
            }),
        }
    }

    /// Lives until a round becomes a recovery line.
    fn live(&self, index: usize, worker: *mut Worker<'static>, mut place: Place) -> Result<()> {
        let seat = memory::seat(self.layout, index);
        loop {
            if place == Place::Runs {
                let (from, to) = {
                    // SAFETY: nothing else looks at it meanwhile.
                    unsafe { LIFE.with(|life| (&raw mut life.library, life.program)) }
                };
                // SAFETY: the program's stack was left, or is new; it leaves itself by `meet`.
                unsafe { context::switch(from, to) };
                // SAFETY: as above.
                place = Place::Waits(unsafe { LIFE.with(|life| life.asks) });
            }
            // SAFETY: the phase was lent the worker, and the program does not run now.
            let worker = unsafe { &mut *worker };
            if place == ABSENT && self.is_begun(worker, seat)? {
                place = Place::Runs;
                continue;
            }
            console::publish(worker, seat);
            if index == 0 {
                self.wake_absent(worker)?;
            }
            let Place::Waits(mut vote) = place else {
                continue;
            };
            vote.is_line = u64::from(worker.is_line_due());
            let votes = worker.gather(vote)?;
            place = self.decide(&vote, &votes);
            if votes[0].is_line != 0 {
                self.save(index, seat, place);
                return Ok(());
            }
        }
    }

    /// What follows a round for a worker.
    fn decide(&self, vote: &Vote, votes: &[Vote]) -> Place {
        if is_stuck(votes) {
            ending::finish(1, Some(&tell_stuck(votes)));
        }
        if !vote.goes_on(votes) {
            return Place::Waits(*vote);
        }
        match vote.kind {
            AT_BARRIER => Place::Runs,
            AWAITS_ALL => {
                // SAFETY: no other worker runs, and the program's memory is mapped.
                unsafe { memory::set(at!(control(), Control, is_awaited), 0) };
                for seat in 1..self.layout.seats {
                    // SAFETY: as above.
                    unsafe { memory::set(at!(control(), Control, is_present[seat]), 0) };
                }
                Place::Runs
            }
            _ => ABSENT,
        }
    }

    /// Prepares for a line, in which this worker is at `place`.
    fn save(&self, index: usize, seat: *mut Seat, place: Place) {
        if index == 0 {
            // SAFETY: the program's memory is mapped, and the first worker alone writes that.
            unsafe { memory::set(at!(control(), Control, had_line), 1) };
        }
        let words = match place {
            Place::Runs => [0; 3],
            Place::Waits(vote) => [vote.kind, vote.name, vote.count],
        };
        // SAFETY: the seat is the worker's own.
        unsafe { memory::set(at!(seat, Seat, place), words) };
        // SAFETY: only a number is read.
        let program = unsafe { LIFE.with(|life| life.program) };
        locks::save(seat);
        if program != 0 {
            // SAFETY: this thread is the worker's, and has left the program's stack there.
            unsafe { image::save(self.layout, index, program) };
        }
    }

    /// Waits until somebody wakes this worker; begins what it was given, or returns `false` if it is wanted in a round.
    fn is_begun(&self, worker: &mut Worker<'_>, seat: *mut Seat) -> Result<bool> {
        let index = worker.index();
        // SAFETY: the seat is the worker's own.
        let woken = unsafe { memory::get(at!(seat, Seat, woken)) } + 1;
        worker.wait_raised(memory::waker(index), woken)?;
        // SAFETY: as above.
        unsafe { memory::set(at!(seat, Seat, woken), woken) };
        // SAFETY: the program's memory is mapped.
        let begun = unsafe { memory::get(at!(control(), Control, begun[index])) };
        // SAFETY: the seat is the worker's own.
        if unsafe { memory::get(at!(seat, Seat, begun)) } == begun {
            return Ok(false);
        }
        // SAFETY: as above.
        unsafe { memory::set(at!(seat, Seat, begun), begun) };
        // SAFETY: the seat is the worker's own, whose thread this is.
        unsafe { image::begin_random(seat) };
        // SAFETY: nobody runs on the first worker's stack here.
        unsafe { image::restore_stack(self.layout, 0) };
        // SAFETY: the worker runs nothing, so that its stack is nobody's.
        let program = unsafe { context::begin(stack::addresses(index).end, run_worker, index) };
        // SAFETY: only a number is changed.
        unsafe { LIFE.with(|life| life.program = program) };
        Ok(true)
    }

    /// Asks workers to the next round that nobody has begun.
    fn wake_absent(&self, worker: &mut Worker<'_>) -> Result<()> {
        let is_absent = |seat: &usize| {
            // SAFETY: the program's memory is mapped.
            unsafe { memory::get(at!(control(), Control, is_present[*seat])) == 0 }
        };
        if !(1..self.layout.seats).any(|seat| is_absent(&seat)) {
            return Ok(());
        }
        worker.acquire(Control::LOCK)?;
        let absent: Vec<usize> = (1..self.layout.seats).filter(is_absent).collect();
        let woken: Vec<u64> = absent.iter().map(|seat| wake(*seat)).collect();
        worker.release(Control::LOCK);
        for (seat, woken) in absent.into_iter().zip(woken) {
            worker.raise(memory::waker(seat), woken)?;
        }
        Ok(())
    }
}

/// Counts that a worker is woken once more, under the lock; returns what its flag is to be raised to.
fn wake(seat: usize) -> u64 {
    let place = at!(control(), Control, woken[seat]);
    // SAFETY: as above.
    let woken = unsafe { memory::get(place) } + 1;
    // SAFETY: as above.
    unsafe { memory::set(place, woken) };
    woken
}

/// Begins another worker with `function(argument)`; returns whether there is one that is free.
pub(crate) fn create(function: usize, argument: usize) -> bool {
    let Some(layout) = memory::layout() else {
        return false;
    };
    let marker = 0_u64;
    // SAFETY: this thread runs the program, and what is below belongs to this function alone.
    unsafe { image::save_stack(layout, index(), (&raw const marker).expose_provenance()) };
    console::publish_what_is_held();
    with_worker(|worker| {
        or_end(worker.acquire(Control::LOCK));
        let is_free = |seat: &usize| {
            // SAFETY: the program's memory is mapped.
            unsafe { memory::get(at!(control(), Control, is_present[*seat])) == 0 }
        };
        let free = (1..layout.seats).find(is_free);
        let woken = free.map(|seat| {
            // SAFETY: the program's memory is mapped, and whoever has the lock alone changes it.
            let control = unsafe { &mut *control() };
            control.is_present[seat] = 1;
            control.begun[seat] += 1;
            control.function[seat] = function as u64;
            control.argument[seat] = argument as u64;
            wake(seat)
        });
        worker.release(Control::LOCK);
        if let (Some(seat), Some(woken)) = (free, woken) {
            or_end(worker.raise(memory::waker(seat), woken));
        }
        free.is_some()
    })
}

extern "C" fn run_main(texts: usize) -> ! {
    let arguments = ptr::with_exposed_provenance::<Written>(texts);
    // SAFETY: `write_to` has left them there.
    let Written {
        count,
        texts,
        environment,
    } = unsafe { arguments.read() };
    // SAFETY: the C library looks for variables there.
    unsafe { libc::environ = environment.cast_mut().cast() };
    // SAFETY: these are what `main` is called with.
    let code = unsafe { main(count as c_int, texts, environment) };
    // SAFETY: the program ends as if `main` had returned.
    unsafe { libc::exit(code) }
}

extern "C" fn run_worker(index: usize) -> ! {
    // SAFETY: the program's memory is mapped.
    let function = unsafe { memory::get(at!(control(), Control, function[index])) } as usize;
    // SAFETY: as above.
    let argument = unsafe { memory::get(at!(control(), Control, argument[index])) } as usize;
    // SAFETY: it is what the program has given, an address of its code.
    let function = unsafe { std::mem::transmute::<usize, extern "C" fn(usize)>(function) };
    function(argument);
    loop {
        meet(HAS_ENDED, 0, 0);
    }
}

/// Tells who waits for what.
fn tell_stuck(votes: &[Vote]) -> String {
    let mut text = String::from("all workers wait, and none can go on:");
    for (index, vote) in votes.iter().enumerate().take(SEATS_MAX) {
        text += &match vote.kind {
            AT_BARRIER => format!(
                "\n  worker {index} is at a barrier for {} workers",
                vote.count
            ),
            AWAITS_ALL => format!("\n  worker {index} waits until the others have ended"),
            HAS_ENDED => format!("\n  worker {index} has ended"),
            _ => format!("\n  worker {index} was not created"),
        };
    }
    text
}

/// Gives this thread the mark that functions with a protected stack look for.
fn mark_stack() {
    // SAFETY: x86-64 has it there (System V ABI of Linux); no function that has looked at it returns later.
    unsafe {
        std::arch::asm!("mov fs:[0x28], {}", in(reg) STACK_MARK, options(nostack, preserves_flags));
    }
}

/// The arguments of `main`, as they are on its stack.
#[repr(C)]
struct Written {
    count: usize,
    texts: *const *const c_char,
    environment: *const *const c_char,
}

impl Arguments {
    /// Writes them below `top`, where they have the same address in each process; returns where the stack can begin, and
    /// where they are.
    fn write_to(self, top: usize) -> (usize, usize) {
        let mut at = top;
        let mut put = |bytes: &[u8], align: usize| {
            at = (at - bytes.len()) & !(align - 1);
            // SAFETY: the stack is mapped, nobody uses it, and it has room for what the kernel had room for.
            unsafe { memory::copy(bytes.as_ptr().expose_provenance(), at, bytes.len()) };
            at
        };
        // SAFETY: the C library has it as the kernel gave it, with a null at the end.
        let environment = unsafe { libc::environ }
            .cast::<*const c_char>()
            .cast_const();
        let mut lists = [self.texts, environment].map(|list| {
            let mut copied = Vec::new();
            let mut next = list;
            // SAFETY: the list ends with a null.
            while let Some(text) = ptr::NonNull::new(unsafe { next.read() }.cast_mut()) {
                // SAFETY: it is a text that ends with a zero.
                let text = unsafe { std::ffi::CStr::from_ptr(text.as_ptr()) };
                copied.push(put(text.to_bytes_with_nul(), 1));
                next = next.wrapping_add(1);
            }
            copied.push(0);
            copied
        });
        let mut list = |list: &mut Vec<usize>| {
            let bytes: Vec<u8> = list.iter().flat_map(|text| text.to_ne_bytes()).collect();
            put(&bytes, 8)
        };
        let [texts, environment] = lists.each_mut().map(&mut list);
        let words = [self.count as usize, texts, environment];
        let bytes: Vec<u8> = words.iter().flat_map(|word| word.to_ne_bytes()).collect();
        let written = put(&bytes, 8);
        (written & !15, written)
    }
}
