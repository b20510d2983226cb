//! The configuration of a program that embeds its own application: which settings do not apply to
//! it, and how its applications are built from its table.

use std::fmt;
use std::hash::Hasher as _;
use std::sync::Arc;

use callring_proto::app::{Apps, BoxError, MinorityPolicy};
use callring_proto::base::quota::Quotas;
use callring_runtime::config_reader::toml_reader::WrittenKey;
use callring_runtime::config_reader::{Place, Problem, Problems, ProgramSetting, Setting};
use callring_runtime::tasks::Tasks;
use serde::de::DeserializeOwned;
use siphasher::sip::SipHasher24;

use super::app::AppConfig;
use super::embedded_table::EmbeddedTable;
use super::keys;
use super::periodic::TaskConfig;

/// The applications and tasks that a program has built.
#[derive(Clone, Debug)]
pub(crate) struct EmbeddedApps {
    pub(crate) apps: Apps,
    /// `None` if the program has no task functions of its own.
    pub(crate) tasks: Option<Tasks>,
}

type Build = dyn Fn(&EmbeddedTable) -> Result<EmbeddedApps, Problems> + Send + Sync;

/// Where a program's applications come from.
#[derive(Clone)]
pub(crate) enum Embedded {
    /// The program has built them itself, and has no table.
    Fixed(Box<EmbeddedApps>),
    /// A function builds them from the program's table.
    FromTable {
        name: &'static str,
        /// The keys that may differ between members.
        per_node_keys: Vec<&'static str>,
        /// Deserialises the table without calling the function.
        check: fn(&EmbeddedTable) -> Result<(), Problems>,
        build: Arc<Build>,
    },
}

impl Embedded {
    /// The tables that configure the built-in and remote applications.
    pub(crate) const BUILTIN_TABLES: [&str; 6] =
        ["app", "peer", "route", "registrar", "api", "media"];

    /// Returns the source of the applications that `build` makes from the table `name`.
    pub(crate) fn from_table<S: DeserializeOwned>(
        name: &'static str,
        per_node_keys: Vec<&'static str>,
        build: impl Fn(S) -> Result<EmbeddedApps, BoxError> + Send + Sync + 'static,
    ) -> Self {
        assert!(
            keys::TABLES.iter().all(|table| table.name != name),
            "[{name}] is a table of callring, so the program needs another name"
        );

        Self::FromTable {
            name,
            per_node_keys,
            check: |table| table.deserialize::<S>().map(drop),
            build: Arc::new(move |table| {
                build(table.deserialize()?).map_err(|error| table.function_error(&*error))
            }),
        }
    }

    /// Returns the name of the program's table, if it has one.
    pub(crate) const fn table_name(&self) -> Option<&'static str> {
        match self {
            Self::Fixed(_) => None,
            Self::FromTable { name, .. } => Some(name),
        }
    }

    /// Takes the program's table from `file`, which is a name and its content. Adds an error to
    /// `problems` for each mistake in it, and for each table of the built-in applications.
    pub(super) fn configure(
        &self,
        file: Option<(&str, &str)>,
        written: &[WrittenKey],
        problems: &mut Vec<Problem>,
    ) -> EmbeddedConfig {
        let (file_name, _) = file.unwrap_or_default();
        problems.extend(builtin_key_errors(file_name, written));

        let table = EmbeddedTable::new(self.table_name().unwrap_or_default(), file);
        if let Self::FromTable { check, .. } = self
            && let Err(Problems(errors)) = check(&table)
        {
            problems.extend(errors);
        }

        EmbeddedConfig {
            source: self.clone(),
            table,
            built: None,
        }
    }

    /// Removes the defaults of the built-in applications, and marks the program's own settings.
    pub(super) fn adapt_list(&self, settings: &mut Vec<Setting>) {
        settings.retain(|setting| !is_builtin(&setting.table, &setting.key));

        let Self::FromTable {
            name,
            per_node_keys,
            ..
        } = self
        else {
            return;
        };
        for setting in settings {
            // An array of tables is listed under `NAME.KEY`.
            let (table, key) = setting
                .table
                .split_once('.')
                .unwrap_or((&setting.table, &setting.key));
            if table == *name {
                setting.program = Some(match per_node_keys.contains(&key) {
                    true => ProgramSetting::PerNode,
                    false => ProgramSetting::Shared,
                });
            }
        }
    }
}

/// Whether the setting configures only the built-in and remote applications.
fn is_builtin(table: &str, key: &str) -> bool {
    let outermost = table.split('.').next().unwrap_or(table);
    Embedded::BUILTIN_TABLES.contains(&outermost) || (table, key) == ("sip", "session_expires_s")
}

