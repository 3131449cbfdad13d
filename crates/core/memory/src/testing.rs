//! Test helper for checking panic messages.

use std::panic::{AssertUnwindSafe, catch_unwind};

/// Asserts that `action` panics with a message that contains `expected`.
pub(crate) fn assert_panics<R>(expected: &str, action: impl FnOnce() -> R) {
    let result = catch_unwind(AssertUnwindSafe(|| drop(action())));
    let panic = result.expect_err(expected);
    let text = panic.downcast_ref::<String>().map(String::as_str);
    let text = text.or(panic.downcast_ref::<&str>().copied());
    assert!(text.is_some_and(|text| text.contains(expected)), "{text:?}");
}
