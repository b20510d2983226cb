//! Loads a node's cluster credentials from its PKI directory: at startup, after joining by token,
//! and when the issuer sends new certificates or keys.
//!
//! The issuer signs the certificate of a node that joins with a token, and distributes new keys
//! during a rotation.

use std::sync::Arc;
use std::time::SystemTime;

use callring_runtime::node::Node;
use callring_runtime::pki::issuer::Keyring;
use callring_runtime::pki::tokens::Token;
use callring_runtime::pki::{self, Identity};
use tokio::task::JoinSet;

use crate::admin::{Access, AdminHandler};
use crate::config::{Config, Env};

/// Obtains a certificate with `token`, unless the node has one from an earlier start.
pub(super) async fn join(token: Option<&Token>, config: &Config) -> Result<(), String> {
    let (Some(token), Some(cluster)) = (token, &config.cluster) else {
        return Ok(());
    };

    if cluster.pki.join(format!("{}.pem", config.name)).exists() {
        let loaded = pki::load(&cluster.pki, &config.name, SystemTime::now());
        let dir = cluster.pki.display();
        let hint = |error| format!("{error}; to join again with the token, remove {dir} first");
        return loaded.map(drop).map_err(hint);
    }

    if cluster.pki.join(pki::CA_KEY).exists() {
        let dir = cluster.pki.display();
        return Err(format!(
            "{dir} contains a CA's private key; choose another directory for this node with --pki"
        ));
    }

    pki::enroll::join(token, &cluster.pki, &config.name).await?;
    tracing::info!(
        dir = %cluster.pki.display(),
        "received this node's certificate from the issuer"
    );
    Ok(())
}

/// Loads the node's identity. Returns `None` for a standalone node.
pub(super) fn identity(config: &Config, env: &Env) -> Result<Option<Identity>, String> {
    let Some(cluster) = &config.cluster else {
        return Ok(None);
    };

    pki::load(&cluster.pki, &config.name, SystemTime::now())
        // With a state directory, revocations are also read from there, and saved there.
        .and_then(|identity| match env.state_directory() {
            Some(dir) => identity.keeping_in(dir),
            None => Ok(identity),
        })
        .map(Some)
        .map_err(|error| error.to_string())
}

/// Installs new certificates and keys from the issuer until the returned tasks are dropped.
pub(super) fn accept_rotations(
    node: &Node,
    admin_handler: &AdminHandler,
    config: &Config,
    env: &Env,
    access: &Access,
) -> Option<JoinSet<()>> {
    let dir = &config.cluster.as_ref()?.pki;

    let config = config.clone();
    let env = env.clone();
    let access = access.clone();
    let read = move || {
        let identity = identity(&config, &env)?.ok_or("this node is standalone")?;
        // The admin interface may use the same certificate.
        if let Ok(renewed) = config.admin.access(&config.name) {
            access.reload_certificate(&renewed);
        }
        Ok(identity)
    };

    let keyring = Keyring::new(Arc::new(node.clone()), dir, Arc::new(read));
    Some(admin_handler.spawn_key_tasks(node, keyring))
}
