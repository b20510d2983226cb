//! Tests the interpreter through its public interface.

mod documents;
mod fuzz_target;
