//! Twilio's REST API, for TwiML applications (docs/twiml.md): its authentication, its paths, its
//! errors and its pages.

mod calls;
mod conferences;
mod recordings;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::Mutex;

use axum::body::to_bytes;
use axum::extract::{Path, Request, State};
use axum::http::header::{AUTHORIZATION, CONNECTION, CONTENT_TYPE, WWW_AUTHENTICATE};
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::middleware::from_fn;
use axum::response::{IntoResponse, Response};
use axum::routing::any;
use axum::{Extension, Json, Router};
use callring_twiml::{API_VERSION, Form, Settings};
use data_encoding::BASE64;
use serde_json::{Value, json};
use tokio::sync::watch;

use super::{Api, BODY_BYTES_MAX};
use crate::http::server::access::Access;
use crate::http::server::connection_slots::ConnectionPermit;
use crate::http::server::guard::{ClientAddr, check_origin, run_with_timeout};
use crate::http::server::tokens::Right;
use crate::http::server::{HttpError, PathParam};
use crate::remote::RemoteApp;
use crate::remote::twiml::Twiml;

const PAGE_SIZE: usize = 50;
const PAGE_SIZE_MAX: usize = 1_000;

/// An HTTP status, Twilio's error code and a message.
struct Failure(StatusCode, u32, String);

type Outcome = Result<Response, Failure>;

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        let Self(status, code, message) = self;
        let more_info = format!("https://www.twilio.com/docs/errors/{code}");
        let body = Json(
            json!({"code": code, "message": message, "more_info": more_info, "status": status.as_u16()}),
        );
        let challenge = (status == StatusCode::UNAUTHORIZED).then_some([
            (WWW_AUTHENTICATE, r#"Basic realm="callring""#),
            (CONNECTION, "close"),
        ]);
        (status, challenge, body).into_response()
    }
}

impl From<HttpError> for Failure {
    fn from(HttpError(status, message): HttpError) -> Self {
        Self(status, 20_000 + u32::from(status.as_u16()), message)
    }
}

/// A parameter is invalid.
impl From<(u32, String)> for Failure {
    fn from((code, message): (u32, String)) -> Self {
        Self(StatusCode::BAD_REQUEST, code, message)
    }
}

/// The storage or the cluster has failed.
impl From<String> for Failure {
    fn from(message: String) -> Self {
        HttpError(StatusCode::SERVICE_UNAVAILABLE, message).into()
    }
}

/// One authenticated request.
struct Account<'a> {
    api: &'a Api,
    app: &'a RemoteApp,
    twiml: &'a Twiml,
    uri: &'a Uri,
    headers: &'a HeaderMap,
    /// The parameters of its query and its body.
    form: Form,
    /// The members that have missed a query of this request. Later queries do not wait for them.
    unreachable: Mutex<Vec<String>>,
}

fn not_found(uri: &Uri) -> Failure {
    HttpError(
        StatusCode::NOT_FOUND,
        format!("The requested resource {} was not found", uri.path()),
    )
    .into()
}

fn respond(resource: Value) -> Outcome {
    Ok(Json(resource).into_response())
}

impl Account<'_> {
    const fn settings(&self) -> &Settings {
        &self.twiml.config.settings
    }

    fn not_found(&self) -> Failure {
        not_found(self.uri)
    }

    /// Returns whether a resource has the values of these parameters in these fields.
    fn selects(&self, resource: &Value, filters: &[(&str, &str)]) -> bool {
        filters.iter().all(|(name, field)| {
            self.form
                .get(name)
                .is_none_or(|wanted| resource[field] == wanted)
        })
    }

    /// Returns the index of the first resource of the requested page, and the page's size.
    fn window(&self) -> (usize, usize) {
        let number = |name| {
            self.form
                .get(name)
                .and_then(|text| text.parse::<usize>().ok())
        };
        let size = number("PageSize")
            .unwrap_or(PAGE_SIZE)
            .clamp(1, PAGE_SIZE_MAX);
        (
            number("Page").unwrap_or(0).min(u32::MAX as usize) * size,
            size,
        )
    }

    /// Responds with the requested page of a list.
    fn page(&self, name: &str, all: Vec<Value>) -> Outcome {
        let ((start, size), count) = (self.window(), all.len());
        let is_kept = |pair: &&str| !pair.is_empty() && !pair.starts_with("Page");
        let kept = String::from_iter(
            self.uri
                .query()
                .unwrap_or_default()
                .split('&')
                .filter(is_kept)
                .flat_map(|pair| [pair, "&"]),
        );
        let (page, uri) = (start / size, |page: usize| {
            format!("{}?{kept}PageSize={size}&Page={page}", self.uri.path())
        });
        let resources = Vec::from_iter(all.into_iter().skip(start).take(size));
        respond(json!({
            "page": page, "page_size": size, "start": start, "end": (start + resources.len()).saturating_sub(1), name: resources,
            "uri": uri(page), "first_page_uri": uri(0), "previous_page_uri": page.checked_sub(1).map(uri),
            "next_page_uri": (start + size < count).then(|| uri(page + 1)),
        }))
    }

    async fn route(&self, method: &str, path: &[&str]) -> Outcome {
        // A program may delete what such a list returns.
        let is_by_date = |name: &&String| name.starts_with("Date") || name.contains("Time");
        if let Some(name) = self
            .form
            .0
            .iter()
            .map(|(name, _)| name)
            .find(is_by_date)
            .filter(|_| method == "GET")
        {
            return Err((20_001, format!("callring cannot filter by {name}")).into());
        }
        match (method, path) {
            ("POST", ["Calls"]) => self.create_call().await,
            ("GET", ["Calls"]) => self.list_calls().await,
            ("GET", ["Calls", sid]) => respond(self.find_call(sid).await?.resource),
            ("POST", ["Calls", sid]) => self.update_call(sid).await,
            ("GET", ["Recordings"]) => {
                self.list_recordings(self.form.get("CallSid").or(self.form.get("ConferenceSid")))
                    .await
            }
            ("GET", ["Calls" | "Conferences", owner, "Recordings"]) => {
                self.list_recordings(Some(owner)).await
            }
            (
                "GET" | "DELETE",
                ["Recordings", sid] | ["Calls" | "Conferences", _, "Recordings", sid],
            ) => self.recording(method, sid).await,
            ("GET", ["Conferences"]) => self.list_conferences().await,
            ("GET" | "POST", ["Conferences", room]) => self.conference(method, room).await,
            ("GET", ["Conferences", room, "Participants"]) => self.list_participants(room).await,
            ("POST", ["Conferences", room, "Participants"]) => self.add_participant(room).await,
            ("GET" | "POST" | "DELETE", ["Conferences", room, "Participants", sid]) => {
                self.participant(method, room, sid).await
            }
            _ => Err(HttpError(
                StatusCode::NOT_FOUND,
                format!("callring does not implement {method} {}", self.uri.path()),
            )
            .into()),
        }
    }
}

