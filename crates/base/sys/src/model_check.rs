//! Helpers for model checking with `loom`, which explores thread interleavings and every value that
//! a load may observe under the C++20 memory model (Norris and Demsky, *CDSChecker*, OOPSLA 2013).
//! The module is public so that the `plurix` crate can use it. `cargo xtask loom` runs all models.

use std::io::Write;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Default maximum number of preemptions per interleaving. Few bugs need more than two (Musuvathi
/// and Qadeer, *Iterative context bounding*, PLDI 2007).
const PREEMPTIONS_MAX: usize = 4;

/// Checks `model` with the default preemption bound and prints the number of interleavings.
///
/// # Panics
/// If the model fails in any interleaving.
pub fn explore(name: &str, model: impl Fn() + Send + Sync + 'static) {
    explore_bounded(PREEMPTIONS_MAX, name, model);
}

/// Checks `model` with at most `preemptions` preemptions per interleaving and prints the number of
/// interleavings. Use this for models that are too large for the default bound.
///
/// # Panics
/// If the model fails in any interleaving.
pub fn explore_bounded(preemptions: usize, name: &str, model: impl Fn() + Send + Sync + 'static) {
    let interleavings = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&interleavings);
    let mut builder = loom::model::Builder::new();
    // `LOOM_MAX_PREEMPTIONS` overrides the bound.
    builder.preemption_bound.get_or_insert(preemptions);
    builder.check(move || {
        count.fetch_add(1, Ordering::Relaxed);
        model();
    });
    let interleavings = interleavings.load(Ordering::Relaxed);
    // Write to stdout directly, because the test harness captures `println!` in passing tests.
    let _ = writeln!(
        std::io::stdout(),
        "{name}: holds in {interleavings} interleavings"
    );
}

/// Checks a deliberately broken `model` and returns loom's panic message.
///
/// # Panics
/// If loom finds no failure.
pub fn failure_message(model: impl Fn() + Send + Sync + 'static) -> String {
    let explored = catch_unwind(AssertUnwindSafe(|| explore("broken model", model)));
    let panic = explored.expect_err("loom should detect the injected bug");
    match panic.downcast::<String>() {
        Ok(text) => *text,
        Err(panic) => panic
            .downcast::<&str>()
            .map_or_else(|_| String::new(), |text| (*text).to_owned()),
    }
}
