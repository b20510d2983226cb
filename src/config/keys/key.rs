//! The declaration of one setting.

use serde_json::Value;

use super::kinds::Kind;
use crate::config::{Config, Flags};

/// Declares the keys of a table as constants, and lists them in `KEYS`.
///
/// A key's doc comment is its description in the example file and the manual. In it, `{range}` and
/// `{default}` stand for the declared values. A key without one is left out of both.
macro_rules! declare_keys {
    (
        table $table:literal;
        $($(#[doc = $line:literal])* const $id:ident: $type:ty = $key:expr;)*
    ) => {
        $(
            $(#[doc = $line])*
            pub(in crate::config) const $id: $type = $key.described($table, concat!($($line),*));
        )*

        pub(in crate::config) const KEYS: &[&Key] = &[$(&$id),*];
    };
}
pub(super) use declare_keys;

/// When a changed setting takes effect. `ConfigDiff::between` copies the fields of [`Config`] that
/// belong to the applied ones.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::config) enum Reload {
    /// At the next restart.
    Restart,
    /// At the next restart. The rules are validated against this setting, so they wait for it.
    RestartWithRules,
    /// At a reload, as one of the *rules*: the settings that decide how calls are handled. They are
    /// applied together or not at all, and never if the program embeds its own application.
    Rule,
    /// At a reload.
    Always,
    /// At a reload, unless the program embeds its own application.
    UnlessEmbedded,
    /// At a reload, unless a listener has changed. The running listeners stay until the restart,
    /// and may need the running value.
    UnlessListenersChange,
}

/// What all members should have in common in a setting.
#[derive(Clone, Copy)]
pub(in crate::config) enum Sharing {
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

/// A command-line flag that overrides a setting.
#[derive(Clone, Copy)]
pub(super) struct Flag {
    pub(super) name: &'static str,
    /// Returns the flag's values, which are none if it is absent.
    pub(super) values: fn(&Flags) -> Vec<String>,
}

/// One setting. Unless its declaration states otherwise, it is local to the node, changes at a
/// restart, and can be given only in the file.
pub(in crate::config) struct Key<K: ?Sized = dyn Kind> {
    pub(super) table: &'static str,
    pub(in crate::config) name: &'static str,
    pub(in crate::config) variable: Option<&'static str>,
    pub(super) flag: Option<Flag>,
    pub(super) reload: Reload,
    pub(super) sharing: Sharing,
    /// Whether `config show` lists the effective value. Otherwise it lists what the file has.
    pub(super) is_listed: fn(&Config) -> bool,
    /// Returns the effective value, if that is not simply the given value or else the default.
    pub(super) effective: Option<fn(&Config) -> Value>,
    description: &'static str,
    /// The value in the example file as TOML, if that is not the default.
    example: Option<&'static str>,
    pub(super) kind: K,
}

impl<K> Key<K> {
    pub(super) const fn new(name: &'static str, kind: K) -> Self {
        Self {
            table: "",
            name,
            variable: None,
            flag: None,
            reload: Reload::Restart,
            sharing: Sharing::Local,
            is_listed: |_| true,
            effective: None,
            description: "",
            example: None,
            kind,
        }
    }

    /// Adds the parts of the declaration that [`declare_keys`] supplies.
    pub(super) const fn described(mut self, table: &'static str, text: &'static str) -> Self {
        self.table = table;
        self.description = text;
        self
    }

    pub(super) const fn variable(mut self, name: &'static str) -> Self {
        self.variable = Some(name);
        self
    }

    pub(super) const fn flag(
        mut self,
        name: &'static str,
        values: fn(&Flags) -> Vec<String>,
    ) -> Self {
        self.flag = Some(Flag { name, values });
        self
    }

    pub(super) const fn reload(mut self, reload: Reload) -> Self {
        self.reload = reload;
        self
    }

    pub(super) const fn sharing(mut self, sharing: Sharing) -> Self {
        self.sharing = sharing;
        self
    }

    /// Requires the same value on all members.
    pub(super) const fn shared(self) -> Self {
        self.sharing(Sharing::Value)
    }

    pub(super) const fn listed_if(mut self, is_listed: fn(&Config) -> bool) -> Self {
        self.is_listed = is_listed;
        self
    }

    /// Leaves the setting out of `config show` unless the file has it.
    pub(super) const fn listed_as_written(self) -> Self {
        self.listed_if(|_| false)
    }

    pub(super) const fn effective(mut self, value: fn(&Config) -> Value) -> Self {
        self.effective = Some(value);
        self
    }

    pub(super) const fn example(mut self, toml: &'static str) -> Self {
        self.example = Some(toml);
        self
    }
}

#[cfg(test)]
impl Key {
    /// Returns the description with its range and default, or `None` if the key has none.
    pub(in crate::config) fn description(&self) -> Option<String> {
        let mut text = self
            .description
            .replace("{default}", &self.kind.default().to_string());
        if let Some(range) = self.kind.range() {
            text = text.replace("{range}", &format!("{} to {}", range.start(), range.end()));
        }
        (!text.is_empty()).then_some(text)
    }

    /// Returns the value in the example file, as TOML.
    pub(in crate::config) fn example_value(&self) -> String {
        self.example
            .map_or_else(|| self.kind.default().to_string(), str::to_owned)
    }
}

/// Returns the values of a field of [`Flags`] as text.
pub(super) fn texts(values: impl IntoIterator<Item = impl ToString>) -> Vec<String> {
    values.into_iter().map(|value| value.to_string()).collect()
}
