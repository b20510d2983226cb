//! Distributes certificates and keys to members. The issuer, the one member with the CA's key,
//! renews expiring certificates, sends each member the files it lacks, and advances a rotation once
//! all members have completed the current stage. Calls do not depend on the issuer: while it is
//! down, the keys stay unchanged.
//!
//! Every member has a [`Keyring`], which installs the bundles that it receives. The issuer also
//! runs a maintenance round once a second. Each round starts from the files in its directory, so
//! that it picks up what the command line has changed there.
//!
//! A round has three steps:
//!
//! 1. Renew the certificates that are due, and build each node's *bundle* of PKI files.
//! 2. Send each live member its bundle, unless it has installed it already. A member that has newer
//!    keys rejects it, and the issuer then adopts that member's keys and ends the round.
//! 3. If a rotation is in progress, advance it or record what it is waiting for.

use std::collections::BTreeMap;
use std::fs::File;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use async_trait::async_trait;
use callring_proto::base::ids::{MemberId, NodeId};
use callring_proto::base::limits::T1_X64;
use callring_proto::cluster::view::View;
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::bundle::InstallError;
use super::generation::read_cluster_key;
use super::rotation::{Rotation, Stage};
use super::tokens::TOKENS;
use super::{Authority, CA_KEY, CredentialBundle, Identity, PkiError, enroll};
use crate::util::validity::expiry;
use crate::util::{JoinSetExt as _, blocking, locked, pem, spawn_blocking};

/// The interval between the issuer's maintenance rounds.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// The uncertainty in the age of a call that has changed owner.
const AGE_SLACK: Duration = Duration::from_secs(2);

/// Reloads the node's identity from its key directory. Blocks.
type ReadIdentity = dyn Fn() -> Result<Identity, String> + Send + Sync;

/// The running node that uses a [`Keyring`]'s keys.
#[async_trait]
pub trait KeyUser: Send + Sync {
    /// The node's name.
    fn name(&self) -> &str;
    /// The ID of the node's current incarnation.
    fn member_id(&self) -> MemberId;
    /// Replaces the node's certificate and secrets.
    async fn reload_identity(&self, identity: Identity) -> Result<(), String>;
}

/// The cluster operations that the issuer needs.
#[async_trait]
pub trait IssuerCluster: Send + Sync {
    /// The current membership view.
    fn view(&self) -> Arc<View>;
    /// Installs a signed bundle on a member, which may be this node.
    async fn install(&self, member: NodeId, bundle: CredentialBundle) -> Result<(), String>;
    /// Requests a member's `cluster.key`. Returns `None` if it replies with something else.
    async fn cluster_key(&self, member: NodeId) -> Result<Option<SecretFile>, String>;
    /// Drains this node.
    async fn drain(&self);
    /// Returns the key of a call that is older than `age`, and whether every shard was searched.
    async fn call_older_than(&self, age: Duration) -> (Option<String>, bool);
}

/// Installs the key bundles that the issuer sends to this member.
pub struct Keyring {
    node: Arc<dyn KeyUser>,
    dir: PathBuf,
    read: Arc<ReadIdentity>,
    /// Serialises the installation of bundles.
    install_lock: Mutex<()>,
    /// When and why keys were last rejected as outdated.
    last_rejection: std::sync::Mutex<Option<(Instant, String)>>,
    /// What the rotation in progress waited for in the issuer's latest round.
    rotation_waits_for: std::sync::Mutex<Option<String>>,
    /// When the certificates in use expire: see [`expiries`].
    expiries: std::sync::Mutex<Vec<(&'static str, SystemTime)>>,
}

/// Returns when the node's certificate expires, and when the CA's certificate does. During a
/// rotation there are two CAs, and the later time is returned.
fn expiries(identity: &Identity) -> Vec<(&'static str, SystemTime)> {
    let chain = |pem: &[u8]| pem::certificates(pem).unwrap_or_default();
    let own = expiry(&chain(&identity.pki.cert_pem));
    let ca = chain(&identity.pki.ca_pem)
        .chunks(1)
        .filter_map(expiry)
        .max();

    [("node", own), ("ca", ca)]
        .into_iter()
        .filter_map(|(name, at)| Some((name, at?)))
        .collect()
}

/// The contents of `cluster.key`, redacted in `Debug` output.
#[derive(Clone, serde::Serialize, serde::Deserialize)]
pub struct SecretFile(String);

impl std::fmt::Debug for SecretFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SecretFile")
    }
}

