//! The shell of applications in any language: how their calls' questions reach them.
//!
//! | file | what lives there |
//! |---|---|
//! | `ask` | the tasks: an event, try after try; a word to another call |
//! | `lane` | room for their runs |
//! | `health` | what failures say of an endpoint, and of an event |
//! | `endpoints` | a try at one of some URLs |
//! | `pool`, `worker` | a try at one of all members' workers; one's WebSocket |
//! | `members` | what members tell each other of workers and watchers |
//! | `watchers` | events for dashboards |
//! | `tally` | what is counted |
//! | `outlet` | requests in an application's name, signed |
//!
//! May use the node's public door. Must not know what an event or a command means.

mod ask;
mod endpoints;
mod health;
mod lane;
mod members;
mod outlet;
mod pool;
mod tally;
mod watchers;
mod worker;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use callring_proto::base::time::millis;
use tokio::sync::Semaphore;

use self::endpoints::Endpoints;
use self::health::Health;
use self::lane::{Lane, RUNS_MAX};
use self::members::{Heard, Members};
pub use self::outlet::Outlet;
use self::outlet::Secrets;
use self::pool::Pool;
pub(crate) use self::tally::Figures;
use self::tally::Tally;
use self::watchers::Watchers;
pub(crate) use self::worker::Worker;
use crate::apps::remote::errands::{ASK, TELL};
use crate::config::RemoteConfig;
use crate::http::Url;
use crate::locked::locked;
use crate::tasks::Tasks;

/// Largest answer: a state, commands, and the spaces between them.
const ANSWER_BYTES_MAX: usize = 48 * 1024;

/// All of a node's remote applications.
pub struct Exchange {
    apps: BTreeMap<&'static str, Arc<Application>>,
    members: Members,
    /// For the runs of all lanes.
    room: Semaphore,
    tellings: Lane,
}

/// One of them.
pub struct Application {
    /// Its `[app.NAME]`.
    pub config: RemoteConfig,
    /// The way to its URLs.
    pub outlet: Outlet,
    own: Taker,
    /// Apart, so that no call is refused for a billing system that is down.
    cdr: Option<Taker>,
    pool: Pool,
    workers_health: Mutex<Health>,
    watchers: Watchers,
    heard: Mutex<Heard>,
    tally: Mutex<Tally>,
}

/// Who takes events: URLs, or where there are none, workers.
struct Taker {
    lane: Lane,
    endpoints: Endpoints,
}

impl Application {
    fn new(config: &RemoteConfig) -> Result<Self, String> {
        let taker = |urls: &[Url]| Taker {
            lane: Lane::new(config.max_asked),
            endpoints: Endpoints::new(urls),
        };
        Ok(Self {
            config: config.clone(),
            outlet: Outlet::new(config)?,
            own: taker(&config.urls),
            cdr: config.cdr.as_ref().map(std::slice::from_ref).map(taker),
            pool: Pool::new(config.settings.name),
            workers_health: Mutex::default(),
            watchers: Watchers::default(),
            heard: Mutex::default(),
            tally: Mutex::default(),
        })
    }

    pub(crate) fn figures(&self) -> Figures {
        let tally = locked(&self.tally).clone();
        let mut figures = Figures {
            app: self.config.settings.name,
            tally,
            workers: self.pool.offers().len(),
            ..Figures::default()
        };
        for taker in self.cdr.iter().chain([&self.own]) {
            let (asked, waiting) = taker.lane.load();
            figures.asked += asked;
            figures.waiting += waiting;
            figures.urls_down += taker.endpoints.down();
        }
        figures
    }
}

impl Exchange {
    /// Reads the files that are named.
    ///
    /// # Errors
    /// The first that is of no use.
    pub fn new(configs: &[RemoteConfig]) -> Result<Arc<Self>, String> {
        let mut apps = BTreeMap::new();
        for config in configs {
            apps.insert(config.settings.name, Arc::new(Application::new(config)?));
        }
        Ok(Arc::new(Self {
            apps,
            members: Members::default(),
            room: Semaphore::new(RUNS_MAX),
            tellings: Lane::new(RUNS_MAX),
        }))
    }

    /// `tasks`, with those that the calls of remote applications run.
    #[must_use]
    pub fn tasks(self: &Arc<Self>, tasks: Tasks) -> Tasks {
        let (asking, telling) = (self.clone(), self.clone());
        tasks
            .with(ASK, move |run| ask::ask(asking.clone(), run))
            .with(TELL, move |run| ask::tell(telling.clone(), run))
    }

    /// Reads all secrets anew. They count once what this gives is called.
    pub(crate) fn read_secrets(&self) -> Result<impl FnOnce(), String> {
        let read = self.apps().map(|app| Secrets::read(&app.config));
        let all = read.collect::<Result<Vec<_>, _>>()?;
        Ok(move || {
            for (app, secrets) in self.apps().zip(all) {
                *locked(&app.outlet.secrets) = secrets;
            }
        })
    }

    pub(crate) fn apps(&self) -> impl Iterator<Item = &Arc<Application>> {
        self.apps.values()
    }

    /// The application of this name.
    #[must_use]
    pub fn app(&self, name: &str) -> Option<&Arc<Application>> {
        self.apps.get(name)
    }
}

/// The time since 1970.
fn clock() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
}
