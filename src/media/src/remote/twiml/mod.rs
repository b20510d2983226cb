//! Drives the TwiML interpreter: sends its requests and its callbacks, and keeps its recordings.
//!
//! A handler may charge a card, so a request is sent again only if it has never left this node, or
//! if the call has a new owner.

mod archive;
pub(super) mod config;
mod s3;
mod storage;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use callring_apps::remote::task_payloads::{DeliveryOutcome, EventDelivery};
use callring_proto::app::{BoxError, TaskRun};
use callring_proto::base::ids::CallId;
use callring_twiml::{
    API_VERSION, Effect, Interpreter, Queued, RecordingName, Reply, Request, call_sid,
    conference_sid, recording_sid,
};
use hyper::Response;
use hyper::header::{CONTENT_TYPE, LOCATION, SET_COOKIE};
use serde_json::Value;
use tokio::time::{Instant, sleep, timeout};

pub use self::archive::is_sid;
use self::archive::{Archive, Upload};
use self::config::TwimlConfig;
use self::storage::Storage;
use super::health::{AttemptOutcome, FailureKind};
use super::{RemoteApp, RemoteApps, locked};
use crate::http::{Client, HttpError, Url, describe_response};
use crate::log;
use crate::service_errors::{Service, ServiceKind};
use crate::util::wall;

/// For how long a document is requested from a server that accepts no connection.
const CONNECT_TIME: Duration = Duration::from_secs(3);
const CONNECT_INTERVAL: Duration = Duration::from_millis(200);
/// For how many ms a callback is retried that has never been sent.
const CALLBACK_TIME: u64 = 300_000;
/// A recording that is not stored after this many ms is reported as absent.
const UPLOAD_TIME: u64 = 60_000;

/// What a node has for an application with `twiml_url`.
pub struct Twiml {
    pub config: TwimlConfig,
    pub storage: Option<Archive>,
}

fn now() -> u64 {
    wall().as_millis() as u64
}

fn reply_of(response: Response<Bytes>) -> Reply {
    let values = |name| {
        response
            .headers()
            .get_all(name)
            .iter()
            .map(|one| String::from_utf8_lossy(one.as_bytes()).into_owned())
    };
    Reply {
        status: response.status().as_u16(),
        content_type: values(CONTENT_TYPE).next().unwrap_or_default(),
        location: values(LOCATION).next(),
        cookies: values(SET_COOKIE).collect(),
        body: response.body().to_vec(),
    }
}

const fn is_unsent(error: &HttpError) -> bool {
    matches!(error, HttpError::Refused | HttpError::Unreached(_))
}

/// Makes one attempt, and reports its outcome to the metrics and the service errors.
async fn send(
    app: &RemoteApp,
    call: CallId,
    request: &Request,
    token: &str,
) -> Result<Reply, HttpError> {
    let url: Url = request
        .url()
        .0
        .parse()
        .map_err(|reason: &str| HttpError::Broken(reason.to_owned()))?;
    let (limit, began) = (app.config.settings.timeout, Instant::now());
    let late = HttpError::Broken(format!("no response within {} ms", limit.as_millis()));
    let result = timeout(
        limit,
        Box::pin(app.outlet.send_as_twilio(&url, request, token)),
    )
    .await;
    let (kind, error) = match &result {
        Ok(Ok(response)) if response.status().as_u16() < 400 => (FailureKind::Erred, None),
        Ok(Ok(response)) => (FailureKind::Erred, Some(describe_response(&url, response))),
        Ok(Err(error)) if is_unsent(error) => (FailureKind::Gone, Some(error.to_string())),
        Ok(Err(error)) => (FailureKind::Broke, Some(error.to_string())),
        Err(_) => (FailureKind::Late, Some(late.to_string())),
    };
    // Paths may have IDs, so only the server is a service.
    let service = Service::new(ServiceKind::Application, &url.host_and_port());
    match &error {
        Some(error) => app.errors.report(&service, Some(call), error),
        None => app.errors.succeeded(&service, began),
    }
    let attempt = error.map_or(AttemptOutcome::Answered(String::new()), |error| {
        AttemptOutcome::Failed(kind, error)
    });
    locked(&app.tally).record_attempt(&attempt, began.elapsed());
    result.unwrap_or(Err(late)).map(reply_of)
}