impl Keyring {
    /// Creates the keyring for the PKI directory `dir`. `read` loads the node's identity.
    pub fn new(node: Arc<dyn KeyUser>, dir: &Path, read: Arc<ReadIdentity>) -> Self {
        let expiries = match read() {
            Ok(identity) => expiries(&identity),
            Err(error) => {
                tracing::warn!(error, "cannot read when this node's certificates expire");
                Vec::new()
            }
        };

        Self {
            node,
            dir: dir.into(),
            expiries: expiries.into(),
            read,
            install_lock: Mutex::default(),
            last_rejection: std::sync::Mutex::default(),
            rotation_waits_for: std::sync::Mutex::default(),
        }
    }

    /// Returns the seconds until the certificates of this node and of the CA expire.
    pub fn expiries(&self) -> Vec<(String, i64)> {
        let seconds = |at: SystemTime| {
            let since_epoch = at
                .duration_since(SystemTime::UNIX_EPOCH)
                .unwrap_or_default();
            i64::try_from(since_epoch.as_secs()).unwrap_or(i64::MAX)
        };
        let now = seconds(SystemTime::now());

        locked(&self.expiries)
            .iter()
            .map(|&(name, at)| (name.to_owned(), seconds(at) - now))
            .collect()
    }

    /// Returns the reason if this member has recently rejected the issuer's keys.
    pub fn problem(&self) -> Option<String> {
        let rejection = locked(&self.last_rejection).clone();
        rejection
            .filter(|(at, _)| at.elapsed() < 5 * ROUND_INTERVAL)
            .map(|(_, reason)| reason)
    }

    /// Returns what the rotation in progress waits for, if this member is the issuer.
    pub fn rotation_waits_for(&self) -> Option<String> {
        locked(&self.rotation_waits_for).clone()
    }

    /// This member's `cluster.key`, for an issuer that was restored from an old backup.
    pub async fn cluster_key(&self) -> Result<SecretFile, String> {
        let dir = self.dir.clone();
        blocking(move || read_cluster_key(&dir).map(SecretFile)).await
    }

    /// Installs a bundle that the issuer has sent.
    pub async fn install(&self, bundle: CredentialBundle) -> Result<(), String> {
        let _guard = self.install_lock.lock().await;
        let node = self.node.clone();
        let dir = self.dir.clone();
        let read = self.read.clone();
        let identity = spawn_blocking(move || {
            bundle.install(&dir, node.name(), node.member_id().incarnation.boot)?;
            read().map_err(InstallError::Failed)
        })
        .await
        .unwrap_or_else(|panic| Err(InstallError::Failed(panic.to_string())));

        let outdated = match &identity {
            Err(InstallError::Outdated(reason)) => Some(reason),
            _ => None,
        };
        if let Some(reason) = outdated
            && self.problem().is_none()
        {
            tracing::warn!(why = reason, "rejected keys from the issuer");
        }
        *locked(&self.last_rejection) = outdated.map(|reason| (Instant::now(), reason.clone()));

        let identity = identity.map_err(|error| error.to_string())?;
        let renewed = expiries(&identity);
        self.node.reload_identity(identity).await?;
        *locked(&self.expiries) = renewed;
        Ok(())
    }
}

/// If the directory holds the CA's key, acts as the issuer until the returned set is dropped.
/// `addresses` are the bound and the advertised address for links from other members.
pub fn spawn(
    cluster: Arc<dyn IssuerCluster>,
    keyring: Arc<Keyring>,
    addresses: Option<(SocketAddr, SocketAddr)>,
) -> JoinSet<()> {
    let mut tasks = JoinSet::new();
    let dir = keyring.dir.clone();
    if !dir.join(CA_KEY).exists() {
        return tasks;
    }

    tasks.spawn_boxed(async move {
        // Several nodes on one machine may share the directory, and only one may be the issuer.
        let _lock = loop {
            match File::open(dir.join(TOKENS)) {
                Ok(tokens) if tokens.try_lock().is_ok() => break tokens,
                _ => sleep(ROUND_INTERVAL).await,
            }
        };

        if let Some((_, advertised)) = addresses {
            certify_own_address(&dir, keyring.node.name(), advertised.ip()).await;
        }

        let issuer = Issuer {
            cluster: cluster.clone(),
            keyring: keyring.clone(),
            installed: BTreeMap::new(),
            new_key_used_since: None,
            was_last_scan_empty: false,
        };
        let view = Arc::new(move || cluster.view());
        let joins = enroll::serve(view, keyring.node.name(), addresses, &dir);
        tokio::join!(issuer.run(), joins);
    });
    tasks
}

