//! Certificates of SIP domains are renewed every few weeks, users come and go, and calls last: both
//! are read anew while the node runs, on SIGHUP, when their files have changed, and when somebody
//! says so.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use callring_proto::app::Users;
use tokio::signal::unix::Signal;
use tokio::task::AbortHandle;
use tracing::{info, warn};

use super::remote::{self, Remotes};
use crate::Node;
use crate::admin::{Reload, Renewed};
use crate::config::{Config, UsersFile, certificate_files};

/// How often the files are looked at.
const LOOK: Duration = Duration::from_secs(30);

/// Begins with it. What has them read anew, and what ends that.
pub(super) fn begin(
    node: &Node,
    config: Config,
    remotes: Remotes,
    hangup: Option<Signal>,
) -> (Reload, AbortHandle) {
    let config = Arc::new(config);
    let reload = by(node, config.clone(), remotes);
    let watching = tokio::spawn(watch(reload.clone(), config, hangup));
    (reload, watching.abort_handle())
}

/// Reads them, and has the node show them.
fn by(node: &Node, config: Arc<Config>, remotes: Remotes) -> Reload {
    let node = node.clone();
    Arc::new(move || {
        // All are read before anything is changed.
        let certificates = config.certificates()?;
        let file = config
            .app
            .users
            .as_ref()
            .filter(|users| users.path.is_some());
        let users = file.map(UsersFile::read).transpose();
        let users = users.map_err(|error| error.to_string())?;
        if users.as_ref().is_some_and(|users| users.count() == 0) {
            // Somebody writes it just now, most likely.
            return Err("the file of users names nobody".to_owned());
        }
        let renew_remotes = remotes
            .read(&config)
            .map_err(|why| format!("{why}; all tokens and secrets hold as before"))?;
        let shown = node.renew_certificates(&certificates);
        shown.map_err(|error| error.to_string())?;
        renew_remotes();
        let files = remote::files(&config).map(|file| file.display().to_string());
        let renewed = Renewed {
            files: files.collect(),
            users: users.as_ref().map(Users::count),
        };
        if let Some(users) = users {
            let node = node.clone();
            tokio::spawn(async move { node.renew_users(users).await });
        }
        Ok(renewed)
    })
}

/// Does so whenever there is a reason to, for as long as it is polled.
async fn watch(reload: Reload, config: Arc<Config>, mut hangup: Option<Signal>) {
    let mut known = changed(&config);
    loop {
        let asked = async {
            match &mut hangup {
                Some(hangup) => hangup.recv().await,
                None => std::future::pending().await,
            }
        };
        let is_asked = tokio::select! {
            _ = asked => true,
            () = tokio::time::sleep(LOOK) => false,
        };
        let now = changed(&config);
        if !is_asked && now == known {
            continue;
        }
        known = now;
        match reload() {
            Ok(_) => info!("certificates, secrets and users were read anew"),
            Err(why) => warn!(
                why,
                "certificates, secrets and users stay as they were: a new file is of no use"
            ),
        }
    }
}

/// When each file was changed last.
fn changed(config: &Config) -> Vec<Option<SystemTime>> {
    let files = config
        .certificates
        .iter()
        .flat_map(|path| certificate_files(path));
    let users = config
        .app
        .users
        .iter()
        .filter_map(|users| users.path.clone());
    let files = files.chain(remote::files(config).cloned());
    let times = files.chain(users).map(|file| {
        std::fs::metadata(file)
            .and_then(|data| data.modified())
            .ok()
    });
    times.collect()
}
