//! Reloads the configuration, certificates, users and secrets of a running node, on SIGHUP or an
//! admin request.
//!
//! Certificates, users and secrets, which programs write, are also reloaded when their files
//! change. The configuration file is not, because it may be half edited.
//!
//! A reload reads and validates all files before it applies any, so that an invalid file leaves the
//! running configuration in effect.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use callring_proto::app::Users;
use callring_runtime::node::Node;
use callring_runtime::util::{fd_limit, locked, spawn, spawn_blocking};
use tokio::runtime::Handle;
use tokio::signal::unix::Signal;
use tokio::task::AbortHandle;
use tracing::{info, warn};

use super::admin_access;
use super::flags::Settings;
use super::log::LevelHandle;
use crate::admin::{Access, AdminHandler, ReloadOutcome, SharedReloadState};
use crate::api::service::Remotes;
use crate::cdr::CdrWriter;
use crate::config::{Config, ConfigDiff, Embedded, Env, ListedConfig, UsersFile, for_members};
use crate::trace::Tracer;

/// How often the files are checked for changes.
const POLL_INTERVAL: Duration = Duration::from_secs(30);

/// The modification time of each watched file, or `None` for one that has no readable metadata.
type ModificationTimes = Vec<Option<SystemTime>>;

/// The inputs from which a node's configuration is loaded, and the handles that apply a reload.
pub(super) struct ConfigSource {
    pub(super) settings: Settings,
    pub(super) env: Env,
    /// `None` if a flag or variable sets the log level.
    pub(super) level: Option<LevelHandle>,
    /// `None` unless the program embeds its own application.
    pub(super) embedded: Option<Embedded>,
    pub(super) tracer: Arc<Tracer>,
    pub(super) cdrs: CdrWriter,
}

struct Reloader {
    node: Node,
    source: ConfigSource,
    remotes: Remotes,
    admin_access: Access,
    /// Lets the blocking methods wait for the node's asynchronous ones.
    runtime: Handle,
    /// The results that `callring status` reports.
    state: SharedReloadState,
    /// The configuration in effect. The lock is held for a whole reload, which serialises reloads.
    running: Mutex<ListedConfig>,
    /// The users file in effect, unless it has no users.
    filled_users_file: Mutex<Option<PathBuf>>,
}

/// Starts watching for reload triggers. Returns the admin handler with reloading enabled, and a
/// handle that stops the watcher.
pub(super) fn start(
    node: &Node,
    admin_handler: AdminHandler,
    source: ConfigSource,
    running: ListedConfig,
    remotes: Remotes,
    admin_access: Access,
    hangup: Option<Signal>,
) -> (AdminHandler, AbortHandle) {
    let users = running.config.app.users.as_ref();
    let filled = users.filter(|file| file.read().is_ok_and(|users| users.count() > 0));
    let reloader = Arc::new(Reloader {
        filled_users_file: Mutex::new(filled.and_then(|file| file.path.clone())),
        node: node.clone(),
        source,
        remotes,
        admin_access,
        runtime: Handle::current(),
        state: admin_handler.reload_state(),
        running: Mutex::new(running),
    });
    reloader.record_passwords(&locked(&reloader.running).config);

    let admin_handler = admin_handler.reloading(Arc::new({
        let reloader = reloader.clone();
        move || reloader.reload_all()
    }));
    let admin_handler = admin_handler.testing_routes(Arc::new({
        let reloader = reloader.clone();
        move |call| locked(&reloader.running).config.test_route(call)
    }));

    let watching = spawn(watch(reloader, admin_handler.clone(), hangup));
    (admin_handler, watching.abort_handle())
}

