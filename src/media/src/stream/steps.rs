//! Opens, attaches and closes a call's audio streams, within one step of the call.
//!
//! A stream has two ends that fail independently: its socket at the host, and its line on the
//! engine. [`StreamSteps::ensure`] therefore repairs whichever is missing.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use callring_apps::conference::StepVersion;
use callring_apps::media_commands::{
    Attachment, LineId, MediaRequest, Release, StepOptions, StreamPhase, StreamRequest, StreamRole,
};
use callring_proto::app::TaskRun;
use callring_stream::Route;
use serde::{Deserialize, Serialize};

use super::Streams;
use super::client::{Placement, StreamHandle, StreamOwner};
use super::host::{HostStatus, NewStream, StreamUpdate};
use crate::conference::client::join;
use crate::conference::host::Join;
use crate::engine::MediaError;
use crate::line::line_table::{AttachedStream, LineTable, StreamEnd};
use crate::line::lines::Lines;

/// The most bytes of a URL that are stored.
const URL_MAX: usize = 256;

/// What the session state stores of a stream. It is kept when the call moves to another engine.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct StoredStream {
    handle: StreamHandle,
    /// The URL of its latest connection.
    url: String,
    /// The route that its host was last sent. A route has the engine's addresses for the line.
    route: Route,
}

pub(crate) type StoredStreams = BTreeMap<LineId, StoredStream>;

/// Whether a step has found that the call's engine still has the call.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum EngineCheck {
    NotChecked,
    HasCall,
    /// The engine has lost the call, so the audio that the hosts have sent last may be lost too.
    LostCall,
}

/// Operates on a call's streams during one step.
pub(crate) struct StreamSteps<'a> {
    /// The node's streams, through which requests reach the hosts.
    pub(crate) hosts: &'a Arc<Streams>,
    pub(crate) run: &'a TaskRun,
    pub(crate) request: &'a MediaRequest,
    /// This call's streams, by ID.
    pub(crate) streams: &'a mut StoredStreams,
}

