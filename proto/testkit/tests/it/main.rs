//! Tests of `callring::testing`, which use it as an application's tests do.

mod apps;
mod calls;
mod failures;
mod tasks;
mod upgrades;

use std::panic::{AssertUnwindSafe, catch_unwind};

/// Returns the message with which `test` fails.
#[track_caller]
fn failure_of<T>(test: impl FnOnce() -> T) -> String {
    let panic = catch_unwind(AssertUnwindSafe(test)).err();
    let panic = panic.expect("the test should have failed");
    *panic.downcast().expect("the message is formatted")
}

#[track_caller]
fn assert_has(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "expected {part:?} in:\n{text}");
    }
}
