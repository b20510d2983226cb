//! Tests the interpreter through its public interface.

mod destinations;
mod documents;
mod fuzz_target;