impl StreamSteps<'_> {
    const fn version(&self) -> StepVersion {
        StepVersion {
            epoch: self.run.epoch,
            step: self.request.number,
        }
    }

    /// Finds a host for the stream with this ID. It opens a stream or joins a room, unless a host
    /// still has the `existing` stream.
    async fn find_host(
        &self,
        id: LineId,
        engine: SocketAddr,
        existing: Option<StreamHandle>,
        wanted: &StreamRequest,
        options: &StepOptions,
    ) -> Result<Placement, String> {
        if options.participant.is_none()
            && let Some(handle) = existing
            && let Some(address) = handle.locate(self.hosts, engine).await
        {
            return Ok(Placement::Hosted { handle, address });
        }

        let new = NewStream {
            app: self.request.app.clone(),
            call: self.run.key,
            line: id,
            token: getrandom::u64().map_err(|error| error.to_string())?,
            spec: wanted.spec.clone(),
            resumes: self.streams.get(&id).map(|stored| stored.url.clone()),
            speech: options.speech.clone(),
            conversation: options.conversation.clone(),
            detection: options.detection,
        };

        match options.participant.clone() {
            Some(participant) => {
                let request = Join {
                    new,
                    engine,
                    participant,
                    version: self.version(),
                };
                join(self.hosts, request, existing).await
            }
            None if options.has_ended => Ok(Placement::Declined(StreamPhase::Closed)),
            None => {
                let previous_host = existing.map(|handle| handle.host);
                let (handle, address) =
                    StreamHandle::open(self.hosts, new, engine, previous_host).await?;
                Ok(Placement::Hosted { handle, address })
            }
        }
    }

    /// Opens or resumes the stream with this ID if no host has it, and attaches it to its line. One
    /// that has ended is not resumed.
    pub(crate) async fn ensure(
        &mut self,
        mut lines: Lines<'_>,
        id: LineId,
        wanted: &StreamRequest,
        options: &StepOptions,
    ) -> Result<HostStatus, MediaError> {
        let attachment = options.attachment.unwrap_or(Attachment::main(id));
        let line = attachment.line;
        let stored = self.streams.get(&id).cloned();
        let engine = lines.stored_inner_address(line)?;
        // During a partition, another owner of the call may have *replaced* this stream by
        // attaching its own to the line. This stream is then opened again only if the call requests
        // that with `reclaims`. Otherwise two owners would keep taking the audio from each other
        // (SIP.md S12).
        let is_replaced =
            stored.is_some() && wanted.reclaims && lines.has_other_owners_stream(line).await?;
        let existing = match &stored {
            Some(stored) if !is_replaced => Some(stored.handle),
            _ => None,
        };

        let placement = self.find_host(id, engine, existing, wanted, options).await;
        let (handle, address) = match placement.map_err(MediaError::Refused)? {
            Placement::Hosted { handle, address } => (handle, address),
            // No host has the stream, so its status has the token 0.
            Placement::Declined(phase) => return Ok(HostStatus::in_phase(phase, 0)),
        };

        // A new stream takes the place of the stored one.
        if existing != Some(handle) {
            if stored.is_some() {
                self.invalidate_if_replaced(&lines, line).await?;
            }
            if let Some(previous) = &stored
                && options.participant.is_some()
            {
                previous.handle.close(self.hosts, Release::Superseded);
            }

            let url = stored.map(|stored| stored.url).unwrap_or_default();
            let route = Route::default();
            self.streams.insert(id, StoredStream { handle, url, route });
        }

        // A new owner that repeats this step may have opened the stream at another address. Its
        // commands then need other cookies, or the engine would replay its cached responses.
        lines.session.vary_cookies(address);
        let listen = wanted.spec.listen;
        let stream = (attachment.role != StreamRole::Detached).then_some(AttachedStream {
            end: StreamEnd { address, listen },
            attachment,
        });
        lines.set_stream(id, stream).await?;

        let update = StreamUpdate {
            digits: wanted.digits.clone(),
            participant: options.participant.clone(),
            speech: options.speech.clone(),
            ..self.route_update(lines.table.route(id, wanted.is_paused))
        };
        let Some(mut reply) = self.send_update(id, update).await else {
            return Ok(HostStatus::in_phase(StreamPhase::Connecting, handle.token));
        };

        // The end of a replaced stream is ignored, because the conversation may continue on the
        // other side of a partition (SIP.md S12).
        let HostStatus { status, report } = &mut reply;
        let is_open = matches!(
            status.phase,
            StreamPhase::Connecting | StreamPhase::Connected
        );
        let has_ended = !is_open || report.has_ended;
        if has_ended && !options.has_ended && lines.has_other_owners_stream(line).await? {
            status.phase = StreamPhase::Connecting;
            report.has_ended = false;
        }
        Ok(reply)
    }

    /// If a line has several streams and another owner has replaced them, invalidates them all. The
    /// next step of each stream then opens a new one. This must happen now: once one of them is
    /// attached again, the engine no longer shows that the others are replaced.
    async fn invalidate_if_replaced(
        &mut self,
        lines: &Lines<'_>,
        line: LineId,
    ) -> Result<(), MediaError> {
        let ids = Vec::from_iter(lines.table.streams_of(line).map(|(id, _)| id));
        if ids.len() > 1 && lines.has_other_owners_stream(line).await? {
            for (_, stream) in self.streams.iter_mut().filter(|(id, _)| ids.contains(id)) {
                stream.handle.invalidate();
            }
        }
        Ok(())
    }

    pub(crate) fn close(&mut self, id: LineId) {
        if let Some(stream) = self.streams.remove(&id) {
            stream.handle.close(self.hosts, Release::Ended);
        }
    }

    /// Sends the routes that the step has changed. If the step has checked the call's engine, it
    /// sends the unchanged routes too, so that their hosts get the result.
    pub(crate) async fn update_routes(&mut self, table: &LineTable, engine_check: EngineCheck) {
        for (id, stream) in self.streams.clone() {
            let route = table.route(id, stream.route.is_paused);
            if route != stream.route || engine_check != EngineCheck::NotChecked {
                let update = StreamUpdate {
                    has_lost_engine: engine_check == EngineCheck::LostCall,
                    ..self.route_update(route)
                };
                self.send_update(id, update).await;
            }
        }
    }

    const fn route_update(&self, route: Route) -> StreamUpdate {
        StreamUpdate {
            version: self.version(),
            route,
            digits: String::new(),
            participant: None,
            has_lost_engine: false,
            speech: None,
        }
    }

    /// Sends an update to the stream's host, and stores the route and the reported URL. Returns
    /// `None` if the stream is unknown or lost.
    async fn send_update(&mut self, id: LineId, update: StreamUpdate) -> Option<HostStatus> {
        let stream = self.streams.get_mut(&id)?;
        stream.route = update.route.clone();
        let owner = StreamOwner {
            call: self.run.key,
            line: id,
        };
        let mut reply = stream.handle.update(self.hosts, owner, update).await?;

        let status = &mut reply.status;
        status.url.truncate(status.url.floor_char_boundary(URL_MAX));
        if status.connections > 0 {
            stream.url.clone_from(&status.url);
        }
        Some(reply)
    }
}
