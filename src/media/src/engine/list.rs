//! Keeps the list of engines in step with the configuration, and runs the tasks of each engine.
//!
//! An engine that a reload removes gets no new calls, but is monitored for as long as it has any.
//! Its entry stays in the list, so that a step can borrow an [`Engine`] while a reload runs.

use std::io;
use std::net::SocketAddr;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use callring_runtime::node::Node;
use callring_runtime::quality::QualityLedger;
use callring_runtime::util::{JoinSetExt as _, locked};
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::{Engine, EngineConfig, Engines};
use super::{capacity, dtmf, dtmf_path, health, orphan_cleanup, resolve, segment_path};

/// The maximum number of different engines that a node has from its start to its stop.
pub(super) const ENGINES_MAX: usize = 1_024;
/// A removed engine is closed once it has had no calls for this long. Until then, this member can
/// take over the calls that others place on it before their own reload.
const CLOSE_AFTER: Duration = Duration::from_mins(5);
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Adds the tasks of another module for one engine.
type AddTasks = fn(&Arc<Engine>, &Node, &mut JoinSet<()>);

/// How an engine relates to the configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Standing {
    Configured,
    /// It has been removed, and is still monitored.
    Removed,
    /// It has been removed, and its tasks have ended.
    Closed,
}

/// All engines that the node has had, in the order in which they were added.
#[derive(Debug)]
pub(super) struct EngineList {
    cluster: String,
    /// The filled slots precede the empty ones.
    slots: Box<[OnceLock<Arc<Engine>>]>,
    added: Notify,
    pub(super) quality: Arc<OnceLock<QualityLedger>>,
}

impl EngineList {
    pub(super) fn iter(&self) -> impl Iterator<Item = &Arc<Engine>> {
        self.slots.iter().map_while(OnceLock::get)
    }
}

/// The engines of a configuration, ready to be installed.
#[must_use]
#[derive(Default)]
pub struct EngineUpdate {
    added: Vec<Arc<Engine>>,
    kept: Vec<KeptEngine>,
}

struct KeptEngine {
    engine: Arc<Engine>,
    /// Its new configuration and the address of its `ng_tcp`, unless nothing has changed.
    change: Option<(EngineConfig, SocketAddr)>,
}

impl KeptEngine {
    async fn prepare(engine: &Arc<Engine>, config: &EngineConfig) -> Self {
        let running = engine.config();
        let has_same_tcp =
            (running.ng_tcp, &running.ng_tcp_host) == (config.ng_tcp, &config.ng_tcp_host);
        let ng_tcp = if has_same_tcp {
            *engine.ng_tcp.borrow()
        } else {
            // If the name does not resolve, `refresh_loop` reports that and tries again.
            let resolved = resolve::resolve(config).await;
            resolved.map_or(config.ng_tcp, |resolved| resolved.ng_tcp)
        };

        Self {
            engine: engine.clone(),
            change: (*running != *config).then(|| (config.clone(), ng_tcp)),
        }
    }
}

impl Engines {
    /// Opens the engines for a member of the named cluster. They count as up until found down.
    ///
    /// # Errors
    /// If a socket cannot be opened.
    pub async fn open(configs: &[EngineConfig], cluster: &str) -> io::Result<Self> {
        let engines = Self(Arc::new(EngineList {
            cluster: cluster.to_owned(),
            slots: (0..ENGINES_MAX).map(|_| OnceLock::new()).collect(),
            added: Notify::new(),
            quality: Arc::default(),
        }));
        engines.apply(engines.prepare(configs).await?);
        Ok(engines)
    }

    /// Opens those of `configs` that are new. Only one update may be pending at a time.
    ///
    /// # Errors
    /// If a socket cannot be opened, or the list is full.
    pub async fn prepare(&self, configs: &[EngineConfig]) -> io::Result<EngineUpdate> {
        let list = &self.0;
        let mut update = EngineUpdate::default();
        for config in configs {
            let name = config.name();
            let known = list.iter().find(|engine| engine.config().name() == name);
            match known {
                Some(engine) => update.kept.push(KeptEngine::prepare(engine, config).await),
                None => {
                    let mut engine = Engine::open(config, &list.cluster).await?;
                    engine.quality = list.quality.clone();
                    update.added.push(Arc::new(engine));
                }
            }
        }

        if list.iter().count() + update.added.len() > ENGINES_MAX {
            return Err(io::Error::other(format!(
                "the node has had {ENGINES_MAX} different engines since it started; restart it"
            )));
        }
        Ok(update)
    }

    /// Makes the engines of `update` the configured ones.
    pub(crate) fn apply(&self, update: EngineUpdate) {
        let EngineUpdate { added, kept } = update;
        let is_kept = |engine| kept.iter().any(|kept| Arc::ptr_eq(&kept.engine, engine));
        let is_removed = |engine: &_| !is_kept(*engine);
        let removed = Vec::from_iter(self.0.iter().filter(is_removed));

        // The removals come last, so that a new call finds an engine at every moment.
        let free_slots = self.0.slots.iter().filter(|slot| slot.get().is_none());
        for (slot, engine) in free_slots.zip(added) {
            slot.get_or_init(|| engine);
        }
        self.0.added.notify_one();

        for KeptEngine { engine, change } in kept {
            if let Some((config, ng_tcp)) = change {
                engine.set_config(config, ng_tcp);
            }
            engine.standing.send_replace(Standing::Configured);
        }
        for engine in removed {
            replace_standing(engine, Standing::Configured, Standing::Removed);
        }
    }

