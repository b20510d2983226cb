//! Compatibility with earlier releases. `tests/golden/README.md` describes the data.

mod commands;
mod config;
mod files;
mod formats;
mod interfaces;
mod json;
mod lz4;
mod node;
mod pki;
mod ports;
mod records;
mod rust_api;
mod store;
mod store_file;
mod twiml_storage;
