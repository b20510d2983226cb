//! Drives the TwiML interpreter: sends its requests, and keeps its recordings.
//!
//! An application's handler may have side effects, such as charging a card. A request is therefore
//! sent again only if it has never left this node, or if another member has taken the call over.
//!
//! TwiML is Twilio's XML language for call control. The interpreter, in `callring_twiml`, does no
//! IO. For each event, [`Twiml::respond`] fetches the document that it requests, if any, and
//! returns its commands as a webhook's response.

pub mod announcements;
pub mod archive;
mod callbacks;
pub(super) mod config;
pub(crate) mod indexers;
pub(crate) mod keys;
pub(crate) mod numbers;
pub mod preflight;
mod storage;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use callring_apps::media_commands::RecordingDelivery;
use callring_apps::remote::hide_passwords;
use callring_apps::remote::task_payloads::{DeliveryOutcome, EventDelivery};
use callring_proto::app::BoxError;
use callring_proto::base::ids::CallId;
use callring_runtime::http::{Backoff, Client, HttpError, Retries, Url, describe_response};
use callring_runtime::service_errors::{Service, ServiceErrors, ServiceKind};
use callring_runtime::util::{Bulkheads, wall};
use callring_twiml::{
    API_VERSION, Interpreter, RecordingName, Reply, Request, Target, Track, call_sid,
    conference_sid, is_sid, recording_sid,
};
use hyper::Response;
use hyper::header::{CONTENT_TYPE, LOCATION, SET_COOKIE};
use serde_json::Value;
use tokio::time::{Instant, sleep, timeout};

use self::archive::{Archive, Upload};
pub(super) use self::callbacks::send_callback;
use self::config::TwimlConfig;
use self::storage::Storage;
pub use self::storage::StorageError;
use crate::EXCHANGE_TARGET;
use crate::RemoteApp;
use crate::RemoteApps;
use crate::audio::mixdown::Mixdown;
use crate::health::{AttemptOutcome, FailureKind};
use crate::locked;

/// For how long a document is requested from a server that accepts no connection.
const CONNECT_TIME: Duration = Duration::from_secs(3);
const CONNECT_BACKOFF: Backoff = Backoff {
    first: Duration::from_millis(200),
    max: Duration::from_millis(200),
};

/// What a node has for an application with `twiml_url`.
pub struct Twiml {
    pub config: TwimlConfig,
    pub storage: Option<Arc<Archive>>,
}

/// Computes the secret half of a recording's SID.
type SidHasher<'a> = &'a (dyn Fn(&str) -> u64 + Sync);

/// Returns the Unix time in milliseconds.
fn now() -> u64 {
    wall().as_millis() as u64
}

fn reply_of(response: Response<Bytes>) -> Reply {
    let values = |name| {
        response
            .headers()
            .get_all(name)
            .iter()
            .map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned())
    };
    Reply {
        status: response.status().as_u16(),
        content_type: values(CONTENT_TYPE).next().unwrap_or_default(),
        location: values(LOCATION).next(),
        cookies: values(SET_COOKIE).collect(),
        body: response.body().to_vec(),
    }
}

/// Makes one attempt, and reports its outcome to the metrics and the service errors. `hosts`
/// limits the requests that `max_asked` does not.
async fn send(
    app: &RemoteApp,
    call: Option<CallId>,
    request: &Request,
    token: &str,
    hosts: Option<&Bulkheads>,
) -> Result<Reply, HttpError> {
    let (url, _) = request.url();
    let url: Url = url
        .parse()
        .map_err(|reason: &str| HttpError::Broken(reason.to_owned()))?;

    let limit = app.config.settings.timeout;
    let began = Instant::now();
    let timed_out = HttpError::Broken(format!("no response within {} ms", limit.as_millis()));
    let sent = Box::pin(app.outlet.send_as_twilio(&url, request, token));
    let limited = async {
        match hosts {
            Some(hosts) => hosts.of(&url.host_and_port()).run(sent).await?,
            None => sent.await,
        }
    };
    let result = timeout(limit, limited).await;

    let attempt = match &result {
        Ok(Ok(response)) if response.status().as_u16() < 400 => {
            AttemptOutcome::Answered(String::new())
        }
        Ok(Ok(response)) => {
            let quoted = response
                .clone()
                .map(|body| app.quotable_body(&body).to_vec().into());
            AttemptOutcome::Failed(FailureKind::ErrorResponse, describe_response(&url, &quoted))
        }
        Ok(Err(error)) if error.is_unsent() => {
            AttemptOutcome::Failed(FailureKind::NotRunning, error.to_string())
        }
        Ok(Err(error)) => AttemptOutcome::Failed(FailureKind::ConnectionBroken, error.to_string()),
        Err(_) => AttemptOutcome::Failed(FailureKind::Timeout, timed_out.to_string()),
    };

    // Errors are grouped by server and not by URL, because paths may contain IDs.
    let service = Service::new(ServiceKind::Application, &url.host_and_port());
    match &attempt {
        AttemptOutcome::Failed(_, error) => app.errors.report(&service, call, error),
        _ => app.errors.succeeded(&service, began),
    }
    locked(&app.delivery_counters).record_attempt(&attempt, began.elapsed());
    result.unwrap_or(Err(timed_out)).map(reply_of)
}

