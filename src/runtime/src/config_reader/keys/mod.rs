//! The declaration of a setting, from which its handling follows.
//!
//! A [`Key`] declares one setting: its type, range, default, variable, flag, description, and how a
//! reload and the other members treat it. To add a setting to a table:
//!
//! 1. Declare it in that table's [`declare_keys`].
//! 2. Use it, as in `COPIES.value(check, given)`, which also validates it.
//! 3. Run the tests of `callring::config` with `CALLRING_WRITE_PAGE=1`, which writes its
//!    description into `deploy/callring.toml` and `docs/configuration.md`.

mod given;
mod kinds;

use serde_json::Value;

pub use self::given::{GivenValue, GivenValues};
pub use self::kinds::{
    Boolean, Choice, CodePoint, Custom, Json, Kind, NoDefault, Number, NumberDefault, Numbers,
    Text, Texts,
};
pub use crate::declare_keys;

/// Declares the keys of a table as constants, and lists them in `KEYS`. All have the visibility
/// that precedes `table`. The methods of [`Key`] that follow `with` are applied to every key.
///
/// A key's doc comment is its description in the example file and the manual. In it, `{range}` and
/// `{default}` stand for the declared values. A key without one is left out of both.
#[macro_export]
macro_rules! declare_keys {
    (
        $visibility:vis table $table:literal $(with $($method:ident($($argument:expr)?)),+)?;
        $($(#[doc = $line:literal])* const $id:ident: $type:ty = $key:expr;)*
    ) => {
        const fn in_table<K>(key: Key<K>, description: &'static str) -> Key<K> {
            key.described($table, description) $($(.$method($($argument)?))+)?
        }

        $(
            $(#[doc = $line])*
            $visibility const $id: $type = in_table($key, concat!($($line),*));
        )*

        /// The declared keys of the table.
        $visibility const KEYS: &[&Key] = &[$(&$id),*];
    };
}

/// When a changed setting takes effect. The server's `ConfigDiff::between` copies the validated
/// values of the applied ones.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Reload {
    /// At the next restart.
    Restart,
    /// At a reload, as one of the *rules*: the settings that decide how calls are handled. They are
    /// applied together, unless they are valid only with listeners that wait for a restart.
    Rule,
    /// At a reload.
    Always,
    /// At a reload, unless the program embeds its own application.
    UnlessEmbedded,
    /// At a reload, unless a TLS listener has been removed or changed. That listener stays until
    /// the restart, and may need the running value.
    UnlessListenersChange,
}

/// What all members should have in common in a setting.
#[derive(Clone, Copy)]
pub enum Sharing {
    /// Nothing, as with a path or the node's name.
    Local,
    /// The value.
    Value,
    /// Whether it is set, as with the URL of a server that each member may run itself.
    Presence,
    /// The value, in which a member's own IP address stands for its listener.
    Address,
    /// What this function returns for the value.
    Derived(fn(&Value) -> Value),
}

/// One setting. Unless its declaration states otherwise, it is local to the node, changes at a
/// restart, and can be given only in the file.
pub struct Key<K: ?Sized = dyn Kind> {
    table: &'static str,
    pub name: &'static str,
    pub variable: Option<&'static str>,
    /// The command-line flag that overrides the setting.
    pub flag: Option<&'static str>,
    pub reload: Reload,
    pub sharing: Sharing,
    /// Whether `config show` lists the effective value. Otherwise it lists what the file has.
    pub is_listed: bool,
    description: &'static str,
    /// The value in the example file as TOML, if that is not the default.
    example: Option<&'static str>,
    kind: K,
}

impl<K> Key<K> {
    pub const fn new(name: &'static str, kind: K) -> Self {
        Self {
            table: "",
            name,
            variable: None,
            flag: None,
            reload: Reload::Restart,
            sharing: Sharing::Local,
            is_listed: true,
            description: "",
            example: None,
            kind,
        }
    }

    /// Adds the parts of the declaration that [`declare_keys`] supplies.
    pub const fn described(mut self, table: &'static str, text: &'static str) -> Self {
        self.table = table;
        self.description = text;
        self
    }

    pub const fn variable(mut self, name: &'static str) -> Self {
        self.variable = Some(name);
        self
    }

    pub const fn flag(mut self, name: &'static str) -> Self {
        self.flag = Some(name);
        self
    }

    pub const fn reload(mut self, reload: Reload) -> Self {
        self.reload = reload;
        self
    }

    pub const fn sharing(mut self, sharing: Sharing) -> Self {
        self.sharing = sharing;
        self
    }

    /// Requires the same value on all members.
    pub const fn shared(self) -> Self {
        self.sharing(Sharing::Value)
    }

    /// Leaves the setting out of `config show` unless the file has it.
    pub const fn listed_as_written(mut self) -> Self {
        self.is_listed = false;
        self
    }

    pub const fn example(mut self, toml: &'static str) -> Self {
        self.example = Some(toml);
        self
    }
}

impl Key {
    /// Returns the default, which is null if there is none.
    pub fn default(&self) -> Value {
        self.kind.default()
    }

    /// Returns the description with its range and default, or `None` if the key has none.
    pub fn description(&self) -> Option<String> {
        let mut text = self
            .description
            .replace("{default}", &self.kind.default().to_string());
        if let Some(range) = self.kind.range() {
            text = text.replace("{range}", &format!("{} to {}", range.start(), range.end()));
        }
        (!text.is_empty()).then_some(text)
    }

    /// Returns the value in the example file, as TOML.
    pub fn example_value(&self) -> String {
        self.example
            .map_or_else(|| self.kind.default().to_string(), str::to_owned)
    }
}