/// Returns the function that computes the secret half of a recording's SID, alike on all members.
/// Its key is the application's auth token, or else the cluster's key.
async fn sid_hasher(apps: &RemoteApps, app: &RemoteApp) -> impl Fn(&str) -> u64 {
    let node = apps.started_node().await;
    move |text| {
        app.outlet.keyed_hash(text).unwrap_or_else(|| {
            // No Call-ID has a line break, so no caller can learn this hash from a call's key.
            let text = format!("recording\n{}\n{text}", app.config.settings.name);
            node.keyed_hash(text.as_bytes())
        })
    }
}

impl Twiml {
    pub(super) fn new(config: &TwimlConfig, client: &Client) -> Result<Self, String> {
        let storage = config
            .storage
            .as_ref()
            .map(|one| Storage::new(one, client.clone()));
        Ok(Self {
            config: config.clone(),
            storage: storage
                .transpose()?
                .map(|storage| Archive::new(storage, &config.settings.account_sid)),
        })
    }

    /// Requests a document.
    async fn fetch(
        &self,
        app: &RemoteApp,
        call: CallId,
        (request, token): &(Request, String),
        delivery: &EventDelivery,
    ) -> Result<Reply, String> {
        if delivery.tries > 0 && !self.config.repeats {
            return Err("the call's previous owner may have sent the request".to_owned());
        }
        let end = Instant::now() + CONNECT_TIME;
        loop {
            let permit = tokio::time::timeout_at(end, app.events.lane.permits.acquire()).await;
            let permit = permit.map_err(|_| "max_asked requests are in progress")?;
            match send(app, call, request, token).await {
                Err(error) if is_unsent(&error) && Instant::now() + CONNECT_INTERVAL < end => {
                    drop(permit);
                }
                result => return result.map_err(|error| error.to_string()),
            }
            sleep(CONNECT_INTERVAL).await;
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
        if delivery.event == "over" {
            return DeliveryOutcome::Answered(r#"{"twiml":{"notes":[]}}"#.to_owned());
        }
        let event: Value = serde_json::from_str(&delivery.body).unwrap_or_default();
        let keyed_hash = sid_hasher(apps, app).await;
        let mut interpreter = Interpreter::new(&self.config.settings, &keyed_hash, &event, now());
        if let Some(request) = interpreter.request() {
            interpreter.on_reply(self.fetch(app, call, &request, delivery).await, now());
        }
        interpreter
            .finish()
            .map_or_else(DeliveryOutcome::Bug, DeliveryOutcome::Answered)
    }

    fn storage(&self) -> Result<&Archive, String> {
        self.storage
            .as_ref()
            .ok_or_else(|| "the application has no `storage`".to_owned())
    }

    /// Stores a part of a call's recording with this name. `number` is its position, unless it is
    /// the last.
    pub(crate) async fn put_call_recording(
        &self,
        apps: &RemoteApps,
        app: &RemoteApp,
        (call, name): (CallId, &str),
        number: Option<u32>,
        wav: Bytes,
    ) -> Result<(), String> {
        let keyed_hash = sid_hasher(apps, app).await;
        // The `fallback` commands may record under any name.
        let RecordingName { sid, leg, source } = RecordingName::parse(name).unwrap_or_else(|| {
            // The audio needs no password, so its SID must not follow from the CallSid.
            let secret = keyed_hash(&format!("{call} {name}"));
            let sid = recording_sid(&call_sid(&call.to_string(), 0), secret);
            RecordingName {
                sid,
                leg: 0,
                source: "RecordVerb".to_owned(),
            }
        });
        let upload = Upload {
            sid: &sid,
            owner: &call_sid(&call.to_string(), leg),
            source: &source,
            number,
            wav,
        };
        self.storage()?.put_recording(upload).await
    }

    /// Stores a recording of the room with this name and ID, after `index` earlier ones.
    pub(crate) async fn put_room_recording(
        &self,
        apps: &RemoteApps,
        app: &RemoteApp,
        room: &str,
        id: &str,
        index: u32,
        wav: Bytes,
    ) -> Result<(), String> {
        let keyed_hash = sid_hasher(apps, app).await;
        let secret = match index {
            0 => keyed_hash(id),
            _ => keyed_hash(&format!("{id}-{index}")),
        };

        let owner = &conference_sid(room, id);
        let sid = &recording_sid(owner, secret);
        let upload = Upload {
            sid,
            owner,
            source: "Conference",
            number: None,
            wav,
        };
        self.storage()?.put_recording(upload).await
    }

    /// Returns the audio of a prompt, if that is the URL of one of the application's recordings.
    pub(crate) async fn own_prompt(&self, url: &str) -> Option<Result<Bytes, String>> {
        let settings = &self.config.settings;
        let start = format!(
            "{}/{API_VERSION}/Accounts/{}/Recordings/",
            settings.api_url, settings.account_sid
        );
        let sid = url
            .strip_prefix(&start)?
            .split(['.', '?'])
            .next()
            .filter(|sid| is_sid(sid, "RE"))?;
        let audio = self.storage.as_ref()?.audio(sid).await;
        Some(audio.and_then(|audio| audio.ok_or_else(|| "there is no such recording".to_owned())))
    }

    /// Returns the parameters that a recording has once it is stored.
    async fn recording_params(
        &self,
        sid: &str,
        queued_at: u64,
    ) -> Result<Vec<(String, String)>, String> {
        let recording = match self.storage()?.await_recording(sid).await? {
            None if now() < queued_at + UPLOAD_TIME => {
                return Err("the recording is not stored yet".to_owned());
            }
            None => return Ok(vec![("RecordingStatus".into(), "absent".into())]),
            Some(recording) => recording,
        };
        let fields = [
            ("Status", "status"),
            ("Duration", "duration"),
            ("Channels", "channels"),
            ("StartTime", "start_time"),
        ];
        let text = |value: &Value| {
            value
                .as_str()
                .map_or_else(|| value.to_string(), str::to_owned)
        };
        Ok(fields
            .map(|(name, field)| (format!("Recording{name}"), text(&recording[field])))
            .into())
    }
}

/// Runs the task [`SEND_CALLBACK`](callring_apps::remote::task_payloads::SEND_CALLBACK). An error
/// makes the call repeat it, and delays its later callbacks.
pub(super) async fn send_callback(
    apps: Arc<RemoteApps>,
    run: TaskRun,
) -> Result<Vec<u8>, BoxError> {
    let Queued {
        app,
        token,
        at,
        effect,
    } = serde_json::from_slice(&run.task.payload)?;
    let app = apps.app(&app).ok_or("no such application")?;
    let twiml = app
        .twiml
        .as_ref()
        .ok_or("the application has no `twiml_url`")?;
    let request = match effect {
        Effect::Callback(request) => Ok(Some(request)),
        Effect::Archive(call) => twiml.storage()?.put_call(&call).await.map(|()| None),
        Effect::RecordingCallback(sid, mut request) => {
            twiml.recording_params(&sid, at).await.map(|more| {
                request.params.extend(more);
                Some(request)
            })
        }
    };
    let error = match request {
        Ok(None) => return Ok(Vec::new()),
        Ok(Some(request)) => match send(app, run.key, &request, &token).await {
            Err(error) if is_unsent(&error) => error.to_string(),
            _ => return Ok(Vec::new()),
        },
        Err(error) => {
            app.recording_failed(run.key, &error);
            error
        }
    };
    if now() < at + CALLBACK_TIME {
        return Err(error.into());
    }
    log::warn!(key = %run.key, error, "dropping a callback that has failed for five minutes");
    Ok(Vec::new())
}
