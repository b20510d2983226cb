//! Sets up support for remote applications: event delivery, the `[api]` listener, and their secret
//! files.
//!
//! A remote application receives the events of its calls at a URL, or through workers that connect
//! to the `[api]` listener.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use callring_media::engine::EngineConfig;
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
    /// Set by [`Self::serve`].
    streams: Option<Arc<Streams>>,
}

/// Allows TLS 1.2 if there is a TwiML application. Twilio's API accepts that version, and some
/// applications written for it run on platforms that support no later version.
fn with_tls12_for_twiml(access: Access, apps: &[RemoteConfig]) -> Access {
    match apps.iter().any(|app| app.twiml.is_some()) {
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
            access: Arc::new(with_tls12_for_twiml(access()?, configs)),
            apps,
            listener,
            streams: None,
        })
    }

    /// Starts event delivery and the API, and returns the API's URL if there is one. Both run until
    /// the process exits, because calls need their workers during the handover.
    pub(crate) fn serve(&mut self, node: &Node, streams: &Arc<Streams>) -> Option<String> {
        spawn(self.apps.clone().serve(node.clone()));
        self.streams = Some(streams.clone());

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

    fn streams(&self) -> &Streams {
        let streams = self.streams.as_ref();
        streams.expect("a node reloads only while it serves")
    }

    /// Reads the files of the applications, and returns a closure that installs the applications
    /// and `access`. Nothing changes until it is called. See [`RemoteApps::prepare_reload`].
    pub(crate) fn prepare_reload(
        &self,
        configs: &[RemoteConfig],
        changed: &BTreeSet<&'static str>,
        tasks: &Tasks,
        access: Access,
    ) -> Result<impl FnOnce(), String> {
        let apply_apps = self.apps.prepare_reload(configs, changed, tasks)?;
        let access = with_tls12_for_twiml(access, configs);
        Ok(move || {
            self.access.reload(&access);
            apply_apps();
            self.streams().forget_prompts(changed);
        })
    }

    /// Opens the media engines that are new, and returns a closure that makes `configs` the
    /// engines for new calls. Nothing changes until it is called.
    pub(crate) async fn prepare_engines(
        &self,
        configs: &[EngineConfig],
    ) -> Result<impl FnOnce(), String> {
        let streams = self.streams();
        let update = streams.engines().prepare(configs).await;
        let update = update.map_err(|error| format!("cannot add a media engine: {error}"))?;
        Ok(move || streams.set_engines(update))
    }
}
