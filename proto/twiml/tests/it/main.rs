//! Tests the interpreter through its public interface.

mod call;
mod destinations;
mod documents;
mod fuzz_target;
mod recordings;
mod streams;
