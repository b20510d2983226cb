//! Audio streams between calls and bots (SIP.md S12), or conference rooms (S15).
//!
//! A *stream* is an RTP socket that exchanges a call's audio with its engine, for a bot, a speech
//! recogniser, machine detection or a conference room. A *bot* is an external WebSocket server that
//! receives a call's audio and may send audio back, or does both in text.
//!
//! A stream's *host* is the cluster member that has its RTP socket
//! and its WebSocket. The module `host` holds the streams of this member, and runs one `task` for
//! each on the `threads`. The call's owner uses `client` to reach the host and to detect its
//! failure. The host may be another member. A `recorder` is reached in the same way.

mod attachment;
pub(crate) mod client;
mod connect;
mod connection;
mod conversation;
mod detection;
pub(crate) mod host;
mod listener;
mod protocol;
mod recognition;
mod recorder;
pub(crate) mod recorder_steps;
pub(crate) mod reporter;
pub(crate) mod steps;
mod task;
pub(crate) mod threads;
pub(crate) mod ticks;

use std::collections::BTreeSet;
use std::future::ready;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::{Arc, Weak};

use async_trait::async_trait;
use bytes::Bytes;
use callring_proto::base::ids::{CallId, NodeId};
use callring_runtime::util::Stall;
use callring_webhooks::member_paths::{Indirect, forward};
use callring_webhooks::{RemoteApp, RemoteApps, StreamCapacity};

use self::client::HostMonitor;
use self::connect::Bots;
pub(crate) use self::connect::connect_early;
pub use self::connection::check;
use self::host::Host;
pub use self::host::StreamRow;
use self::recorder::Recorders;
pub(crate) use crate::conference::client::leave;
use crate::conference::host::RoomHost;
use crate::engine::{EngineUpdate, Engines};
use crate::prompt::PromptCache;
use crate::spool::members::Spools;
use crate::spool::{Request, handover};

/// A node's state for audio streams, both as their host and as the owner of their calls.
pub struct Streams {
    pub apps: Arc<RemoteApps>,
    pub(crate) prompts: Arc<PromptCache>,
    pub host: Host,
    monitor: HostMonitor,
    bots: Arc<Bots>,
    pub(crate) rooms: RoomHost,
    recorders: Recorders,
    pub(crate) spools: Arc<Spools>,
    pub(crate) engines: Engines,
    /// Lets a method that has only `&self` start a task.
    pub(crate) weak_self: Weak<Self>,
}

impl Streams {
    /// `spool` is the directory for recordings.
    pub fn new(apps: &Arc<RemoteApps>, engines: &Engines, spool: PathBuf) -> Arc<Self> {
        let streams = Arc::new_cyclic(|weak_self| Self {
            apps: apps.clone(),
            prompts: Arc::default(),
            host: Host::default(),
            monitor: HostMonitor::default(),
            bots: Arc::default(),
            rooms: RoomHost::new(),
            recorders: Recorders::default(),
            spools: Arc::new(Spools::new(spool, apps.clone())),
            engines: engines.clone(),
            weak_self: weak_self.clone(),
        });
        apps.set_stream_capacity(Arc::<Self>::downgrade(&streams));
        streams.start_spool();
        streams
    }

    fn start_spool(&self) {
        if !self.engines.is_empty() {
            self.spools.local.start();
        }
    }

    pub const fn engines(&self) -> &Engines {
        &self.engines
    }

    /// Installs the engines of a reload.
    pub fn set_engines(&self, update: EngineUpdate) {
        self.engines.apply(update);
        self.start_spool();
    }

    /// Drops the cached prompts of the applications that a reload has changed.
    pub fn forget_prompts(&self, apps: &BTreeSet<&'static str>) {
        self.prompts.forget(apps);
    }

    /// Returns the directory of the spool if it hangs.
    pub fn hanging_spool(&self) -> Option<Stall> {
        self.spools.local.stall()
    }

    /// Writes the audio that the recorders still hold. A node calls it just before it exits.
    pub async fn flush_recordings(&self) {
        if self.engines.is_empty() {
            return;
        }

        let spool = &self.spools.local;
        self.recorders.close_all(spool);
        // Requests are executed in order, so this one waits for the writes.
        if let Err(error) = spool.execute(Request::List(Vec::new())).await {
            tracing::warn!(%error, "cannot write the end of the recordings");
        }
    }

    /// Ends this member's recorders, and passes the audio that only it has to other members. A
    /// draining node calls it just before it exits.
    pub async fn hand_over_recordings(&self) {
        if !self.engines.is_empty() {
            self.flush_recordings().await;
            handover::hand_over(self.spools.clone()).await;
        }
    }

    /// Moves this member's rooms to other members. A draining node calls it just before it exits.
    pub async fn evacuate_rooms(&self) {
        self.rooms.evacuate().await;
    }

    /// Serves another member's request about streams, rooms, spools or workers. Returns `None` if
    /// it is for another subsystem.
    ///
    /// If the link between two members has failed, a third member forwards their requests.
    /// Forwarded requests are served only here, so they cannot reach another subsystem.
    pub fn serve(
        &self,
        sender: NodeId,
        request: &Bytes,
    ) -> Option<Pin<Box<dyn Future<Output = Bytes> + Send>>> {
        if let Some(response) = self.spools.serve(request) {
            return Some(Box::pin(response));
        }

        let respond = |origin, request: &[u8]| {
            if self.apps.on_batch(origin, request) {
                Some(Vec::new())
            } else {
                self.host.on_request(self, request)
            }
        };

        let response = match Indirect::decode(request) {
            Some(Indirect::To(to, request)) => {
                let node = self.apps.node()?.clone();
                return Some(Box::pin(forward(node, sender, to, request)));
            }
            Some(Indirect::From(origin, request)) => {
                Indirect::response(&respond(origin, &request).unwrap_or_default())
            }
            None => respond(sender, request)?.into(),
        };
        Some(Box::pin(ready(response)))
    }
}

#[async_trait]
impl StreamCapacity for Streams {
    async fn check(&self, app: &RemoteApp, call: CallId) -> Result<(), String> {
        client::check_capacity(self, app, call).await
    }
}
