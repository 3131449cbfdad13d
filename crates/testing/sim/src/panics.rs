//! Converts a panic in the code under test into a failure with a source location. The panic message
//! is suppressed, because shrinking triggers the same panic hundreds of times.

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::panic::{self, AssertUnwindSafe};

use crate::oracle::Violation;

thread_local! {
    /// Set while this thread runs a simulation.
    static RUNNING: Cell<bool> = const { Cell::new(false) };
    /// Source location of this thread's last panic.
    static LOCATION: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Installs a panic hook that records the location of a panic inside a run instead of printing it.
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

/// Calls `run`. Returns a [`Violation`] if it reports a violation or panics.
pub(crate) fn catch(run: impl FnOnce() -> Result<(), Violation>) -> Option<Violation> {
    RUNNING.set(true);
    let result = panic::catch_unwind(AssertUnwindSafe(run));
    RUNNING.set(false);
    let panic = match result {
        Ok(verdict) => return verdict.err(),
        Err(panic) => panic,
    };
    let location = LOCATION.take();
    let at = location.iter().map(|location| format!(", at {location}"));
    Some(Violation {
        oracle: "panic",
        what: message(&*panic).to_owned() + &at.collect::<String>(),
        location,
    })
}

fn message(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied())
        .unwrap_or("panic without a message")
}