/// Returns an error for the first key of each table that does not apply to the program.
fn builtin_key_errors(file: &str, written: &[WrittenKey]) -> Vec<Problem> {
    let mut builtin = Vec::from_iter(
        written
            .iter()
            .filter(|key| is_builtin(&key.table, &key.key)),
    );
    builtin.dedup_by_key(|key| &key.table);

    let error = |written: &WrittenKey| Problem {
        place: Place::File {
            file: file.into(),
            line: written.line,
            key: String::new(),
        },
        text: format!(
            "{}.{} does not apply, because this program has its own application; remove the {}",
            written.table.escape_debug(),
            written.key.escape_debug(),
            if written.table == "sip" {
                "setting"
            } else {
                "table"
            }
        ),
    };
    builtin.into_iter().map(error).collect()
}

/// A program's part of a validated configuration.
#[derive(Clone)]
pub(crate) struct EmbeddedConfig {
    source: Embedded,
    table: EmbeddedTable,
    /// `None` until [`EmbeddedConfig::build`] has been called.
    built: Option<EmbeddedApps>,
}

impl fmt::Debug for EmbeddedConfig {
    /// Omits the table, because any of its values may be a secret.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EmbeddedConfig")
            .field("built", &self.built)
            .finish_non_exhaustive()
    }
}

impl EmbeddedConfig {
    /// Builds the applications, which runs the program's function if it has one.
    pub(crate) fn build(&mut self) -> Result<(), Problems> {
        self.built = Some(match &self.source {
            Embedded::Fixed(built) => (**built).clone(),
            Embedded::FromTable { build, .. } => build(&self.table)?,
        });
        Ok(())
    }

    fn built(&self) -> &EmbeddedApps {
        let built = self.built.as_ref();
        built.expect("the applications are built before a node uses them")
    }

    /// Builds the applications of `reloaded`, and returns it if they can replace the running ones.
    pub(super) fn reload(&self, mut reloaded: Self) -> Result<Option<Self>, Problems> {
        // A node keeps the task functions, periodic tasks and users that it has started with.
        let needs_restart = |built: &EmbeddedApps| {
            built.tasks.is_some()
                || built.apps.has_users()
                || !built.apps.periodic_tasks().is_empty()
        };
        if needs_restart(self.built()) {
            return Ok(None);
        }

        reloaded.build()?;
        // Established calls find their application by its name.
        let has_same_names = self.built().apps.names().eq(reloaded.built().apps.names());
        Ok((has_same_names && !needs_restart(reloaded.built())).then_some(reloaded))
    }

    /// Returns the applications with the settings that apply to them. What the program has set
    /// itself takes precedence, and [`EmbeddedConfig::warnings`] reports that.
    pub(super) fn apps(&self, config: &AppConfig) -> Apps {
        let mut apps = self.built().apps.clone();
        if apps.configured_quotas().is_none() {
            apps = apps.quotas(config.quotas.clone());
        }
        if apps.minority_policy() == MinorityPolicy::Auto {
            apps = apps.minority(config.minority);
        }
        if apps.flow_wait_time() == Apps::FLOW_WAIT {
            apps = apps.flow_wait(config.flow_wait);
        }
        config.tasks.iter().fold(apps, TaskConfig::add)
    }

    /// Returns a warning for each setting that has no effect, because the program overrides it.
    pub(super) fn warnings(&self, config: &AppConfig) -> Vec<String> {
        let apps = self.apps(config);
        let overridden = [
            (
                "the call, memory and source limits in [limits], and the `pin` of listeners",
                config.quotas != Quotas::default()
                    && apps.configured_quotas() != Some(&config.quotas),
            ),
            (
                "replication.minority",
                ![MinorityPolicy::Auto, apps.minority_policy()].contains(&config.minority),
            ),
            (
                "sip.flow_wait_s",
                ![Apps::FLOW_WAIT, apps.flow_wait_time()].contains(&config.flow_wait),
            ),
        ];

        overridden
            .into_iter()
            .filter(|(_, is_overridden)| *is_overridden)
            .map(|(settings, _)| format!("{settings}: ignored, because this program sets its own"))
            .collect()
    }

    /// Returns the task functions.
    pub(super) fn tasks(&self) -> Tasks {
        self.built().tasks.clone().unwrap_or_else(Tasks::builtin)
    }

    /// Hashes the application names, so that members can detect that they run different
    /// applications.
    pub(super) fn fingerprint(&self) -> u64 {
        let mut hash = SipHasher24::new_with_keys(0, 0);
        for name in self.built().apps.names() {
            hash.write(name.as_bytes());
            hash.write_u8(0);
        }
        hash.finish()
    }
}
