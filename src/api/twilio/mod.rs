//! Twilio's REST API, for TwiML applications (docs/twiml.md): its authentication, its paths and
//! its errors.
//!
//! Each TwiML application appears as one Twilio account, which the account SID in the path selects.
//! A SID is Twilio's identifier: two letters for its kind, and 32 hexadecimal digits. The kinds are
//! `CA` (a leg of a call), `CF` (a conference), `QU` (a queue), `RE` (a recording) and `TR` (a
//! transcription).
//!
//! [`UnauthenticatedRequest::serve`] checks the password and reads the parameters. The result is an
//! [`AccountRequest`], to which the module of each resource adds its handlers.

mod audio;
mod calls;
mod conferences;
mod cors;
mod dates;
mod forms;
mod members;
mod numbers;
mod pages;
mod participants;
mod queues;
mod recordings;
mod transcriptions;
mod upstream;

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use axum::body::Body;
use axum::extract::{Path, Request, State};
use axum::http::header::{AUTHORIZATION, CONNECTION, RETRY_AFTER, WWW_AUTHENTICATE};
use axum::http::request::Parts;
use axum::http::{HeaderMap, Method, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use axum::routing::any;
use axum::{Extension, Json, Router};
use callring_runtime::http::server::access::Access;
use callring_runtime::http::server::connection_slots::ConnectionPermit;
use callring_runtime::http::server::guard::{ClientAddr, REQUEST_TIMEOUT, check_origin};
use callring_runtime::http::server::listeners::LocalUser;
use callring_runtime::http::server::tokens::Right;
use callring_runtime::http::server::{HttpError, PathParam};
use callring_twiml::{API_VERSION, Form, Invalid, Settings, is_sid};
use callring_webhooks::RemoteApp;
use callring_webhooks::twiml::archive::Archive;
use callring_webhooks::twiml::{StorageError, Twiml};
use data_encoding::BASE64;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::Api;

/// Twilio's error code for an invalid parameter.
const INVALID_PARAMETER: u32 = 20_001;
/// Twilio's error code for a failed authentication.
const PERMISSION_DENIED: u32 = 20_003;
/// The error code for a plain HTTP status is this plus the status, such as 20404.
const HTTP_STATUS_CODES: u32 = 20_000;
/// The `Retry-After` of a 429, which a full backlog of outbound calls causes.
const RETRY_AFTER_S: &str = "1";

/// An error response in Twilio's format.
struct TwilioError {
    status: StatusCode,
    /// Twilio's error code.
    code: u32,
    message: String,
}

type RestResult = Result<Response, TwilioError>;

impl TwilioError {
    /// Returns a 400 with this error code.
    fn invalid(code: u32, message: impl Into<String>) -> Self {
        Self {
            status: StatusCode::BAD_REQUEST,
            code,
            message: message.into(),
        }
    }

    /// Returns a 503, for a failure of the cluster or the storage.
    fn unavailable(message: impl Into<String>) -> Self {
        HttpError(StatusCode::SERVICE_UNAVAILABLE, message.into()).into()
    }
}

impl IntoResponse for TwilioError {
    fn into_response(self) -> Response {
        let Self {
            status,
            code,
            message,
        } = self;
        let body = Json(json!({
            "code": code,
            "message": message,
            "more_info": format!("https://www.twilio.com/docs/errors/{code}"),
            "status": status.as_u16(),
        }));

        let challenge = (status == StatusCode::UNAUTHORIZED).then_some([
            (WWW_AUTHENTICATE, r#"Basic realm="callring""#),
            (CONNECTION, "close"),
        ]);
        let retry =
            (status == StatusCode::TOO_MANY_REQUESTS).then_some([(RETRY_AFTER, RETRY_AFTER_S)]);
        (status, challenge, retry, body).into_response()
    }
}

impl From<HttpError> for TwilioError {
    fn from(HttpError(status, message): HttpError) -> Self {
        Self {
            status,
            code: HTTP_STATUS_CODES + u32::from(status.as_u16()),
            message,
        }
    }
}

impl From<Invalid> for TwilioError {
    fn from(invalid: Invalid) -> Self {
        let (code, message) = invalid;
        Self::invalid(code, message)
    }
}

impl From<StorageError> for TwilioError {
    fn from(error: StorageError) -> Self {
        tracing::warn!(%error, "a REST request has failed");
        Self::unavailable("the storage is unavailable; the node's log has the reason")
    }
}

/// An authenticated request for a resource of one account, which is one TwiML application.
struct AccountRequest<'a> {
    api: &'a Api,
    app: &'a Arc<RemoteApp>,
    twiml: &'a Twiml,
    uri: &'a Uri,
    headers: &'a HeaderMap,
    /// The parameters of its query and its body.
    form: Form,
    /// Whether `upstream_url` gets the request if the response is 404.
    upstream_follows: bool,
    /// The members that have missed a query of this request. Later queries do not wait for them.
    /// The lock is needed because a list runs several queries concurrently.
    unreachable: Mutex<Vec<String>>,
}

fn not_found(uri: &Uri) -> TwilioError {
    let message = format!("The requested resource {} was not found", uri.path());
    HttpError(StatusCode::NOT_FOUND, message).into()
}

/// Turns a 404 into `None`.
fn none_if_not_found<T>(result: Result<T, TwilioError>) -> Result<Option<T>, TwilioError> {
    match result {
        Err(TwilioError {
            status: StatusCode::NOT_FOUND,
            ..
        }) => Ok(None),
        result => result.map(Some),
    }
}

impl AccountRequest<'_> {
    const fn settings(&self) -> &Settings {
        &self.twiml.config.settings
    }

    /// Returns the storage of ended calls, conferences and recordings, if the application has one.
    fn archive(&self) -> Option<&Archive> {
        self.twiml.storage.as_deref()
    }

    /// Returns the storage, if there is one and `sid` is a valid SID with this prefix.
    fn archive_for(&self, sid: &str, prefix: &str) -> Option<&Archive> {
        match is_sid(sid, prefix) {
            true => self.archive(),
            false => None,
        }
    }

    fn not_found(&self) -> TwilioError {
        not_found(self.uri)
    }

    /// Adds the fields of a resource that depend on the settings.
    fn with_configured_fields(&self, mut resource: Value) -> Value {
        let settings = self.settings();
        match resource["sid"].as_str().and_then(|sid| sid.get(..2)) {
            Some("RE") => {
                let uri = resource["uri"].as_str().unwrap_or_default();
                let path = uri.trim_end_matches(".json");
                resource["media_url"] = json!(format!("{}{path}", settings.api_url));
            }
            Some("CA") => {
                let side = if resource["direction"] == "inbound" {
                    "to"
                } else {
                    "from"
                };
                let own_number = resource[side]
                    .as_str()
                    .and_then(|number| settings.own_number(number));
                resource["phone_number_sid"] =
                    json!(own_number.map(|number| number.sid(&settings.account_sid)));
            }
            _ => {}
        }
        resource
    }

    fn respond(&self, resource: Value) -> Response {
        Json(self.with_configured_fields(resource)).into_response()
    }

    fn respond_created(&self, resource: Value) -> Response {
        (StatusCode::CREATED, self.respond(resource)).into_response()
    }

    async fn route(&self, method: &str, path: &[&str]) -> RestResult {
        match (method, path) {
            ("POST", ["Calls"]) => self.create_call().await,
            ("GET", ["Calls"]) => self.list_calls().await,
            ("GET", ["Calls", sid]) => Ok(self.respond(self.find_leg(sid).await?.resource)),
            ("POST", ["Calls", sid]) => self.update_call(sid).await,
            ("DELETE", ["Calls", sid]) => self.delete_call(sid).await,

            ("GET", ["Recordings"]) => {
                let owner = self.form.get("CallSid").or(self.form.get("ConferenceSid"));
                self.list_recordings(owner).await
            }
            ("GET" | "DELETE", ["Recordings", sid]) => {
                self.serve_recording(method, None, sid).await
            }
            ("POST", ["Calls", call, "Recordings"]) => self.start_recording(call).await,
            ("GET", ["Calls" | "Conferences", owner, "Recordings"]) => {
                self.list_recordings(Some(owner)).await
            }
            ("POST", ["Calls" | "Conferences", owner, "Recordings", sid]) => {
                self.update_recording(owner, sid).await
            }
            ("GET" | "DELETE", ["Calls" | "Conferences", owner, "Recordings", sid]) => {
                self.serve_recording(method, Some(owner), sid).await
            }

            ("GET", ["Transcriptions"]) => self.list_transcriptions(None).await,
            ("GET", ["Recordings", recording, "Transcriptions"]) => {
                self.list_transcriptions(Some(recording)).await
            }
            ("GET" | "DELETE", ["Transcriptions", name]) => {
                self.serve_transcription(method, None, name).await
            }
            ("GET" | "DELETE", ["Recordings", recording, "Transcriptions", name]) => {
                self.serve_transcription(method, Some(recording), name)
                    .await
            }

            ("GET", ["Conferences"]) => self.list_conferences().await,
            ("GET" | "POST", ["Conferences", room]) => self.serve_conference(method, room).await,
            ("GET", ["Conferences", room, "Participants"]) => self.list_participants(room).await,
            ("POST", ["Conferences", room, "Participants"]) => self.add_participant(room).await,
            ("GET" | "POST" | "DELETE", ["Conferences", room, "Participants", sid]) => {
                self.serve_participant(method, room, sid).await
            }

            ("GET", ["Queues"]) => self.list_queues().await,
            ("POST", ["Queues"]) => self.create_queue().await,
            ("GET", ["Queues", sid]) => self.fetch_queue(sid).await,
            ("POST", ["Queues", sid]) => self.update_queue(sid).await,
            ("DELETE", ["Queues", sid]) => self.delete_queue(sid).await,
            ("GET", ["Queues", queue, "Members"]) => self.list_members(queue).await,
            ("GET", ["Queues", queue, "Members", sid]) => self.fetch_member(queue, sid).await,
            ("POST", ["Queues", queue, "Members", sid]) => self.dequeue_member(queue, sid).await,

            ("GET", ["IncomingPhoneNumbers"] | ["IncomingPhoneNumbers", "Local"]) => {
                self.list_numbers().await
            }
            ("GET" | "POST", ["IncomingPhoneNumbers", sid]) => self.serve_number(method, sid),
            _ => {
                let mut message =
                    format!("callring does not implement {method} {}", self.uri.path());
                if upstream::is_unimplemented(self.twiml, path) {
                    message += "; to pass such requests on to Twilio, set `upstream_url`";
                }
                Err(HttpError(StatusCode::NOT_FOUND, message).into())
            }
        }
    }
}

