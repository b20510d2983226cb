//! Reads and validates TOML settings, and tracks the origin of each. Each feature reads its own
//! tables with it, and the server program's `config` module assembles the results.

pub mod address;
mod duration;
pub mod keys;
pub mod networks;
mod origin;
mod syntax_hint;
pub mod toml_reader;
mod validator;

use serde::{Deserialize, Serialize};
use serde_json::Value;

pub use self::duration::parse_seconds;
pub use self::origin::{Place, Problem, Problems, first_of};
pub use self::origin::{Sourced, nearest};
pub use self::toml_reader::Section;
pub use self::validator::{Validator, allowed_url, choice, in_range, pattern, url};

/// One effective setting and its origin.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Setting {
    /// Its table: `node`, `sip.listener`.
    pub table: String,
    /// The index within an array of tables, from 0.
    pub item: Option<usize>,
    /// Its key.
    pub key: String,
    /// Its value; null if it is unset.
    pub value: Value,
    /// Its origin: `default`, a flag, a variable, or `FILE:LINE`.
    pub from: String,
    /// `None` unless it belongs to the table of a program that embeds its own application.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub program: Option<ProgramSetting>,
}

/// Whether all members should have the same value in a setting of an embedding program.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ProgramSetting {
    Shared,
    PerNode,
}

/// The error for a planned setting that this version does not implement.
pub const NOT_YET: &str = "not supported by this version of callring";
