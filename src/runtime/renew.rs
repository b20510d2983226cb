//! What can be changed in a node that runs: certificates, users, routes, peers and limits.

use std::sync::Arc;

use callring_proto::app::{Apps, Users};
use callring_proto::io::Input;
use tokio::sync::oneshot;

use super::Running;
use super::control::Command;
use super::shard_loop::LocalInput;
use crate::node::{SipCertificate, SipLimits, StartError};

// An error in sending or waiting: who it is for has ended, and needs nothing any more.
impl Running {
    pub(crate) fn renew_certificates(&self, all: &[SipCertificate]) -> Result<(), StartError> {
        self.certificates.renew(all)
    }

    pub(crate) async fn renew_users(&self, users: Users) {
        let users = Arc::new(users);
        for port in self.ports.iter() {
            let input = LocalInput::Input(Input::Users(Arc::clone(&users)));
            let _ = port.local.send(input).await;
        }
    }

    pub(crate) fn renew_limits(&self, limits: SipLimits) {
        self.hall.get().inspect(|hall| hall.limit(limits));
    }

    pub(crate) async fn renew_apps(&self, apps: Apps, config_hash: u64) {
        let shares = apps.granted().cloned().unwrap_or_default();
        let apps = Box::new(apps.shares(shares));
        for port in self.ports.iter() {
            let (done, told) = oneshot::channel();
            let _ = port.local.send(LocalInput::Renew(apps.clone(), done)).await;
            let _ = told.await;
        }
        let say = Command::Say(Box::new(move |meta| meta.config_hash = config_hash));
        let _ = self.commands.send(say).await;
    }
}