// These methods block. They read all inputs before they change anything.
impl Reloader {
    /// Reloads the configuration and the files that it names.
    fn reload_all(&self) -> Result<ReloadOutcome, String> {
        let source = &self.source;
        let mut running = locked(&self.running);
        let loaded = if source.settings.is_rereadable(&source.env) {
            source
                .settings
                .load(&source.env, source.embedded.as_ref())?
        } else {
            running.clone()
        };
        if loaded.config.name != running.config.name {
            // The file was emptied, or belongs to another machine.
            return Err(format!(
                "the configuration is for node \"{}\", but this node is \"{}\"",
                loaded.config.name, running.config.name
            ));
        }

        let mut new_warnings = loaded.config.warnings.clone();
        new_warnings.retain(|warning| !running.config.warnings.contains(warning));
        let change =
            ConfigDiff::between(&running, loaded).map_err(|problems| problems.to_string())?;
        let ConfigDiff { config, .. } = &change;
        let apps = config.apps()?;
        let apply_cdrs = source.cdrs.prepare(&config.cdr)?;
        let preparing = self.remotes.prepare_engines(&config.app.media);
        let apply_engines = self.runtime.block_on(preparing)?;
        let reloaded = self.reload_files(config, &change.changed_apps)?;

        // The files have been accepted and applied, so the settings follow. The shards come after
        // the engines and the delivery of events, which their first new call may need.
        apply_engines();
        apply_cdrs();
        let kinds = config.app.webhook_kinds();
        self.node.tasks().errors().set_webhook_kinds(kinds);
        self.runtime.block_on(async {
            let node = &self.node;
            node.reload_replicate_from(config.replication.when).await;
            node.reload_apps(apps, config.advertised_hash()).await;
        });
        self.record_passwords(config);

        let mut limits = config.limits;
        limits.connections = fd_limit::raise_limit(limits.connections);
        self.node.reload_limits(limits);
        self.runtime
            .block_on(source.tracer.configure(config.trace.clone()));
        if let Some(level) = &source.level {
            level.set(&config.log_level)?;
        }

        let changed = change.changed.join(", ");
        let restart = change.restart.join(", ");
        info!(changed, "configuration reloaded");
        for warning in config.override_warnings().iter().chain(&new_warnings) {
            warn!("{warning}");
        }
        if let Some(conflict) = &change.conflict {
            warn!(
                why = %conflict,
                "the changes to routes, peers, applications, media engines and the registrar wait \
                 for the restart, because they are invalid with the running listeners"
            );
        }
        if !restart.is_empty() {
            warn!(
                restart,
                "some changed settings take effect only after a restart"
            );
        }

        *running = ListedConfig {
            config: change.config,
            settings: change.settings,
        };
        running.config.warnings.extend(new_warnings);
        Ok(ReloadOutcome {
            changed: change.changed,
            restart: change.restart,
            settings: Some(for_members(running.settings.clone(), &self.node)),
            ..reloaded
        })
    }

    /// Records a keyed hash of each trunk's password, so that `callring status` can compare the
    /// passwords between members.
    fn record_passwords(&self, config: &Config) {
        let hashes = config
            .app
            .logins
            .iter()
            .filter_map(|login| {
                let password = callring_runtime::pki::secret(&login.password_file).ok()?;
                // The same keyed hash is applied to Call-IDs, and SIP tags are derived from the
                // result. A caller could therefore test a guessed password by sending it as a
                // Call-ID. The line break prevents that, because no Call-ID can contain one.
                let text = format!("password\n{}", password.trim());
                Some((login.peer.clone(), self.node.keyed_hash(text.as_bytes())))
            })
            .collect();

        locked(&self.state).passwords = hashes;
    }

    /// Reloads certificates, users, secrets and tokens, and installs the remote applications of
    /// `config`. Those that are not in `changed_apps` keep their settings.
    fn reload_files(
        &self,
        config: &Config,
        changed_apps: &BTreeSet<&'static str>,
    ) -> Result<ReloadOutcome, String> {
        let certificates = config.read_certificates().collect::<Result<Vec<_>, _>>()?;

        // Without a path, the table has only the domains.
        let file = config.app.users.as_ref();
        let path = file.and_then(|file| file.path.clone());
        let users = file
            .map(UsersFile::read)
            .transpose()
            .map_err(|error| error.to_string())?;
        let user_count = path.as_ref().and(users.as_ref()).map(Users::count);
        if user_count == Some(0) && path == *locked(&self.filled_users_file) {
            // The file is most likely being written.
            return Err("the users file contains no users".to_owned());
        }
        if let Some((file, users)) = file.zip(users.as_ref()) {
            for warning in file.warnings_for(users) {
                warn!("{warning}");
            }
        }

        let unchanged =
            |reason| format!("{reason}; the previous tokens and secrets remain in effect");
        let apply_remotes = config
            .api_access()
            .and_then(|access| {
                let apps = &config.app.remotes;
                let tasks = self.node.tasks();
                self.remotes
                    .prepare_reload(apps, changed_apps, tasks, access)
            })
            .map_err(unchanged)?;
        let admin_access = admin_access::load(config, &self.source.env).map_err(unchanged)?;
        let http = config.http.load()?;
        let hep_password = config.trace.read_hep_password()?;

        // Everything has been read. The certificates come first, because only they can still be
        // rejected.
        self.node
            .reload_certificates(&certificates)
            .map_err(|error| error.to_string())?;
        apply_remotes();
        self.admin_access.reload(&admin_access);
        for warning in config
            .app
            .remotes
            .iter()
            .filter_map(callring_webhooks::auth_token_warning)
        {
            warn!("{warning}");
        }
        self.node.tasks().http_settings().replace(http);
        self.source.tracer.set_hep_password(hep_password);

        let files = remote_files(config).map(|file| file.display().to_string());
        let reloaded = ReloadOutcome {
            files: files.collect(),
            users: user_count,
            ..ReloadOutcome::default()
        };
        *locked(&self.filled_users_file) = path.filter(|_| user_count != Some(0));
        if let Some(users) = users {
            self.runtime.block_on(self.node.reload_users(users));
        }
        Ok(reloaded)
    }

