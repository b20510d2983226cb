//! Sets up support for remote applications: event delivery, the `[api]` listener, and their secret
//! files.
//!
//! A remote application receives the events of its calls at a URL, or through workers that connect
//! to the `[api]` listener.

use std::net::SocketAddr;
use std::sync::Arc;

use callring_media::stream::Streams;
use callring_runtime::http::server::access::Access;
use callring_runtime::node::Node;
use callring_runtime::tasks::Tasks;
use callring_runtime::util::spawn;
use callring_webhooks::RemoteApps;
use callring_webhooks::config::RemoteConfig;
use tokio::net::TcpListener;

/// The event delivery and API listener of a node's remote applications.
pub(crate) struct Remotes {
    pub(crate) apps: Arc<RemoteApps>,
    /// The API's tokens and certificate. A reload replaces them for the running listener.
    access: Arc<Access>,
    /// The bound `[api]` socket, until [`Self::serve`] takes it.
    listener: Option<TcpListener>,
}

/// Allows TLS 1.2 if there is a TwiML application. Twilio's API accepts that version, and some
/// applications written for it run on platforms that support no later version.
fn with_tls12_for_twiml(access: Access, apps: &RemoteApps) -> Access {
    match apps.apps().any(|app| app.twiml.is_some()) {
        true => access.with_tls12(),
        false => access,
    }
}

impl Remotes {
    /// Does everything that can fail, so that errors are reported before the node starts.
    pub(crate) async fn prepare(
        configs: &[RemoteConfig],
        tasks: &Tasks,
        api: Option<SocketAddr>,
        access: impl FnOnce() -> Result<Access, String>,
    ) -> Result<Self, String> {
        let mut listener = None;
        if let Some(listen) = api {
            let failed = |error| format!("cannot listen on {listen} (api): {error}");
            listener = Some(TcpListener::bind(listen).await.map_err(failed)?);
        }

        let apps = RemoteApps::of_node(configs, tasks)?;
        Ok(Self {
            access: Arc::new(with_tls12_for_twiml(access()?, &apps)),
            apps,
            listener,
        })
    }

    /// Starts event delivery and the API, and returns the API's URL if there is one. Both run until
    /// the process exits, because calls need their workers during the handover.
    pub(crate) fn serve(&mut self, node: &Node, streams: &Arc<Streams>) -> Option<String> {
        spawn(self.apps.clone().serve(node.clone()));

        let listener = self.listener.take()?;
        let access = self.access.clone();
        let scheme = access.scheme();
        let address = listener.local_addr();
        spawn(super::serve(
            listener,
            node.clone(),
            streams.clone(),
            access,
        ));
        Some(format!("{scheme}://{}", address.ok()?))
    }

    /// Rereads the secrets, and returns a closure that applies them and `access`. Nothing changes
    /// until it is called.
    pub(crate) fn prepare_reload(&self, access: Access) -> Result<impl FnOnce(), String> {
        let apply_secrets = self.apps.read_secrets()?;
        Ok(move || {
            self.access
                .reload(&with_tls12_for_twiml(access, &self.apps));
            apply_secrets();
        })
    }
}
