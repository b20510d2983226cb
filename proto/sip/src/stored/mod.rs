//! The stored layouts that differ from the types that the logic uses, with their conversions.
//!
//! Every other serialisable type of this crate is stored as it is declared. postcard stores no
//! names, so the order of those types' fields and variants must never change.

mod bindings;
pub(crate) mod min_se;
pub(crate) mod undelivered;
