//! Tests the interpreter through its public interface.

mod call;
mod cookies;
mod destinations;
mod documents;
mod fuzz_target;
mod numbers;
mod recordings;
mod sids;
mod streams;
