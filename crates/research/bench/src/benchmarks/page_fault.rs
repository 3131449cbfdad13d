//! Cost of page faults that the faulting thread handles locally, without messages.
//!
//! The baseline is a trap with an empty handler. The protection changes are also measured
//! separately.

use std::hint::{black_box, spin_loop};
use std::sync::{Arc, Mutex, PoisonError, Weak};

use anyhow::{Context, Result, ensure};
use plurix_memory::{
    Access, FaultHandler, Mechanism, PageRange, TrapBaseline, View, with_fault_stack,
};
use plurix_wire::{PAGE_BYTES, PageBytes, PageNumber};

use super::heap_layout::page_slice;
use crate::machine::PinGuard;
use crate::measurement::{Measurement, Target};
use crate::page::SKIPPED;
use crate::timing::{Plan, cpu_ns_per_op, try_cpu_ns_per_op};

/// Size of the mapped test memory in pages: 2 MiB, which stays in the CPU cache.
const PAGES: u32 = 512;
const ALL_PAGES: PageRange = PageRange {
    first: PageNumber(0),
    count: PAGES,
};
/// Number of pages that one fault maps in the multi-page variants.
const BLOCK_PAGES: u32 = 16;
const PAGE_CONTENT: PageBytes = [7; PAGE_BYTES];
/// Number of other slices that are borrowed while a borrow is measured.
const OTHER_BORROWS: u64 = 6;

pub(crate) fn run(plan: &Plan) -> Result<Vec<Measurement>> {
    let _pinned = PinGuard::new(0)?;
    let mut measurements = Vec::new();
    for mechanism in [Mechanism::Userfault, Mechanism::Mprotect] {
        match View::reserve(u64::from(PAGES) * PAGE_BYTES as u64, Some(mechanism)) {
            Ok(view) => measurements.extend(with_fault_stack(|| measure(plan, view))??),
            Err(error) => eprintln!("{SKIPPED}{error:#}"),
        }
    }
    measurements.push(borrow_slice(plan)?);
    Ok(measurements)
}

struct FaultKind {
    name: &'static str,
    description: &'static str,
    /// Whether a store to a read-only page causes the fault, rather than a load from an absent one.
    is_store: bool,
    block_pages: u32,
}

impl FaultKind {
    /// Returns the page protection before and after the fault.
    fn transition(&self) -> (Access, Access) {
        match self.is_store {
            true => (Access::Read, Access::Write),
            false => (Access::None, Access::Read),
        }
    }
}

const FAULT_KINDS: [FaultKind; 4] = [
    FaultKind {
        name: "read",
        description: "read fault that fills and maps an absent page",
        is_store: false,
        block_pages: 1,
    },
    FaultKind {
        name: "write",
        description: "write fault on a read-only page",
        is_store: true,
        block_pages: 1,
    },
    FaultKind {
        name: "read-block",
        description: "read fault on a block of 16 pages, per page",
        is_store: false,
        block_pages: BLOCK_PAGES,
    },
    FaultKind {
        name: "write-block",
        description: "write fault on a block of 16 pages, per page",
        is_store: true,
        block_pages: BLOCK_PAGES,
    },
];

fn measure(plan: &Plan, view: View) -> Result<Vec<Measurement>> {
    let name = match view.mechanism() {
        Mechanism::Mprotect => "mprotect",
        _ => "userfault",
    };
    let bench = Bench::new(view)?;
    let mut measurements = Vec::new();
    for kind in &FAULT_KINDS {
        bench.time_faults(plan, kind)?;
        let (mut faults, mut changes) = (Vec::new(), Vec::new());
        for _ in 0..plan.rounds {
            let baseline = trap_us(plan)?;
            faults.push((bench.time_faults(plan, kind)?, baseline));
            changes.push((bench.time_protection_changes(plan, kind)?, baseline));
        }
        let measurement = |suffix: &str, description: String, rounds: &[(f64, f64)]| {
            let name = format!("fault-{}-{name}{suffix}", kind.name);
            let baseline = "trap on a protected page with an empty handler";
            Measurement::with_baseline(name, description, "µs", baseline, rounds)
        };
        let description = format!("{}, {name}", kind.description);
        measurements.push(measurement("", description, &faults));
        let pages = kind.block_pages;
        let description = format!("protection change only, {pages} pages per call, per page");
        measurements.push(measurement("-protect", description, &changes));
    }
    Ok(measurements)
}

/// Returns the cost of one trap with an empty handler, in microseconds.
fn trap_us(plan: &Plan) -> Result<f64> {
    let mut baseline = TrapBaseline::new()?;
    let count = plan.round_trips as u64;
    let nanoseconds = cpu_ns_per_op(count, || (0..count).for_each(|_| baseline.trap()));
    Ok(nanoseconds / 1e3)
}

/// Page-protected memory (a `View`) with a minimal fault handler.
struct Bench(Mutex<State>);