/// Returns the password of a request's Basic authentication, or an empty one.
fn password(headers: &HeaderMap) -> Vec<u8> {
    let login = headers.get(AUTHORIZATION).and_then(|value| {
        let (_, encoded) = value.to_str().ok()?.split_once(' ')?;
        BASE64.decode(encoded.as_bytes()).ok()
    });
    let login = login.unwrap_or_default();
    login
        .splitn(2, |byte| *byte == b':')
        .nth(1)
        .unwrap_or_default()
        .to_vec()
}

/// Returns the 401 for a request that lacks this right. Logs the request if it had credentials.
fn unauthorised(remote: SocketAddr, headers: &HeaderMap, right: &str) -> TwilioError {
    // Some clients send their password only after a challenge.
    if headers.contains_key(AUTHORIZATION) {
        tracing::warn!(
            %remote,
            right,
            "API request refused: wrong account SID or password, or a token without the right"
        );
    }
    TwilioError {
        status: StatusCode::UNAUTHORIZED,
        code: PERMISSION_DENIED,
        message: "Authenticate".to_owned(),
    }
}

/// Returns the right that a request needs for its method and path. An update of a participant may
/// need a further right, depending on its parameters.
fn right_for(method: &Method, path: &[&str]) -> Right {
    match (method.as_str(), path) {
        ("GET", _) => Right::Read,
        // An update can make a call dial too.
        ("POST", ["Calls", ..] | [.., "Participants"]) | (_, ["Queues", ..]) => Right::Call,
        _ => Right::Signal,
    }
}