    /// Monitors the present and future engines, and notifies calls of DTMF digits and lost
    /// sessions, for as long as it is polled.
    pub async fn watch(self, node: Node, add_tasks: AddTasks) {
        let mut supervisors = JoinSet::new();
        loop {
            for engine in self.0.iter().skip(supervisors.len()) {
                let supervisor = supervise(self.clone(), engine.clone(), node.clone(), add_tasks);
                supervisors.spawn_boxed(supervisor);
            }
            self.0.added.notified().await;
        }
    }
}

/// Returns whether the standing was `from`.
fn replace_standing(engine: &Engine, from: Standing, to: Standing) -> bool {
    engine.standing.send_if_modified(|standing| {
        let is_replaced = *standing == from;
        if is_replaced {
            *standing = to;
        }
        is_replaced
    })
}

/// Runs the tasks of an engine whenever it is not closed.
async fn supervise(engines: Engines, engine: Arc<Engine>, node: Node, add_tasks: AddTasks) {
    let mut standing = engine.standing.subscribe();
    loop {
        let mut tasks = JoinSet::new();
        let listener = engine.clone();
        tasks.spawn_boxed(async move { listener.ng.listen().await });
        tasks.spawn_boxed(health::ping_loop(engine.clone()));
        tasks.spawn_boxed(capacity::probe_loop(engine.clone()));
        tasks.spawn_boxed(segment_path::probe_loop(engine.clone()));
        tasks.spawn_boxed(resolve::refresh_loop(engine.clone()));
        let calls = health::monitor_calls(engines.clone(), engine.clone(), node.clone());
        tasks.spawn_boxed(calls);
        tasks.spawn_boxed(dtmf::listen(engine.clone(), node.clone()));
        tasks.spawn_boxed(dtmf_path::monitor(engine.clone()));
        tasks.spawn_boxed(orphan_cleanup::sweep(engine.clone(), node.clone()));
        add_tasks(&engine, &node, &mut tasks);

        close_when_unused(&engine).await;
        tasks.shutdown().await;
        engine.connected.store(false, Relaxed);
        locked(&engine.last_listed_calls).clear();

        // The engine owns the sender, so this cannot fail.
        let _ = standing.wait_for(|now| *now != Standing::Closed).await;
    }
}

/// Waits until the engine has been removed and then unused for [`CLOSE_AFTER`], and closes it.
async fn close_when_unused(engine: &Engine) {
    let mut used_at = Instant::now();
    loop {
        sleep(IDLE_CHECK_INTERVAL).await;
        if engine.is_in_use() {
            used_at = Instant::now();
        } else if used_at.elapsed() >= CLOSE_AFTER
            && replace_standing(engine, Standing::Removed, Standing::Closed)
        {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use callring_proto::base::ids::CallId;

    use super::*;

    const CALL: CallId = CallId {
        position: 1,
        nonce: 1,
    };

    /// Nothing is sent to these addresses, because no test watches the engines.
    fn config(port: u16) -> EngineConfig {
        let address = SocketAddr::from(([127, 0, 0, 1], port));
        EngineConfig {
            ng: address,
            ng_host: None,
            ng_tcp: address,
            ng_tcp_host: None,
            dead: Duration::from_secs(1),
            sweep: Duration::from_secs(1),
            recording_dir: None,
            dscp: None,
            needs_digits: false,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn removed_engine_is_closed_after_its_last_call_and_can_return() {
        let engines = Engines::open(&[config(1)], "c").await.unwrap();
        let old = engines.choose(CALL).unwrap();
        locked(&old.tracked_calls).insert(CALL);
        engines.apply(engines.prepare(&[config(2)]).await.unwrap());

        let other_call = CallId { nonce: 2, ..CALL };
        assert_eq!(engines.candidates(other_call, &[]).len(), 1);
        assert_ne!(engines.choose(other_call).unwrap().id(), old.id());
        assert!(!engines.should_evacuate(old));
        let closing = tokio::time::timeout(2 * CLOSE_AFTER, close_when_unused(old));
        assert!(closing.await.is_err() && engines.report()[0].removed);

        locked(&old.tracked_calls).clear();
        assert_eq!(engines.report().len(), 1);
        close_when_unused(old).await;
        assert!(engines.by_id(old.id()).is_none());

        let changed = EngineConfig {
            ng_tcp: config(3).ng_tcp,
            ..config(1)
        };
        engines.apply(engines.prepare(&[changed]).await.unwrap());
        assert_eq!(engines.choose(other_call).unwrap().id(), old.id());
        assert_eq!(old.resolved_config().ng_tcp.port(), 3);
    }
}
