//! The `main` of a program that embeds its own application.

use std::path::Path;
use std::process::ExitCode;

use callring_proto::app::{App, Apps, BoxError};
use callring_runtime::tasks::Tasks;
use serde::de::DeserializeOwned;

use crate::config::{Embedded, EmbeddedApps};
use crate::service::Executable;

/// A server program with its own application, version and table in the configuration file.
///
/// It has the commands of `callring`, such as `status` and `config check`, except those for the
/// built-in applications. Without a command, it runs a node.
///
/// ```no_run
#[doc = include_str!("../../examples/redirect.rs")]
/// ```
#[derive(Clone, Debug)]
pub struct Program {
    name: &'static str,
    version: &'static str,
    per_node_keys: Vec<&'static str>,
}

impl Program {
    /// Describes a program. `name` is that of its executable and of its table. `--version`,
    /// `members` and `status` show `version`, which is usually `env!("CARGO_PKG_VERSION")`.
    ///
    /// # Panics
    /// Unless `name` consists of ASCII letters, digits, `-` and `_`.
    #[must_use]
    pub fn new(name: &'static str, version: &'static str) -> Self {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
        assert!(
            !name.is_empty() && name.bytes().all(is_allowed),
            "the name of a program consists of letters, digits, `-` and `_`"
        );

        Self {
            name,
            version,
            per_node_keys: Vec::new(),
        }
    }

    /// Names the keys of the table that may differ between members, such as a node's own address.
    /// `status` reports a difference in any other key.
    #[must_use]
    pub fn per_node_keys(mut self, keys: &[&'static str]) -> Self {
        self.per_node_keys.extend(keys);
        self
    }

    /// Runs the command line, as the whole of `main`. `build` makes an [`App`] or [`Apps`] from the
    /// program's table.
    ///
    /// A key that `S` does not have is an error. Serde hides such keys in a type that uses
    /// `flatten`, `tag` or `untagged`, which therefore needs `deny_unknown_fields`. If the file has
    /// no such table, `S` gets its defaults. A program without settings takes `()`.
    ///
    /// `build` is called at the start, at each reload, and by `config check` and `preflight`, in
    /// the context of a tokio runtime. Its error is logged, so it must not contain a secret.
    /// callring itself never shows a value of the table.
    ///
    /// After a reload, the new applications handle all calls, including the established ones. A
    /// change needs a restart instead if the applications have users or periodic tasks, or if
    /// their names change.
    ///
    /// # Panics
    /// If the program has the name of one of callring's tables, such as `registrar`.
    pub fn run<S: DeserializeOwned, A: Into<Apps>>(
        self,
        build: impl Fn(S) -> Result<A, BoxError> + Send + Sync + 'static,
    ) -> ExitCode {
        self.run_embedded(move |settings| {
            let apps = build(settings)?.into();
            Ok(EmbeddedApps { apps, tasks: None })
        })
    }

    /// Like [`Program::run`], but `build` also returns the task functions. A node keeps those that
    /// it has started with, so a reload does not call `build`, and reports that a change of the
    /// table needs a restart.
    ///
    /// ```no_run
    /// use callring::{Program, TaskRun, Tasks, apps::Answer};
    ///
    /// #[derive(serde::Deserialize)]
    /// struct Settings {
    ///     greeting_file: String,
    /// }
    ///
    /// Program::new("greeter", "1.0.0").run_with(|settings: Settings| {
    ///     let greeting = std::fs::read(&settings.greeting_file)?;
    ///     let greet = move |_: TaskRun| std::future::ready(std::io::Result::Ok(greeting.clone()));
    ///     Ok((Answer::default(), Tasks::builtin().with("greet", greet)))
    /// });
    /// ```
    pub fn run_with<S: DeserializeOwned, A: Into<Apps>>(
        self,
        build: impl Fn(S) -> Result<(A, Tasks), BoxError> + Send + Sync + 'static,
    ) -> ExitCode {
        self.run_embedded(move |settings| {
            let (apps, tasks) = build(settings)?;
            Ok(EmbeddedApps {
                apps: apps.into(),
                tasks: Some(tasks),
            })
        })
    }

    fn run_embedded<S: DeserializeOwned>(
        self,
        build: impl Fn(S) -> Result<EmbeddedApps, BoxError> + Send + Sync + 'static,
    ) -> ExitCode {
        super::execute(&Executable {
            name: self.name,
            version: Some(self.version),
            embedded: Some(Embedded::from_table(self.name, self.per_node_keys, build)),
        })
    }
}

/// Runs the command line of a program with `app`, as the whole of `main`. It is like
/// [`Program::run`], but the program has no version and no table of its own, and is named after
/// its executable.
pub fn run(app: impl App) -> ExitCode {
    run_with(app, Tasks::builtin())
}

/// Like [`run`], with several applications or with your own tasks. [`Apps::quotas`] overrides the
/// call, memory and source limits in `[limits]`.
pub fn run_with(apps: impl Into<Apps>, tasks: Tasks) -> ExitCode {
    let built = EmbeddedApps {
        apps: apps.into(),
        tasks: Some(tasks),
    };

    let path = std::env::args_os().next().unwrap_or_default();
    let name = Path::new(&path).file_name().and_then(|name| name.to_str());
    super::execute(&Executable {
        // clap needs a name that lives as long as the process.
        name: name.map_or("callring", |name| name.to_owned().leak()),
        version: None,
        embedded: Some(Embedded::Fixed(Box::new(built))),
    })
}