struct State {
    view: View,
    block_pages: u32,
    faults: u64,
}

struct Handler(Weak<Bench>);

impl FaultHandler for Handler {
    fn fault(&self, page: PageNumber, access: Access) {
        let bench = self.0.upgrade().expect("bench outlives its faults");
        bench.with(|state| {
            let first = PageNumber(page.0 / state.block_pages * state.block_pages);
            let block = PageRange::new(first, state.block_pages);
            state.faults += 1;
            if state.view.access(page) == Access::None {
                for page in block.pages() {
                    state.view.fill(page, Some(&PAGE_CONTENT));
                }
            }
            let changed = state.view.set_access(block, access);
            changed.expect("cannot change access");
        });
    }
}

impl Bench {
    fn new(view: View) -> Result<Arc<Self>> {
        let state = State {
            view,
            block_pages: 1,
            faults: 0,
        };
        let bench = Arc::new(Self(Mutex::new(state)));
        let handler = Arc::new(Handler(Arc::downgrade(&bench)));
        bench.with(|state| state.view.set_fault_handler(handler))?;
        Ok(bench)
    }

    fn with<R>(&self, f: impl FnOnce(&mut State) -> R) -> R {
        f(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Returns the cost of faults of this kind, in microseconds per page.
    fn time_faults(&self, plan: &Plan, kind: &FaultKind) -> Result<f64> {
        let passes = (plan.round_trips as u64).div_ceil(u64::from(PAGES));
        let handle = self.with(|state| {
            (state.block_pages, state.faults) = (kind.block_pages, 0);
            state.view.handle()
        });
        let mut pages = handle.slice_mut::<u64>(0, page_slice(0, PAGES.into()).len())?;
        let mut nanoseconds = 0.0;
        for _ in 0..passes {
            self.with(|state| state.view.set_access(ALL_PAGES, kind.transition().0))?;
            nanoseconds += cpu_ns_per_op(u64::from(PAGES), || {
                for word in pages.iter_mut().step_by(PAGE_BYTES / 8) {
                    if kind.is_store {
                        *word = black_box(1);
                    } else {
                        black_box(*word);
                    }
                    // Without a pause instruction, the CPU speculatively caches the protection of
                    // later pages, and each of them then traps an extra time. In a program that
                    // does real work on each page, speculation does not reach that far ahead.
                    spin_loop();
                }
            });
        }
        let faults = self.with(|state| state.faults);
        let expected = passes * u64::from(PAGES / kind.block_pages);
        ensure!(faults == expected, "{faults} faults, expected {expected}");
        Ok(nanoseconds / passes as f64 / 1e3)
    }

    /// Returns the cost of only the protection changes for this kind of fault, in microseconds per
    /// page.
    fn time_protection_changes(&self, plan: &Plan, kind: &FaultKind) -> Result<f64> {
        let passes = (plan.round_trips as u64).div_ceil(u64::from(PAGES));
        let (from, to) = kind.transition();
        self.with(|state| {
            let mut nanoseconds = 0.0;
            for _ in 0..passes {
                state.view.set_access(ALL_PAGES, from)?;
                nanoseconds += try_cpu_ns_per_op(u64::from(PAGES), || {
                    let mut firsts = (0..PAGES).step_by(kind.block_pages as usize);
                    firsts.try_for_each(|first| {
                        let block = PageRange::new(PageNumber(first), kind.block_pages);
                        state.view.set_access(block, to)
                    })
                })?;
            }
            Ok(nanoseconds / passes as f64 / 1e3)
        })
    }
}

/// Measures borrowing and releasing a slice while several other slices are borrowed.
fn borrow_slice(plan: &Plan) -> Result<Measurement> {
    let view = View::reserve(u64::from(PAGES) * PAGE_BYTES as u64, None)?;
    let handle = view.handle();
    let borrows = (1..=OTHER_BORROWS).map(|index| handle.slice::<u64>(index << 16, 1 << 12));
    let _borrows: Vec<_> = borrows.collect::<Result<_, _>>()?;
    let lock = Mutex::new(());
    let count = plan.operations / 8;
    let mut rounds = Vec::new();
    for _ in 0..plan.rounds {
        let baseline = cpu_ns_per_op(count, || {
            (0..count).for_each(|_| drop(black_box(lock.lock())));
        });
        let value = try_cpu_ns_per_op(count, || {
            (0..count).try_for_each(|_| {
                let slice = handle.slice_mut::<u64>(black_box(0), 1 << 12)?;
                black_box(slice.len());
                Ok::<_, anyhow::Error>(())
            })
        });
        rounds.push((value.context("cannot borrow the slice")?, baseline));
    }
    let description =
        format!("borrow and release a slice, with {OTHER_BORROWS} other borrows active");
    let baseline = "lock and unlock a mutex";
    let result = Measurement::with_baseline("borrow-slice", description, "ns", baseline, &rounds);
    Ok(result.target(Target::ValueAtMost(1_000.0)))
}
