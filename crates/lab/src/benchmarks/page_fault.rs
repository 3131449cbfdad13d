//! Page faults on a view of shared pages, served in the faulting thread without any message: against
//! a trap whose handler does nothing, which no fault can go below, and against the changes of access
//! alone.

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
use crate::timing::{Plan, cpu_ns_per_op, try_cpu_ns_per_op};

/// Pages of a view: 2 MiB, which stay warm.
const PAGES: u32 = 512;
const ALL_PAGES: PageRange = PageRange {
    first: PageNumber(0),
    count: PAGES,
};
/// Pages that are opened together, where that is measured.
const BLOCK_PAGES: u32 = 16;
/// What pages are filled with.
const PAGE_CONTENT: PageBytes = [7; PAGE_BYTES];
/// Slices that are lent beside the one that is measured.
const OTHER_BORROWS: u64 = 6;

pub(crate) fn run(plan: &Plan) -> Result<Vec<Measurement>> {
    let _pinned = PinGuard::new(0)?;
    let mut measurements = Vec::new();
    for mechanism in [Mechanism::Userfault, Mechanism::Mprotect] {
        match View::reserve(u64::from(PAGES) * PAGE_BYTES as u64, Some(mechanism)) {
            Ok(view) => measurements.extend(with_fault_stack(|| measure(plan, view))??),
            Err(error) => eprintln!("not measured: {error:#}"),
        }
    }
    measurements.push(borrow_slice(plan)?);
    Ok(measurements)
}

/// One kind of fault.
struct FaultKind {
    name: &'static str,
    description: &'static str,
    /// The access before the fault.
    initial_access: Access,
    /// Whether the fault is that of a store.
    is_store: bool,
    block_pages: u32,
}

const FAULT_KINDS: [FaultKind; 4] = [
    FaultKind {
        name: "read",
        description: "a load from an absent page, which is filled and opened",
        initial_access: Access::None,
        is_store: false,
        block_pages: 1,
    },
    FaultKind {
        name: "write",
        description: "a store to a page that was open to loads",
        initial_access: Access::Read,
        is_store: true,
        block_pages: 1,
    },
    FaultKind {
        name: "read-run",
        description: "the same load, for a run of 16 pages, a page",
        initial_access: Access::None,
        is_store: false,
        block_pages: BLOCK_PAGES,
    },
    FaultKind {
        name: "write-run",
        description: "the same store, for a run of 16 pages, a page",
        initial_access: Access::Read,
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
            let baseline = "a trap on a closed page, and the return";
            Measurement::with_baseline(name, description, "µs", baseline, rounds)
        };
        measurements.push(measurement(
            "",
            format!("{}, {name}", kind.description),
            &faults,
        ));
        let description = format!(
            "the change of access alone, {} pages at a time, a page",
            kind.block_pages
        );
        measurements.push(measurement("-change", description, &changes));
    }
    Ok(measurements)
}

/// Microseconds of one trap.
fn trap_us(plan: &Plan) -> Result<f64> {
    let mut baseline = TrapBaseline::new()?;
    let count = plan.round_trips as u64;
    let nanoseconds = cpu_ns_per_op(count, || {
        (0..count).for_each(|_| baseline.trap());
    });
    Ok(nanoseconds / 1e3)
}

/// A view, and the simplest protocol that can serve it.
struct Bench {
    state: Mutex<State>,
}

struct State {
    view: View,
    block_pages: u32,
    faults: u64,
}

struct Handler(Weak<Bench>);

impl FaultHandler for Handler {
    fn fault(&self, page: PageNumber, access: Access) {
        let bench = self.0.upgrade().expect("measured as long as it lives");
        bench.with(|state| {
            let block = PageRange::new(
                PageNumber(page.0 / state.block_pages * state.block_pages),
                state.block_pages,
            );
            state.faults += 1;
            if state.view.access(page) == Access::None {
                block
                    .pages()
                    .for_each(|page| state.view.fill(page, Some(&PAGE_CONTENT)));
            }
            state
                .view
                .set_access(block, access)
                .expect("granted before");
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
        let bench = Arc::new(Self {
            state: Mutex::new(state),
        });
        let handler = Arc::new(Handler(Arc::downgrade(&bench)));
        bench.with(|state| state.view.set_fault_handler(handler))?;
        Ok(bench)
    }

    fn with<R>(&self, f: impl FnOnce(&mut State) -> R) -> R {
        f(&mut self.state.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Microseconds a page that faults of this kind take.
    fn time_faults(&self, plan: &Plan, kind: &FaultKind) -> Result<f64> {
        let passes = (plan.round_trips as u64).div_ceil(u64::from(PAGES));
        let handle = self.with(|state| {
            (state.block_pages, state.faults) = (kind.block_pages, 0);
            state.view.handle()
        });
        let mut pages = handle.slice_mut::<u64>(0, page_slice(0, PAGES.into()).len())?;
        let mut nanoseconds = 0.0;
        for _ in 0..passes {
            self.with(|state| state.view.set_access(ALL_PAGES, kind.initial_access))?;
            nanoseconds += cpu_ns_per_op(u64::from(PAGES), || {
                for word in pages.iter_mut().step_by(PAGE_BYTES / 8) {
                    if kind.is_store {
                        *word = black_box(1);
                    } else {
                        black_box(*word);
                    }
                    // Without a pause the processor runs ahead and remembers of pages to come that
                    // they are closed, each of which then traps once more. A program that has work
                    // to do in each page does not run that far ahead.
                    spin_loop();
                }
            });
        }
        let faults = self.with(|state| state.faults);
        let expected = passes * u64::from(PAGES / kind.block_pages);
        ensure!(faults == expected, "{faults} faults, and not {expected}");
        Ok(nanoseconds / passes as f64 / 1e3)
    }

    /// Microseconds a page that the same changes of access take, without a fault or a copy.
    fn time_protection_changes(&self, plan: &Plan, kind: &FaultKind) -> Result<f64> {
        let passes = (plan.round_trips as u64).div_ceil(u64::from(PAGES));
        let to = if kind.is_store {
            Access::Write
        } else {
            Access::Read
        };
        self.with(|state| {
            let mut nanoseconds = 0.0;
            for _ in 0..passes {
                state.view.set_access(ALL_PAGES, kind.initial_access)?;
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

/// To lend a slice and take it back, while a handful is lent.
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
        rounds.push((value.context("nobody has these bytes")?, baseline));
    }
    let description = format!("to lend a slice and take it back, beside {OTHER_BORROWS} others");
    let baseline = "to lock and unlock a mutex";
    Ok(
        Measurement::with_baseline("lend", description, "ns", baseline, &rounds)
            .target(Target::ValueAtMost(1_000.0)),
    )
}
