//! The user that the node runs as.

use std::process::Command;

use rustix::process::{Gid, Uid, geteuid};
use rustix::thread::{set_thread_groups, set_thread_res_gid, set_thread_res_uid};

/// The name of the user, as in `deploy/callring.service`.
pub(super) const NAME: &str = "callring";

/// The IDs of the node's user.
#[derive(Clone, Copy, Debug)]
pub(super) struct ServiceUser {
    pub(super) uid: u32,
    pub(super) gid: u32,
}

impl ServiceUser {
    /// Looks the user up, and checks that this process may act for it.
    pub(super) fn find() -> Result<Self, String> {
        if !geteuid().is_root() {
            return Err("this command must run as root".to_owned());
        }

        let id = |option| {
            let output = Command::new("id").args([option, NAME]).output().ok()?;
            str::from_utf8(&output.stdout).ok()?.trim().parse().ok()
        };
        match (id("-u"), id("-g")) {
            (Some(uid), Some(gid)) => Ok(Self { uid, gid }),
            _ => Err(format!(
                "there is no user {NAME}; install the package first"
            )),
        }
    }

    /// Runs `work` on a thread that has only this user's rights.
    ///
    /// The files that it creates belong to the user. Root must not write to the user's directories
    /// itself, because a symbolic link there could lead it to any file.
    pub(super) fn run<T: Send>(self, work: impl FnOnce() -> T + Send) -> Result<T, String> {
        let uid = Uid::from_raw(self.uid);
        let gid = Gid::from_raw(self.gid);
        let as_user = || {
            set_thread_groups(&[])
                .and_then(|()| set_thread_res_gid(gid, gid, gid))
                .and_then(|()| set_thread_res_uid(uid, uid, uid))
                .map_err(|error| format!("cannot act as the user {NAME}: {error}"))?;
            Ok(work())
        };

        let joined = std::thread::scope(|scope| scope.spawn(as_user).join());
        joined.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }
}
