//! Programs written for an earlier release still compile.
//!
//! Each release has a directory with checks written by `generate.py` and byte-identical copies of
//! its examples. None of that code is called, so the compiler only type-checks it:
//! `cargo check --test api` is enough.
//!
//! If a check fails, keep the old name working in the `legacy` module of the crate that owns the
//! item. Do not edit or regenerate a release's files to make it pass.

#[rustfmt::skip]
#[allow(warnings, clippy::all, clippy::pedantic, clippy::restriction)]
#[path = "3bb3eee/mod.rs"]
mod release_3bb3eee;

#[rustfmt::skip]
#[allow(warnings, clippy::all, clippy::pedantic, clippy::restriction)]
#[path = "caf3a55/mod.rs"]
mod release_caf3a55;

#[rustfmt::skip]
#[allow(warnings, clippy::all, clippy::pedantic, clippy::restriction)]
#[path = "46a28dd8/mod.rs"]
mod release_46a28dd8;

#[rustfmt::skip]
#[allow(warnings, clippy::all, clippy::pedantic, clippy::restriction)]
#[path = "2c442610/mod.rs"]
mod release_2c442610;
