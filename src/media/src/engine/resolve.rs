//! Resolves the host names of a media engine.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use callring_runtime::dns::lookup_host;
use tokio::time::{sleep, timeout};

use super::{Engine, EngineConfig};

const TIMEOUT: Duration = Duration::from_secs(2);
/// The interval between lookups while the engine is down.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the lowest address of the host, IPv4 first, so that all members select the same one.
async fn lookup(host: Option<&str>, configured: SocketAddr) -> io::Result<SocketAddr> {
    let Some(host) = host else {
        return Ok(configured);
    };

    let lowest = async {
        timeout(TIMEOUT, lookup_host(host, configured.port()))
            .await??
            .into_iter()
            .filter(|address| !address.ip().is_unspecified())
            .min()
            .ok_or_else(|| io::Error::new(ErrorKind::NotFound, "it has no address"))
    };
    lowest
        .await
        .map_err(|error| io::Error::other(format!("cannot resolve {host}: {error}")))
}

/// Returns the configuration with the current addresses of its host names.
pub(crate) async fn resolve(config: &EngineConfig) -> io::Result<EngineConfig> {
    let ng = lookup(config.ng_host.as_deref(), config.ng).await?;
    let ng_tcp = lookup(config.ng_tcp_host.as_deref(), config.ng_tcp).await?;
    Ok(EngineConfig {
        ng,
        ng_tcp,
        ..config.clone()
    })
}

/// Looks the names up again while the engine is down, since it may return at another address.
pub(crate) async fn refresh_loop(engine: Arc<Engine>) {
    let name = engine.config().name();
    let mut has_warned = false;

    loop {
        let lacks_tcp = engine.config().has_ng_tcp() && !engine.is_connected();
        if !engine.is_up() || lacks_tcp {
            match refresh(&engine).await {
                Ok(changed) => {
                    has_warned = false;
                    if let Some(address) = changed {
                        tracing::info!(engine = name, %address, "media engine has a new address");
                    }
                }
                Err(error) if !has_warned => {
                    has_warned = true;
                    tracing::warn!(
                        engine = name,
                        %error,
                        "cannot find the address of a media engine"
                    );
                }
                Err(_) => {}
            }
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Updates the engine's addresses. Returns the new `ng` address if that has changed.
async fn refresh(engine: &Engine) -> io::Result<Option<SocketAddr>> {
    let found = resolve(&engine.config()).await?;
    engine.ng_tcp.send_replace(found.ng_tcp);
    if found.ng == engine.ng.address() {
        return Ok(None);
    }

    engine.ng.set_address(found.ng).await?;
    Ok(Some(found.ng))
}
