//! Assertions that the unit tests of the heap and of views share.

use std::panic::{AssertUnwindSafe, catch_unwind};

use crate::AccessError;

/// Asserts that `action` panics with a message that contains `expected`.
pub(crate) fn assert_panics<R>(expected: &str, action: impl FnOnce() -> R) {
    let result = catch_unwind(AssertUnwindSafe(|| drop(action())));
    let panic = result.expect_err(expected);
    let text = panic.downcast_ref::<String>().map(String::as_str);
    let text = text.or(panic.downcast_ref::<&str>().copied());
    assert!(text.is_some_and(|text| text.contains(expected)), "{text:?}");
}

/// Asserts that an access failed because it conflicts with a live borrow.
#[track_caller]
pub(crate) fn assert_already_borrowed<T>(result: Result<T, AccessError>) {
    assert!(matches!(result, Err(AccessError::AlreadyBorrowed { .. })));
}