    /// Reloads the files if their modification times differ from `last_seen`, and updates that. The
    /// first check, for which it is `None`, only records the times.
    fn reload_if_changed(&self, admin: &AdminHandler, last_seen: &mut Option<ModificationTimes>) {
        let running = locked(&self.running);
        let current = modification_times(&running.config);
        let previous = last_seen.replace(current.clone());
        if previous.is_none_or(|previous| previous == current) {
            return;
        }

        let result = self.reload_files(&running.config, &BTreeSet::new());
        admin.on_files_reloaded(result.is_err());
        match result {
            Ok(_) => info!("certificates, secrets and users reloaded"),
            Err(reason) => warn!(
                why = reason,
                "cannot reload certificates, secrets and users; keeping the previous ones"
            ),
        }
    }
}

/// What has woken the watcher.
#[derive(Clone, Copy)]
enum Trigger {
    /// It is time to check the files for changes.
    Timer,
    /// SIGHUP has requested a full reload.
    Hangup,
}

/// Reloads on SIGHUP, and checks the files for changes periodically.
async fn watch(reloader: Arc<Reloader>, admin_handler: AdminHandler, mut hangup: Option<Signal>) {
    let mut last_seen = None;
    let mut trigger = Trigger::Timer;

    loop {
        let reloader = reloader.clone();
        let admin_handler = admin_handler.clone();
        let checked = spawn_blocking(move || {
            match trigger {
                Trigger::Timer => reloader.reload_if_changed(&admin_handler, &mut last_seen),
                Trigger::Hangup => {
                    if let Err(reason) = admin_handler.reload() {
                        warn!(
                            why = reason,
                            "reload failed; keeping the previous configuration"
                        );
                    }
                }
            }
            last_seen
        });
        last_seen = checked.await.unwrap_or_else(|error| {
            tracing::error!(%error, "the check for changed files did not complete");
            Default::default()
        });

        let requested = async {
            match &mut hangup {
                Some(hangup) => hangup.recv().await,
                None => std::future::pending().await,
            }
        };
        trigger = tokio::select! {
            _ = requested => Trigger::Hangup,
            () = tokio::time::sleep(POLL_INTERVAL) => Trigger::Timer,
        };
    }
}

/// Returns the modification time of each watched file.
fn modification_times(config: &Config) -> ModificationTimes {
    let certificates = config
        .certificate_files()
        .into_iter()
        .flat_map(|files| [files.cert, files.key]);
    let users = config
        .app
        .users
        .iter()
        .filter_map(|users| users.path.clone());

    certificates
        .chain(remote_files(config).cloned())
        .chain(users)
        .map(|file| {
            std::fs::metadata(file)
                .and_then(|data| data.modified())
                .ok()
        })
        .collect()
}

/// Returns the paths of the applications' secrets, the tokens, certificates and keys of `[api]` and
/// `[admin]`, the files of `[[http]]`, and the HEP password.
fn remote_files(config: &Config) -> impl Iterator<Item = &PathBuf> {
    let secrets = config.app.remotes.iter().flat_map(|app| &app.secret_file);
    let listeners = config.api.iter().chain([&config.admin]);
    let tokens = listeners.clone().flat_map(|listener| &listener.token_file);
    let tls = listeners.flat_map(|listener| &listener.tls);
    secrets
        .chain(tokens)
        .chain(config.http.files())
        .chain(&config.trace.hep_password_file)
        .chain(tls.flat_map(|tls| [&tls.cert, &tls.key]))
}