/// Logs the parameters of a request and the document, for `callring dev`.
fn log_exchange(
    app: &RemoteApp,
    call: CallId,
    delivery: &EventDelivery,
    request: &Request,
    reply: Option<&Reply>,
) {
    if delivery.secret || app.config.speech.is_confidential() {
        return;
    }

    let document = reply
        .filter(|reply| !reply.content_type.starts_with("audio/"))
        .map(|reply| &reply.body);
    tracing::trace!(
        target: EXCHANGE_TARGET,
        key = %call,
        url = request.url().0,
        form = request.body(),
        document = document.map(|body| hide_passwords(&String::from_utf8_lossy(body)).into_owned()),
        "TwiML requested"
    );
}

impl RemoteApp {
    /// Returns the function that computes the secret half of a recording's SID, alike on all
    /// members. Its key is the application's auth token, or else the cluster's key.
    #[doc(hidden)]
    pub async fn sid_hasher(&self, apps: &RemoteApps) -> impl Fn(&str) -> u64 {
        let node = apps.started_node().await;
        move |text| {
            self.outlet.keyed_hash(text).unwrap_or_else(|| {
                // The ID that the admin API shows for a call contains the same hash of its Call-ID.
                // No Call-ID has a line break, so a caller cannot make that ID reveal a SID.
                let text = format!("recording\n{}\n{text}", self.config.settings.name);
                node.keyed_hash(text.as_bytes())
            })
        }
    }
}

/// Returns the SID of a recording of the room with this name and ID, after `index` earlier ones.
pub fn room_recording_sid(hasher: SidHasher<'_>, room: &str, id: &str, index: u32) -> String {
    let secret = match index {
        0 => hasher(id),
        _ => hasher(&format!("{id}-{index}")),
    };
    recording_sid(&conference_sid(room, id), secret)
}

impl Twiml {
    pub(super) fn new(
        config: &TwimlConfig,
        client: &Client,
        errors: &ServiceErrors,
    ) -> Result<Self, String> {
        let settings = &config.settings;
        let open = |storage| {
            let storage = Storage::new(storage, client.clone(), errors.clone())
                .map_err(|error| error.to_string())?;
            let service = Service::new(ServiceKind::Recording, &settings.name)
                .described_as("the archive of calls and recordings");
            Ok::<_, String>(Archive::new(
                storage,
                &settings.account_sid,
                errors.clone(),
                service,
            ))
        };

        Ok(Self {
            config: config.clone(),
            storage: config.storage.as_ref().map(open).transpose()?,
        })
    }

    /// Requests a document.
    async fn fetch(
        &self,
        app: &RemoteApp,
        call: CallId,
        request: &Request,
        token: &str,
        delivery: &EventDelivery,
    ) -> Result<Reply, String> {
        if delivery.tries > 0 && !self.config.repeats_after_takeover {
            return Err("the call's previous owner may have sent the request".to_owned());
        }

        let end = Instant::now() + CONNECT_TIME;
        let mut retries = Retries::lasting(CONNECT_TIME, CONNECT_BACKOFF);
        loop {
            let permit = tokio::time::timeout_at(end, app.events.limit.permits.acquire()).await;
            let permit = permit.map_err(|_| "max_asked requests are in progress")?;
            let result = send(app, Some(call), request, token, None).await;
            drop(permit);

            let is_unsent = result.as_ref().is_err_and(HttpError::is_unsent);
            match retries.next_pause(None) {
                Some(pause) if is_unsent => sleep(pause).await,
                _ => return result.map_err(|error| error.to_string()),
            }
        }
    }

