//! Serves the web UI's static files. They contain no cluster data and need no token: the page
//! fetches its data like any other client.

use axum::http::header::{CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE};
use axum::routing::get;
use axum::{Json, Router};
use callring_proto::app::Reason;
use serde_json::{Value, json};

/// The path, media subtype and content of each file.
const FILES: [[&str; 3]; 10] = [
    ["/", "html", include_str!("page/index.html")],
    ["/page.css", "css", include_str!("page/page.css")],
    ["/page.js", "javascript", include_str!("page/page.js")],
    ["/api.js", "javascript", include_str!("page/api.js")],
    ["/call.js", "javascript", include_str!("page/call.js")],
    ["/dom.js", "javascript", include_str!("page/dom.js")],
    ["/ladder.js", "javascript", include_str!("page/ladder.js")],
    [
        "/outcomes.js",
        "javascript",
        include_str!("page/outcomes.js"),
    ],
    ["/rooms.js", "javascript", include_str!("page/rooms.js")],
    ["/trunks.js", "javascript", include_str!("page/trunks.js")],
];

/// The path of the reason codes, which the page would otherwise have to repeat.
const REASONS: &str = "/reasons.json";

/// The Content-Security-Policy. Callers control much of the displayed text, so text must never
/// become markup.
pub(crate) const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; \
    connect-src 'self'; img-src data:; base-uri 'none'; form-action 'none'; \
    frame-ancestors 'none'; require-trusted-types-for 'script'";

pub(super) fn is_asset(path: &str) -> bool {
    path == REASONS || FILES.iter().any(|[file_path, ..]| *file_path == path)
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

/// Serves files, each with its path, media subtype and content, under a Content-Security-Policy.
pub(crate) fn serve_files<S: Clone + Send + Sync + 'static>(
    files: &[[&'static str; 3]],
    policy: &str,
) -> Router<S> {
    let mut router = Router::new();
    for &[path, subtype, text] in files {
        let content_type = [(CONTENT_TYPE, format!("text/{subtype}; charset=utf-8"))];
        let policies = [
            (CONTENT_SECURITY_POLICY, policy.to_owned()),
            (CACHE_CONTROL, "no-cache".to_owned()),
        ];
        router = router.route(path, get((content_type, policies, text)));
    }
    router
}
