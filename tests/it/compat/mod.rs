//! Compatibility with earlier releases. `tests/golden/README.md` describes the data.

mod commands;
mod config;
mod files;
mod formats;
mod interfaces;
mod json;
mod node;
mod pki;
mod store;
