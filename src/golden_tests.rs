//! Helpers for the unit tests that compare private types with `tests/golden`.

#[path = "../tests/it/compat/files.rs"]
#[allow(dead_code, reason = "other crates use the rest of this file")]
pub(crate) mod files;
#[path = "../tests/it/compat/json.rs"]
pub(crate) mod json;