/// Returns the file name in a path that selects the audio of a recording, and not its resource.
fn audio_file<'a>(path: &str, segments: &[&'a str]) -> Option<&'a str> {
    if path.ends_with(".json") {
        return None;
    }

    match *segments {
        ["Recordings", name] => Some(name),
        ["Calls" | "Conferences", _, "Recordings", name] if name.contains('.') => Some(name),
        _ => None,
    }
}

/// A request for a path of one application, before its authentication.
struct UnauthenticatedRequest<'a> {
    api: &'a Api,
    access: &'a Access,
    app: &'a Arc<RemoteApp>,
    twiml: &'a Twiml,
    remote: SocketAddr,
    /// Whether the client is a local user that needs no token.
    is_trusted_user: bool,
    permit: Arc<ConnectionPermit>,
}

impl UnauthenticatedRequest<'_> {
    /// Returns whether a password is the application's secret, or one of its API tokens with
    /// `right`. Without a `right`, no token is accepted.
    fn is_password(&self, password: &[u8], right: Option<Right>) -> bool {
        let checked = self
            .access
            .check_secret(self.remote.ip(), password, |tokens| {
                let has_right = tokens
                    .find(password)
                    .zip(right)
                    .is_some_and(|(token, right)| {
                        token.app == self.app.config.settings.name && token.rights.contains(&right)
                    });
                let is_app_secret = self.app.outlet.has_secret(password) == Some(true);
                (is_app_secret || has_right).then_some(())
            });
        checked.is_some()
    }

    /// Accepts the application's secret, or one of its API tokens with this right, as the password.
    fn authorise(&self, headers: &HeaderMap, right: Right) -> Result<(), TwilioError> {
        let password = password(headers);
        // `has_secret` is `None` if the application has no secret.
        let is_allowed = if self.is_trusted_user && self.app.outlet.has_secret(&password).is_none()
        {
            check_origin(self.access, headers).is_ok()
        } else {
            self.is_password(&password, Some(right))
        };
        match is_allowed {
            true => Ok(()),
            false => Err(unauthorised(self.remote, headers, right.as_str())),
        }
    }

    fn audit(&self, method: &Method, uri: &Uri) {
        if method != Method::GET {
            tracing::info!(
                target: "callring::audit",
                remote = %self.remote,
                app = self.app.config.settings.name,
                method = method.as_str(),
                path = uri.path(),
                "REST request"
            );
        }
    }

    /// Serves a request for this path below the account.
    async fn serve(&self, path: &str, request: Request) -> RestResult {
        let (head, body) = request.into_parts();
        let segments = Vec::from_iter(path.trim_end_matches(".json").split('/'));

        match self.upstream_for_recordings(&head, path, &segments) {
            Some(origin) => {
                let local = self.respond(&head, body, path, &segments, true);
                upstream::unless_found(local, self.app, origin, &head).await
            }
            None => self.respond(&head, body, path, &segments, false).await,
        }
    }

    /// Returns the server that is asked for the recordings of this request if callring lacks them.
    /// No password but the application's secret is ever sent there.
    fn upstream_for_recordings(&self, head: &Parts, path: &str, segments: &[&str]) -> Option<&str> {
        let origin = self.twiml.config.upstream.as_deref()?;
        let is_allowed = || match head.headers.contains_key(AUTHORIZATION) {
            true => self.app.outlet.has_secret(&password(&head.headers)) == Some(true),
            false => head.method != Method::DELETE && audio_file(path, segments).is_some(),
        };
        (upstream::is_for_recordings(head, segments) && is_allowed()).then_some(origin)
    }

    /// Like [`Self::serve`], without asking the upstream for recordings. If the upstream
    /// follows, the list of an unknown call or conference is 404.
    async fn respond(
        &self,
        head: &Parts,
        body: Body,
        path: &str,
        segments: &[&str],
        upstream_follows: bool,
    ) -> RestResult {
        // The audio of a recording needs no password: its SID is the credential.
        let is_read = matches!(head.method, Method::GET | Method::HEAD);
        if is_read && let Some(name) = audio_file(path, segments) {
            return audio::serve(self.twiml, name, head, self.permit.clone()).await;
        }

        // A request that is forwarded to Twilio needs the application's secret, not just an API
        // token.
        if let Some(origin) = &self.twiml.config.upstream
            && upstream::is_unimplemented(self.twiml, segments)
        {
            if !self.is_password(&password(&head.headers), None) {
                return Err(unauthorised(self.remote, &head.headers, "the auth token"));
            }
            self.permit.set_authenticated();
            self.audit(&head.method, &head.uri);
            return upstream::forward(self.app, origin, head, body).await;
        }

        self.authorise(&head.headers, right_for(&head.method, segments))?;
        self.permit.set_authenticated();

        let respond = async {
            let form = forms::read(head, body).await?;
            // An update of a participant also goes to its leg, where it can make the call dial.
            let is_participant = matches!(segments[..], [.., "Participants", _]);
            if head.method == Method::POST && is_participant && form.updates_call() {
                self.authorise(&head.headers, Right::Call)?;
            }

            self.audit(&head.method, &head.uri);
            let account = AccountRequest {
                api: self.api,
                app: self.app,
                twiml: self.twiml,
                uri: &head.uri,
                headers: &head.headers,
                form,
                upstream_follows,
                unreachable: Mutex::default(),
            };
            Box::pin(account.route(head.method.as_str(), segments)).await
        };

        let timed_out = |_| HttpError(StatusCode::REQUEST_TIMEOUT, "the request timed out".into());
        timeout(REQUEST_TIMEOUT, respond).await.map_err(timed_out)?
    }
}