/// Gives the issuer's certificate its address, which a node that joins by token gets too, so that
/// its admin interface can be reached by it. The first round installs the new certificate.
async fn certify_own_address(dir: &Path, name: &str, address: IpAddr) {
    let dir = dir.to_owned();
    let name = name.to_owned();
    let add = move || Authority::read(&dir)?.add_address(&name, address, SystemTime::now());

    match blocking(add).await {
        Ok(true) => tracing::info!(%address, "this node's certificate now has its address"),
        Ok(false) => {}
        Err(reason) => {
            tracing::warn!(
                why = reason,
                "cannot add this node's address to its certificate"
            );
        }
    }
}

/// The state that the issuer keeps between its maintenance rounds.
struct Issuer {
    cluster: Arc<dyn IssuerCluster>,
    keyring: Arc<Keyring>,
    /// The bundle that each member has installed, and the incarnation that installed it.
    installed: BTreeMap<String, InstalledBundle>,
    /// When all members began to use the new locator key.
    new_key_used_since: Option<Instant>,
    /// Whether the previous scan found no call that uses the old key.
    was_last_scan_empty: bool,
}

struct InstalledBundle {
    member: MemberId,
    bundle: CredentialBundle,
}

/// The contents of the issuer's directory.
struct IssuerFiles {
    authority: Authority,
    /// The rotation in progress.
    rotation: Option<Rotation>,
    /// The bundle of each node that has a certificate, with the node's name.
    bundles: Vec<(String, CredentialBundle)>,
}

/// Reads the issuer's directory, and renews the certificates that are due. Blocks.
fn read_files(dir: &Path) -> Result<IssuerFiles, PkiError> {
    let authority = Authority::read(dir)?;
    let mut bundles = Vec::new();
    for name in authority.certified_node_names() {
        if authority.renew(&name, SystemTime::now())? {
            tracing::info!(node = name, "a member's certificate was renewed");
        }
        let bundle = authority.bundle(&name)?;
        bundles.push((name, bundle));
    }
    Ok(IssuerFiles {
        authority,
        rotation: Rotation::read(dir),
        bundles,
    })
}

impl Issuer {
    /// Runs a round at each interval. A failure is logged only if it differs from the previous one.
    async fn run(mut self) {
        let mut logged = None;
        loop {
            let fault = self.round().await.err();
            if fault != logged
                && let Some(reason) = &fault
            {
                tracing::warn!(why = reason, "certificate and key maintenance failed");
            }
            logged = fault;
            sleep(ROUND_INTERVAL).await;
        }
    }

    /// Sends each member its current bundle, and advances a rotation if all of them have it.
    async fn round(&mut self) -> Result<(), String> {
        let dir = self.keyring.dir.clone();
        let IssuerFiles {
            authority,
            rotation,
            bundles,
        } = blocking(move || read_files(&dir)).await?;
        *locked(&self.keyring.rotation_waits_for) =
            rotation.as_ref().map(|rotation| rotation.waits.clone());

        let view = self.cluster.view();
        let is_listed = |name: &str| bundles.iter().any(|(listed, _)| listed == name);
        self.installed.retain(|name, _| is_listed(name));
        // The nodes that lack their current bundle, each with the reason. They hold up a rotation.
        let mut nodes_without_bundle: Vec<String> = view
            .live()
            .filter(|member| !is_listed(&member.name))
            .map(|member| format!("{} (the issuer does not have its .pem file)", member.name))
            .collect();

        for (name, bundle) in bundles {
            let member = view.node(NodeId::of(&name));
            let delivery = match member.filter(|member| member.state.is_live()) {
                Some(member) => self.send(&authority, &name, member.id, bundle).await,
                // A node that is down is up to date if it installed this bundle before.
                None if self.has_installed(&name, &bundle) => Ok(()),
                None => Err(InstallError::Failed(
                    "not running: start it, or revoke it".to_owned(),
                )),
            };
            match delivery {
                Ok(()) => {}
                Err(InstallError::Outdated(_)) => {
                    return self.adopt_member_keys(authority, &name).await;
                }
                Err(InstallError::Failed(reason)) => {
                    nodes_without_bundle.push(format!("{name} ({reason})"));
                }
            }
        }

        match rotation {
            Some(rotation) => self.continue_rotation(rotation, nodes_without_bundle).await,
            None => Ok(()),
        }
    }

