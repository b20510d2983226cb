//! Authentication and authorisation for the API. An unauthenticated request costs one comparison
//! per token and always gets the same response: its body is not read, and nothing is looked up.
//!
//! A token belongs to one application, and grants some [`Right`]s for it. The middleware only
//! checks that the token exists. Each handler then requests the application and the right that it
//! needs from the [`ApiClient`]. Without a token file, which is allowed only on loopback, root and
//! the node's user have every right for every application, and other users have none.

use std::net::SocketAddr;
use std::sync::Arc;

use axum::Extension;
use axum::extract::{Query, Request, State};
use axum::http::header::{CONNECTION, WWW_AUTHENTICATE};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use callring_runtime::http::server::access::Access;
use callring_runtime::http::server::connection_slots::ConnectionPermit;
use callring_runtime::http::server::guard::{
    ANONYMOUS, ClientAddr, bearer, check_origin, no_token, run_with_timeout,
};
use callring_runtime::http::server::listeners::LocalUser;
use callring_runtime::http::server::tokens::{Right, Token, Tokens};
use callring_runtime::http::server::{HttpError, bad_request, forbidden, not_found};
use callring_webhooks::{RemoteApp, RemoteApps};
use serde::Deserialize;

/// An authenticated API client, as a request extension.
#[derive(Clone)]
pub(super) struct ApiClient {
    pub(super) remote: SocketAddr,
    /// The client's token; `None` if no tokens are configured.
    token: Option<Token>,
    /// The `app` query parameter.
    app: Option<String>,
    /// A long-lived request watches the tokens, to notice when its own is revoked.
    access: Arc<Access>,
}

#[derive(Default, Deserialize)]
struct Parameters {
    /// The token, for browsers, which cannot set headers on WebSockets and event sources.
    token: Option<String>,
    app: Option<String>,
}

/// Middleware that authenticates a request and adds its [`ApiClient`], or rejects it.
pub(super) async fn guard(
    State(access): State<Arc<Access>>,
    Extension(ClientAddr(remote)): Extension<ClientAddr>,
    Extension(permit): Extension<Arc<ConnectionPermit>>,
    mut request: Request,
    next: Next,
) -> Response {
    // A query that cannot be parsed supplies neither a token nor an application.
    let Query(Parameters { token, app }) = Query::try_from_uri(request.uri()).unwrap_or_default();
    let admitted = authenticate(&access, remote, &request, token);

    match admitted {
        Ok(token) => {
            permit.set_authenticated();
            request.extensions_mut().insert(ApiClient {
                remote,
                token,
                app,
                access,
            });
            run_with_timeout(request, next).await
        }
        Err(failure) => {
            let HttpError(_, reason) = &failure;
            tracing::warn!(%remote, why = reason, "API request refused");
            let headers = [(WWW_AUTHENTICATE, "Bearer"), (CONNECTION, "close")];
            (headers, failure).into_response()
        }
    }
}

/// Returns the request's token, or `None` if no tokens are configured.
fn authenticate(
    access: &Access,
    remote: SocketAddr,
    request: &Request,
    query_token: Option<String>,
) -> Result<Option<Token>, HttpError> {
    let user = request.extensions().get::<LocalUser>();
    if access.trusts(user) {
        return check_origin(access, request.headers()).map(|()| None);
    }

    // Tokens contain no spaces, so a space here is an unescaped plus.
    let query_token = query_token.unwrap_or_default().replace(' ', "+");
    let presented = bearer(request.headers()).unwrap_or(query_token.as_bytes());
    let how_to_send = "set [api] `token_file` and send Authorization: Bearer TOKEN";
    access
        .find_token(remote.ip(), presented)
        .map(Some)
        .ok_or_else(|| no_token(access, user, how_to_send))
}

impl ApiClient {
    /// Returns the client's name for the log.
    pub(super) fn name(&self) -> &str {
        self.token.as_ref().map_or(ANONYMOUS, |token| &token.name)
    }

    pub(super) fn has_right(&self, right: Right) -> bool {
        self.token
            .as_ref()
            .is_none_or(|token| token.rights.contains(&right))
    }

    /// Returns the applications that the request may address: the one that it names, or else its
    /// token's, or else all. Fails with 403 if the token lacks `right` or belongs to another
    /// application.
    pub(super) fn allowed_apps(
        &self,
        apps: &RemoteApps,
        named: Option<&str>,
        right: Right,
    ) -> Result<Vec<Arc<RemoteApp>>, HttpError> {
        let token_app = self.token.as_ref().map(|token| token.app.as_str());
        let named = named.or(self.app.as_deref()).or(token_app);

        let is_other_app = token_app.is_some() && named != token_app;
        if is_other_app || !self.has_right(right) {
            let reason = format!(
                "this token lacks the right `{}` for that application",
                right.as_str()
            );
            tracing::warn!(
                remote = %self.remote, by = self.name(), why = reason,
                "API request refused"
            );
            return Err(forbidden(reason));
        }

        // A removed application starts no calls, but its workers and clients serve those it has.
        let mut configured = apps.apps();
        Ok(match named {
            Some(name) if right == Right::Call => {
                Vec::from_iter(configured.find(|app| app.config.settings.name == name))
            }
            Some(name) => Vec::from_iter(apps.app(name)),
            None => configured.collect(),
        })
    }

    /// Like `allowed_apps`, but requires exactly one application.
    pub(super) fn allowed_app(
        &self,
        apps: &RemoteApps,
        named: Option<&str>,
        right: Right,
    ) -> Result<Arc<RemoteApp>, HttpError> {
        match &*self.allowed_apps(apps, named, right)? {
            [app] => Ok(app.clone()),
            [] => Err(not_found("no such application")),
            _ => Err(bad_request("`app` is required to select an application")),
        }
    }

    /// Completes when a reload of the tokens removes `right` from this client's token.
    pub(super) async fn until_revoked(self, right: Right) {
        let token = self.token.as_ref();
        let is_revoked =
            |tokens: &Tokens| token.is_some_and(|token| !tokens.still_grants(token, right));
        // This cannot fail, because `self.access` keeps the sender.
        let _ = self.access.watch_tokens().wait_for(is_revoked).await;
    }
}