#[derive(Clone)]
struct RouterState {
    api: Api,
    access: Arc<Access>,
}

async fn handle(
    State(RouterState { api, access }): State<RouterState>,
    Extension(ClientAddr(remote)): Extension<ClientAddr>,
    Extension(permit): Extension<Arc<ConnectionPermit>>,
    path: PathParam,
    request: Request,
) -> RestResult {
    let Path(path) = path.map_err(|_| not_found(request.uri()))?;
    let (account_sid, rest) = path
        .split_once('/')
        .unwrap_or((path.trim_end_matches(".json"), ""));

    let apps = Vec::from_iter(api.apps.apps());
    let found = apps.iter().find_map(|app| {
        let twiml = app.twiml.as_ref()?;
        (twiml.config.settings.account_sid == account_sid).then_some((app, twiml))
    });
    // An unknown account gets the same response as a wrong password.
    let (app, twiml) = found.ok_or_else(|| {
        let right = right_for(request.method(), &[]);
        unauthorised(remote, request.headers(), right.as_str())
    })?;

    let origin = cors::allowed_origin(&twiml.config.cors_origins, request.headers());
    let app_request = UnauthenticatedRequest {
        api: &api,
        access: &access,
        app,
        twiml,
        remote,
        is_trusted_user: access.trusts(request.extensions().get::<LocalUser>()),
        permit,
    };
    let response = match request.method() {
        &Method::OPTIONS => cors::preflight(origin.is_some(), request.headers()),
        _ => app_request.serve(rest, request).await,
    };
    Ok(cors::allow(response.into_response(), origin))
}

pub(super) fn router(api: Api, access: Arc<Access>) -> Router {
    let routes = Router::new().route(&format!("/{API_VERSION}/Accounts/{{*path}}"), any(handle));
    routes.with_state(RouterState { api, access })
}
