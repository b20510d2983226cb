//! The media steps of audio streams: they attach a stream at its host to a line on the engine, and
//! keep the host's route up to date.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use callring_apps::conference::Participant;
use callring_apps::media_commands::{
    LineId, MediaRequest, Release, StepOptions, StreamPhase, StreamReport, StreamRequest,
    StreamStatus,
};
use callring_proto::app::TaskRun;
use callring_stream::Route;
use serde::{Deserialize, Serialize};

use super::Streams;
use super::client::StreamHandle;
use super::conference::client::join;
use super::conference::host::Join;
use super::host::{HostStatus, NewStream, StreamUpdate};
use crate::media::MediaError;
use crate::media::line_table::{LineTable, StreamEnd};
use crate::media::lines::Lines;

/// The most bytes of a URL that are stored.
const URL_MAX: usize = 256;

/// What the session state stores of a stream. It outlives the engine.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(in crate::media) struct StoredStream {
    handle: StreamHandle,
    /// The URL of its latest connection.
    url: String,
    /// The route that its host was last sent.
    route: Route,
}

pub(in crate::media) type StoredStreams = BTreeMap<LineId, StoredStream>;

/// Operates on a call's streams during one step.
pub(in crate::media) struct StreamSteps<'a> {
    pub(in crate::media) hosts: &'a Arc<Streams>,
    pub(in crate::media) run: &'a TaskRun,
    pub(in crate::media) request: &'a MediaRequest,
    pub(in crate::media) streams: &'a mut StoredStreams,
}

impl StreamSteps<'_> {
    const fn version(&self) -> (u32, u32) {
        (self.run.epoch, self.request.number)
    }

    /// Returns the line's stream and the address at which `engine` reaches it. It opens one unless
    /// a host has the `kept` one. Returns the phase of a stream that cannot continue.
    async fn locate(
        &self,
        (line, engine): (LineId, SocketAddr),
        kept: Option<StreamHandle>,
        (wanted, options): (&StreamRequest, &StepOptions),
    ) -> Result<Result<(StreamHandle, SocketAddr), StreamPhase>, String> {
        if let Some(handle) = kept.filter(|_| options.participant.is_none())
            && let Some(address) = handle.locate(self.hosts, engine).await
        {
            return Ok(Ok((handle, address)));
        }
        let new = NewStream {
            app: self.request.app.clone(),
            call: self.run.key,
            line,
            token: getrandom::u64().map_err(|error| error.to_string())?,
            spec: wanted.spec.clone(),
            resumes: self.streams.get(&line).map(|one| one.url.clone()),
        };
        match options.participant.clone() {
            Some(participant) => {
                let request = Join {
                    new,
                    engine,
                    participant,
                    version: self.version(),
                };
                join(self.hosts, request, kept).await
            }
            None if options.has_ended => Ok(Err(StreamPhase::Closed)),
            None => StreamHandle::open(self.hosts, new, engine).await.map(Ok),
        }
    }

    /// Opens or resumes the line's stream if no host has it, and attaches it to the line. One that
    /// has ended is not resumed.
    pub(in crate::media) async fn ensure(
        &mut self,
        mut lines: Lines<'_>,
        line: LineId,
        (wanted, options): (&StreamRequest, &StepOptions),
    ) -> Result<HostStatus, MediaError> {
        let (engine, known) = (lines.inner_address(line)?, self.streams.get(&line).cloned());
        let is_replaced =
            known.is_some() && wanted.reclaims && lines.replacement(line).await?.is_some();
        let kept = known
            .as_ref()
            .map(|one| one.handle)
            .filter(|_| !is_replaced);
        let located = self.locate((line, engine), kept, (wanted, options)).await;
        let (handle, address) = match located.map_err(MediaError::Refused)? {
            Ok(located) => located,
            Err(phase) => {
                let status = StreamStatus {
                    phase,
                    ..StreamStatus::default()
                };
                return Ok(HostStatus {
                    status,
                    ..HostStatus::default()
                });
            }
        };
        if kept != Some(handle) {
            if let Some(previous) = known.as_ref().filter(|_| options.participant.is_some()) {
                previous.handle.close(self.hosts, Release::Superseded);
            }
            let (url, route) = (
                known.map(|one| one.url).unwrap_or_default(),
                Route::default(),
            );
            self.streams
                .insert(line, StoredStream { handle, url, route });
        }
        // A successor that repeats the step may have opened the stream elsewhere.
        lines.session.vary_cookies(address);
        let listen = wanted.spec.listen;
        lines
            .set_stream(line, Some(StreamEnd { address, listen }))
            .await?;
        let route = lines.table.route(line, wanted.is_paused);
        let Some(mut reply) = self
            .send(line, route, (&wanted.digits, options.participant.clone()))
            .await
        else {
            let status = StreamStatus {
                token: handle.token,
                ..StreamStatus::default()
            };
            let report = StreamReport::default();
            return Ok(HostStatus { status, report });
        };
        // The conversation may continue on the other side of a partition.
        let HostStatus { status, report } = &mut reply;
        let is_open = matches!(
            status.phase,
            StreamPhase::Connecting | StreamPhase::Connected
        );
        if (!is_open || report.has_ended)
            && !options.has_ended
            && lines.replacement(line).await?.is_some()
        {
            (status.phase, report.has_ended) = (StreamPhase::Connecting, false);
        }
        Ok(reply)
    }

    pub(in crate::media) fn close(&mut self, line: LineId) {
        if let Some(stream) = self.streams.remove(&line) {
            stream.handle.close(self.hosts, Release::Ended);
        }
    }

    /// Sends the routes that the step has changed.
    pub(in crate::media) async fn update_routes(&mut self, table: &LineTable) {
        for (line, stream) in self.streams.clone() {
            let route = table.route(line, stream.route.is_paused);
            if route != stream.route {
                self.send(line, route, ("", None)).await;
            }
        }
    }

    async fn send(
        &mut self,
        line: LineId,
        route: Route,
        (digits, participant): (&str, Option<Participant>),
    ) -> Option<HostStatus> {
        let version = self.version();
        let stream = self.streams.get_mut(&line)?;
        stream.route = route.clone();
        let update = StreamUpdate {
            version,
            participant,
            route,
            digits: digits.to_owned(),
        };
        let mut reply = stream
            .handle
            .update(self.hosts, (self.run.key, line), update)
            .await?;
        let status = &mut reply.status;
        status.url.truncate(status.url.floor_char_boundary(URL_MAX));
        if status.connections > 0 {
            stream.url.clone_from(&status.url);
        }
        Some(reply)
    }
}
