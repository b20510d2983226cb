//! Enrolment by join token, over HTTPS on the TCP port of the issuer's cluster address. The fabric
//! cannot be used for this, because it never accepts a node without a certificate.
//!
//! The new node sends its token only to a server that authenticates as the token's issuer under the
//! token's CA.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use axum::extract::{DefaultBodyLimit, State};
use axum::{Extension, Json, Router, routing};
use callring_proto::base::escape::Escaped;
use callring_proto::base::ids::NodeId;
use callring_proto::cluster::view::View;
use hyper::Method;
use rustls::CertificateError;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier as _;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use serde::{Deserialize, Serialize};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsConnector;

use super::shared_files::{self, SharedFile};
use super::tokens::{JoinRequest, Token, announce, fingerprint};
use super::{Authority, CA_PEM, CredentialBundle};
use crate::http;
use crate::http::server::access::Access;
use crate::http::server::guard::ClientAddr;
use crate::http::server::listen::{accept, has_member_at};
use crate::http::server::tokens::Tokens;
use crate::http::server::{ErrorResponse, JsonResult, forbidden, with_fallbacks};
use crate::util::blocking;
use crate::util::pem;
use crate::util::text_file::{PEM_MAX, read_bytes};
use crate::util::tls::{ChainCheck, Verifier, provider, tls13_client};

const PATH: &str = "/v1/join";
const REQUEST_BYTES_MAX: usize = 4 << 10;
/// Room for the credentials, and for the shared files in base64 with their paths.
const RESPONSE_BYTES_MAX: usize = 2 * shared_files::BYTES_MAX as usize;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// The number of attempts to connect to the issuer, since machines start in any order.
const CONNECT_ATTEMPTS: u32 = 30;
/// The timeout of one attempt, and the pause before the next.
const CONNECT_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the issuer's membership view.
type CurrentView = Arc<dyn Fn() -> Arc<View> + Send + Sync>;

/// The issuer's response to a node that it admits.
#[derive(Serialize, Deserialize)]
pub struct Admission {
    /// The node's certificate and the cluster's keys.
    #[serde(flatten)]
    pub bundle: CredentialBundle,
    /// The files that the token grants, if the node has requested them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub files: Vec<SharedFile>,
}

/// The state of the route for join requests.
#[derive(Clone)]
struct JoinState {
    view: CurrentView,
    /// The PKI directory. Its lock serialises the requests.
    dir: Arc<Mutex<PathBuf>>,
}

/// Serves join requests until the future is dropped. `addresses` are the bound and the advertised
/// address of the fabric. Without them, the node is standalone and serves none.
pub(super) async fn serve(
    view: CurrentView,
    name: &str,
    addresses: Option<(SocketAddr, SocketAddr)>,
    dir: &Path,
) {
    let Some((bound, address)) = addresses else {
        return;
    };

    let listener = TcpListener::bind(bound)
        .await
        .map_err(|error| format!("{bound} (TCP): {error}"))
        .and_then(|listener| {
            announce(dir, name, &address.to_string()).map_err(|error| error.to_string())?;
            Ok(listener)
        });
    let listener = match listener {
        Ok(listener) => listener,
        Err(reason) => {
            return tracing::warn!(
                why = reason,
                "joining by token is unavailable until this node restarts"
            );
        }
    };
    tracing::info!(%address, "this node is the issuer and accepts joins by token over TCP");

    let state = JoinState {
        view: view.clone(),
        dir: Arc::new(Mutex::new(dir.to_owned())),
    };
    let app = with_fallbacks(Router::new().route(PATH, routing::post(admit)))
        .layer(DefaultBodyLimit::max(REQUEST_BYTES_MAX))
        .with_state(state);

    let Some(first) = server_tls_config(dir, name) else {
        return tracing::warn!(
            "joining by token is unavailable: cannot read this node's certificate"
        );
    };
    // A rotation changes the files. Never return `None`, which would disable TLS.
    let current = || server_tls_config(dir, name).or_else(|| Some(first.clone()));
    let is_member = |ip| has_member_at(&view(), ip);
    let never = Box::pin(std::future::pending());
    accept(
        "issuer's",
        listener.into(),
        app,
        &is_member,
        &current,
        never,
    )
    .await;
}

/// Builds a TLS configuration from the node's certificate, followed by the CA certificates.
fn server_tls_config(dir: &Path, name: &str) -> Option<Arc<rustls::ServerConfig>> {
    let files = [format!("{name}.pem"), CA_PEM.into(), format!("{name}.key")];
    let [own, ca, key] = files.map(|file| read_bytes(&dir.join(file), PEM_MAX).ok());
    let [own, ca] = [own?, ca?].map(|file| pem::strict(&file).ok());

    let access = Access::new(name, Tokens::default());
    access
        .with_tls(&[own?, ca?].concat().into_bytes(), &key?)
        .ok()?
        .tls()
}

