//! Serves the web UI's static files. They contain no cluster data and need no token: the page
//! fetches its data like any other client.

use axum::http::header::{CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE};
use axum::routing::get;
use axum::{Json, Router};
use callring_proto::app::Reason;
use serde_json::{Value, json};

/// A text file that is compiled into the program.
pub(crate) struct StaticFile {
    /// The path of its URL.
    path: &'static str,
    /// The part of its media type that follows `text/`.
    subtype: &'static str,
    text: &'static str,
}

impl StaticFile {
    pub(crate) const fn new(path: &'static str, subtype: &'static str, text: &'static str) -> Self {
        Self {
            path,
            subtype,
            text,
        }
    }
}

const FILES: [StaticFile; 14] = [
    StaticFile::new("/", "html", include_str!("page/index.html")),
    StaticFile::new("/page.css", "css", include_str!("page/page.css")),
    StaticFile::new("/page.js", "javascript", include_str!("page/page.js")),
    StaticFile::new("/api.js", "javascript", include_str!("page/api.js")),
    StaticFile::new("/call.js", "javascript", include_str!("page/call.js")),
    StaticFile::new("/dom.js", "javascript", include_str!("page/dom.js")),
    StaticFile::new("/ladder.js", "javascript", include_str!("page/ladder.js")),
    StaticFile::new(
        "/outcomes.js",
        "javascript",
        include_str!("page/outcomes.js"),
    ),
    StaticFile::new("/plots.js", "javascript", include_str!("page/plots.js")),
    StaticFile::new("/quality.js", "javascript", include_str!("page/quality.js")),
    StaticFile::new("/queues.js", "javascript", include_str!("page/queues.js")),
    StaticFile::new("/search.js", "javascript", include_str!("page/search.js")),
    StaticFile::new("/rooms.js", "javascript", include_str!("page/rooms.js")),
    StaticFile::new("/trunks.js", "javascript", include_str!("page/trunks.js")),
];

/// The path of the reason codes, which the page would otherwise have to repeat.
const REASONS: &str = "/reasons.json";

/// The Content-Security-Policy. Callers control much of the displayed text, so text must never
/// become markup.
pub(crate) const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; \
    connect-src 'self'; img-src data:; base-uri 'none'; form-action 'none'; \
    frame-ancestors 'none'; require-trusted-types-for 'script'";

pub(super) fn is_asset(path: &str) -> bool {
    path == REASONS || FILES.iter().any(|file| file.path == path)
}

/// Returns the meaning of each reason code.
async fn reasons() -> Json<Value> {
    let describe = |reason: &Reason| {
        let meaning = json!({ "text": reason.text(), "is_failure": reason.is_failure() });
        (reason.code(), meaning)
    };
    Json(Reason::ALL.iter().map(describe).collect())
}

pub(super) fn routes<S: Clone + Send + Sync + 'static>() -> Router<S> {
    serve_files(&FILES, POLICY).route(REASONS, get(reasons))
}

/// Serves `files` with the Content-Security-Policy `policy`.
pub(crate) fn serve_files<S: Clone + Send + Sync + 'static>(
    files: &[StaticFile],
    policy: &str,
) -> Router<S> {
    let mut router = Router::new();
    for &StaticFile {
        path,
        subtype,
        text,
    } in files
    {
        let content_type = [(CONTENT_TYPE, format!("text/{subtype}; charset=utf-8"))];
        let policies = [
            (CONTENT_SECURITY_POLICY, policy.to_owned()),
            (CACHE_CONTROL, "no-cache".to_owned()),
        ];
        router = router.route(path, get((content_type, policies, text)));
    }
    router
}