    /// Whether some incarnation of node `name` has installed `bundle` as its latest.
    fn has_installed(&self, name: &str, bundle: &CredentialBundle) -> bool {
        self.installed
            .get(name)
            .is_some_and(|installed| installed.bundle == *bundle)
    }

    /// Advances the rotation to its next stage, or saves what it is waiting for.
    /// `nodes_without_bundle` describes the nodes that lack their current bundle.
    async fn continue_rotation(
        &mut self,
        rotation: Rotation,
        nodes_without_bundle: Vec<String>,
    ) -> Result<(), String> {
        let obstacle = if nodes_without_bundle.is_empty() {
            self.scan_for_old_key(&rotation).await
        } else {
            Some(nodes_without_bundle.join(", "))
        };

        let dir = self.keyring.dir.clone();
        if let Some(waits) = obstacle {
            return blocking(move || Rotation { waits, ..rotation }.write(&dir)).await;
        }

        tracing::info!(
            stage = ?rotation.stage,
            "all members have the keys for this rotation stage"
        );
        self.new_key_used_since = None;
        self.was_last_scan_empty = false;
        blocking(move || rotation.advance(&dir, SystemTime::now())).await
    }

    /// Adopts the keys of a member that has newer ones, which means that this directory is an old
    /// backup.
    async fn adopt_member_keys(&mut self, authority: Authority, name: &str) -> Result<(), String> {
        let Some(SecretFile(file)) = self.cluster.cluster_key(NodeId::of(name)).await? else {
            return Err(format!("{name} has newer keys, but did not send them"));
        };
        let generation = match blocking(move || authority.adopt_later_generation(&file)).await {
            Ok(generation) => generation,
            Err(reason) => {
                // This node still has outdated keys, so every other member would reject the tags
                // that it generates. It must therefore take no calls.
                self.cluster.drain().await;
                return Err(format!("{reason}; this node accepts no calls"));
            }
        };

        tracing::warn!(
            generation,
            member = name,
            "this node's cluster.key was outdated, and was replaced by a member's"
        );

        let read = self.keyring.read.clone();
        let identity = blocking(move || read()).await?;
        self.keyring.node.reload_identity(identity).await
    }

    /// Sends a member its bundle, unless it already has it.
    async fn send(
        &mut self,
        authority: &Authority,
        name: &str,
        member: MemberId,
        bundle: CredentialBundle,
    ) -> Result<(), InstallError> {
        if let Some(installed) = self.installed.get(name)
            && installed.member == member
            && installed.bundle == bundle
        {
            return Ok(());
        }

        let mut signed = bundle.clone();
        authority.sign(&mut signed, member.incarnation.boot)?;
        let reply = self.cluster.install(member.node, signed).await;
        reply.map_err(InstallError::from_reply)?;
        self.installed
            .insert(name.to_owned(), InstalledBundle { member, bundle });
        Ok(())
    }

    /// Searches for calls that may still use the old locator key, and describes what the rotation
    /// must wait for. Returns `None` if the key can be retired, or the next stage retires none.
    async fn scan_for_old_key(&mut self, rotation: &Rotation) -> Option<String> {
        // The old key is removed in the stage after `Used`. `locator` is set if the rotation
        // replaces the locator key.
        if rotation.stage != Stage::Used || rotation.locator.is_none() {
            return None;
        }

        let new_key_age = self
            .new_key_used_since
            .get_or_insert_with(Instant::now)
            .elapsed();
        let waits = Some("calls and transactions that use the old locator key".to_owned());
        // Transactions that began under the old key last for up to 64*T1.
        if new_key_age < T1_X64 {
            return waits;
        }

        // A call that is older than the new key has tags that were encrypted with the old one.
        let age = new_key_age.saturating_sub(AGE_SLACK);
        let (call, is_complete) = self.cluster.call_older_than(age).await;
        let is_scan_empty = call.is_none() && is_complete;
        let was_scan_empty = std::mem::replace(&mut self.was_last_scan_empty, is_scan_empty);
        // Require two empty scans, because a call may be between two owners during one.
        if was_scan_empty && is_scan_empty {
            return None;
        }
        call.map(|key| format!("older calls to end, such as {key}"))
            .or(waits)
    }
}