/// Handles a join request.
async fn admit(
    State(state): State<JoinState>,
    Extension(ClientAddr(remote)): Extension<ClientAddr>,
    Json(join_request): Json<JoinRequest>,
) -> JsonResult<Admission> {
    let view = (state.view)();
    let name = join_request.name.clone();
    let member = view.node(NodeId::of(&name));
    let is_member = member.is_some_and(|member| member.state.is_live());

    // The lock is held until the work finishes, even if the client disconnects.
    let dir = state.dir.lock_owned().await;
    let admitted = blocking(move || {
        let authority = Authority::read(&dir).map_err(|_| "the issuer cannot read its CA")?;
        let bundle = authority.admit(&join_request, remote.ip(), is_member, SystemTime::now())?;
        let files = shared_files::read(&join_request.granted_files(&dir))?;
        Ok::<_, String>(Admission { bundle, files })
    })
    .await;

    let node = Escaped(&name);
    match &admitted {
        Ok(_) => {
            tracing::info!(target: "callring::audit", %remote, %node, "a node has joined by token");
        }
        Err(reason) => {
            tracing::warn!(%remote, %node, why = %Escaped(reason), "join request rejected");
        }
    }
    admitted.map(Json).map_err(forbidden)
}

/// Enrols the node `name` with the issuer, and writes its certificate and keys to `dir`.
pub async fn join(token: &Token, dir: &Path, name: &str) -> Result<(), String> {
    let join_request = token
        .join_request(dir, name)
        .map_err(|error| error.to_string())?;
    let admission = request_admission(token, &join_request).await?;
    admission
        .bundle
        .write_files(dir, name)
        .map_err(|error| error.to_string())
}

/// Enrols the node `name` with the issuer, and also fetches the files that the token grants. It
/// writes only the node's private key to `dir`.
pub async fn fetch_with_files(token: &Token, dir: &Path, name: &str) -> Result<Admission, String> {
    let mut join_request = token
        .join_request(dir, name)
        .map_err(|error| error.to_string())?;
    join_request.wants_files = true;
    request_admission(token, &join_request).await
}

async fn request_admission(token: &Token, join_request: &JoinRequest) -> Result<Admission, String> {
    let body = serde_json::json!(join_request).to_string();

    let at = &token.address;
    let mut tries = 0;
    let stream = loop {
        tries += 1;
        let connected = timeout(CONNECT_INTERVAL, TcpStream::connect(at)).await;
        match connected.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            Ok(stream) => break stream,
            Err(error) if tries == CONNECT_ATTEMPTS => {
                return Err(format!(
                    "cannot connect to the issuer at {at}: {error}; check that it is running and \
                     that its TCP port is open"
                ));
            }
            Err(error) if tries == 1 => tracing::warn!(at, %error, "waiting for the issuer"),
            Err(_) => {}
        }
        sleep(CONNECT_INTERVAL).await;
    };

    let result = timeout(REQUEST_TIMEOUT, exchange(token, stream, body)).await;
    result.map_err(|_| format!("the request to the issuer at {at} timed out"))?
}

async fn exchange(token: &Token, stream: TcpStream, body: String) -> Result<Admission, String> {
    let address = &token.address;
    let config = tls13_client()
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(Verifier(PinnedCa(token.fingerprint))))
        .with_no_client_auth();

    let name = ServerName::try_from(token.issuer.clone()).map_err(|error| error.to_string())?;
    let stream = TlsConnector::from(Arc::new(config)).connect(name, stream);
    let stream = stream.await.map_err(|error| {
        format!(
            "cannot verify that {address} is the token's issuer, so the token was not sent: \
             {error}; a token is invalid once its CA has been replaced"
        )
    })?;

    let request = http::request(address, Method::POST, PATH, body.into())?;
    let (status, body) = http::send(Box::new(stream), request, RESPONSE_BYTES_MAX).await?;
    serde_json::from_slice(&body).map_err(|_| match serde_json::from_slice(&body) {
        Ok(ErrorResponse { error }) => {
            format!("the issuer at {address} rejected the request: {error}")
        }
        Err(_) => format!("the issuer at {address} responded with {status}"),
    })
}

/// Trusts only the CA with this fingerprint, which the server includes in its chain.
#[derive(Debug)]
struct PinnedCa([u8; 32]);

impl ChainCheck for PinnedCa {
    fn check(
        &self,
        leaf: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: Option<&ServerName<'_>>,
        now: UnixTime,
    ) -> Result<(), rustls::Error> {
        let mut roots = rustls::RootCertStore::empty();
        let pinned = chain
            .iter()
            .filter(|certificate| fingerprint(certificate) == self.0);
        roots.add_parsable_certificates(pinned.cloned());

        let verifier = WebPkiServerVerifier::builder_with_provider(roots.into(), provider());
        let verifier = verifier.build().or(Err(CertificateError::UnknownIssuer))?;
        let name = name.ok_or(CertificateError::NotValidForName)?;
        verifier.verify_server_cert(leaf, &[], name, &[], now)?;
        Ok(())
    }
}
