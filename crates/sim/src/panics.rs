//! A panic in the code under test ends its run like any violation, and says where it was. Shrinking
//! provokes the same panic hundreds of times, so that it must not print each of them.

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::panic::{self, AssertUnwindSafe};

use crate::Failure;

thread_local! {
    /// Whether this thread runs a simulation.
    static RUNNING: Cell<bool> = const { Cell::new(false) };
    /// Where it panicked last.
    static LOCATION: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// From now on, panics inside of runs print nothing; reports tell where they were.
pub fn install_quiet_panic_hook() {
    let previous_hook = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        if RUNNING.get() {
            LOCATION.replace(info.location().map(ToString::to_string));
        } else {
            previous_hook(info);
        }
    }));
}

/// Calls `run`; returns what it does, or its panic.
pub(crate) fn catch<T>(run: impl FnOnce() -> T) -> Result<T, Failure> {
    RUNNING.set(true);
    let result = panic::catch_unwind(AssertUnwindSafe(run));
    RUNNING.set(false);
    result.map_err(|panic| {
        let location = LOCATION.take();
        let at = location.iter().map(|location| format!(", at {location}"));
        Failure {
            oracle: "panic".to_owned(),
            message: message(&*panic).to_owned() + &at.collect::<String>(),
            location,
        }
    })
}

fn message(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied())
        .unwrap_or("without a message")
}