    /// Responds to an event.
    pub(super) async fn respond(
        &self,
        apps: &RemoteApps,
        app: &RemoteApp,
        call: CallId,
        delivery: &EventDelivery,
    ) -> DeliveryOutcome {
        // The last event of a call takes no commands, so it needs no interpreter.
        if delivery.event == "over" {
            return DeliveryOutcome::Answered(r#"{"twiml":{"notes":[]}}"#.to_owned());
        }

        let event: Value = match serde_json::from_str(&delivery.body) {
            Ok(event) => event,
            Err(error) => return DeliveryOutcome::Bug(format!("the event is not JSON: {error}")),
        };
        let keyed_hash = app.sid_hasher(apps).await;
        let mut interpreter = Interpreter::new(&self.config.settings, &keyed_hash, &event, now());
        if let Some((request, token)) = interpreter.request() {
            let reply = self.fetch(app, call, &request, &token, delivery).await;
            log_exchange(app, call, delivery, &request, reply.as_ref().ok());
            interpreter.on_reply(reply, now());
        }

        interpreter
            .finish()
            .map_or_else(DeliveryOutcome::Bug, DeliveryOutcome::Answered)
    }

    fn storage(&self) -> Result<&Arc<Archive>, String> {
        self.storage
            .as_ref()
            .ok_or_else(|| "the application has no `storage`".to_owned())
    }

    /// Stores a part of a call's recording.
    pub async fn put_call_recording(
        &self,
        hasher: SidHasher<'_>,
        call: CallId,
        part: &RecordingDelivery,
        audio: &Mixdown,
    ) -> Result<(), BoxError> {
        let key = &call.to_string();
        // The `fallback` commands may record under any name.
        let name = RecordingName::parse(&part.name).unwrap_or_else(|| RecordingName {
            // A recording can be downloaded without a password, so its SID must not be derivable
            // from the CallSid.
            sid: recording_sid(&call_sid(key, 0), hasher(&format!("{call} {}", part.name))),
            leg: 0,
            source: "RecordVerb".to_owned(),
            track: Track::Both,
        });

        let upload = Upload {
            sid: &name.sid,
            owner: &call_sid(key, name.leg),
            source: &name.source,
            track: name.track,
            number: if part.is_last {
                None
            } else {
                Some(part.number)
            },
            audio,
        };
        Ok(self.storage()?.put_recording(upload).await?)
    }

    /// Stores a recording of the room with this name and ID, after `index` earlier ones.
    pub async fn put_room_recording(
        &self,
        hasher: SidHasher<'_>,
        room: &str,
        id: &str,
        index: u32,
        audio: &Mixdown,
    ) -> Result<(), BoxError> {
        let upload = Upload {
            sid: &room_recording_sid(hasher, room, id, index),
            owner: &conference_sid(room, id),
            source: "Conference",
            track: Track::Both,
            number: None,
            audio,
        };
        Ok(self.storage()?.put_recording(upload).await?)
    }

    /// Returns the audio of a prompt, if that is the URL of one of the application's recordings.
    pub async fn recording_as_prompt(&self, url: &str) -> Option<Result<Bytes, String>> {
        let settings = &self.config.settings;
        let start = format!(
            "{}/{API_VERSION}/Accounts/{}/Recordings/",
            settings.api_url, settings.account_sid
        );

        // Only an absolute URL can match. It is parsed to remove a user and password from it.
        let (base, is_get) = ("", true);
        let (bare, _) = Target::resolve(base, url, is_get).ok()?.split_login();
        let name = url.strip_prefix(&start).or(bare.strip_prefix(&start))?;
        let sid = name
            .split(['.', '?'])
            .next()
            .filter(|sid| is_sid(sid, "RE"))?;

        let audio = self.storage.as_ref()?.wav(sid).await;
        // The REST API asks `upstream_url` for a recording that the storage lacks.
        if matches!(audio, Ok(None)) && self.config.upstream.is_some() {
            return None;
        }
        let audio = audio.map_err(|error| error.to_string());
        Some(audio.and_then(|audio| audio.ok_or_else(|| "there is no such recording".to_owned())))
    }
}