/// Accepts the application's secret, or one of its API tokens with this right, as the password.
fn authenticate(access: &Access, app: &RemoteApp, headers: &HeaderMap, right: Right) -> Option<()> {
    let login = headers.get(AUTHORIZATION).and_then(|value| {
        let (_, encoded) = value.to_str().ok()?.split_once(' ')?;
        BASE64.decode(encoded.as_bytes()).ok()
    });
    let password = login
        .as_deref()
        .and_then(|login| login.splitn(2, |one| *one == b':').nth(1))
        .unwrap_or_default();
    let token = access
        .tokens
        .find(password)
        .filter(|one| one.app == app.config.settings.name && one.rights.contains(&right));
    match app.outlet.has_secret(password) {
        None if access.tokens.is_empty() => check_origin(access, headers).ok(),
        is_secret => (is_secret == Some(true) || token.is_some()).then_some(()),
    }
}

/// Logs a request that lacks this right, and returns its response.
fn refuse(remote: SocketAddr, right: Right) -> Failure {
    tracing::warn!(
        %remote,
        right = right.as_str(),
        "API request refused: wrong account SID or password, or a token without the right"
    );
    Failure(StatusCode::UNAUTHORIZED, 20_003, "Authenticate".to_owned())
}

async fn handle(
    State((api, access)): State<(Api, watch::Receiver<Access>)>,
    Extension(ClientAddr(remote)): Extension<ClientAddr>,
    Extension(permit): Extension<Arc<ConnectionPermit>>,
    path: PathParam,
    request: Request,
) -> Outcome {
    let (head, body) = request.into_parts();
    let (method, Path(path)) = (
        head.method.as_str(),
        path.map_err(|_| not_found(&head.uri))?,
    );
    let (account_sid, rest) = path.split_once('/').unwrap_or_default();
    let mut apps = api
        .apps
        .apps()
        .filter_map(|app| Some((&**app, app.twiml.as_ref()?)));
    let found = apps.find(|(_, twiml)| twiml.config.settings.account_sid == account_sid);
    if let Some((name, (_, twiml))) = rest
        .strip_prefix("Recordings/")
        .zip(found)
        .filter(|_| method == "GET" && !rest.ends_with(".json"))
    {
        let audio = recordings::audio(twiml, name)
            .await?
            .ok_or_else(|| not_found(&head.uri))?;
        return Ok(([(CONTENT_TYPE, "audio/x-wav")], audio).into_response());
    }
    let segments = Vec::from_iter(rest.trim_end_matches(".json").split('/'));
    let right = match (method, &segments[..]) {
        ("GET", _) => Right::Read,
        // An update can make a call dial too.
        ("POST", ["Calls", ..] | [.., "Participants"]) => Right::Call,
        _ => Right::Signal,
    };
    let authorise = |right| {
        found
            .filter(|(app, _)| authenticate(&access.borrow(), app, &head.headers, right).is_some())
            .ok_or_else(|| refuse(remote, right))
    };
    let (app, twiml) = authorise(right)?;
    permit.set_authenticated();
    let body = to_bytes(body, BODY_BYTES_MAX).await;
    let body = body.map_err(|_| {
        HttpError(
            StatusCode::PAYLOAD_TOO_LARGE,
            "the request is larger than 32 KiB".to_owned(),
        )
    })?;
    let mut form = Form::parse(&body);
    form.0
        .extend(Form::parse(head.uri.query().unwrap_or_default().as_bytes()).0);
    // The form of a participant goes to its call.
    if method == "POST" && matches!(segments[..], [.., "Participants", _]) && form.updates_call() {
        authorise(Right::Call)?;
    }

    if method != "GET" {
        let (app, path) = (app.config.settings.name, head.uri.path());
        tracing::info!(target: "callring::audit", %remote, app, method, path, "REST request");
    }
    let account = Account {
        api: &api,
        app,
        twiml,
        uri: &head.uri,
        headers: &head.headers,
        form,
        unreachable: Mutex::default(),
    };
    account.route(method, &segments).await
}

pub(super) fn router(api: Api, access: watch::Receiver<Access>) -> Router {
    let routes = Router::new().route(&format!("/{API_VERSION}/Accounts/{{*path}}"), any(handle));
    routes
        .route_layer(from_fn(run_with_timeout))
        .with_state((api, access))
}
