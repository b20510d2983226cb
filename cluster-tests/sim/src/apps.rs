//! The applications that several scenarios run.

use callring_apps::routing::Plan as Route;
use callring_apps::{Answer, AnswerOptions, B2bua};
use callring_proto::app::{Apps, Reply, Source, Users};
use callring_proto::base::time::Duration;
use callring_proto::sip::Message;
use callring_proto::sip::digest::Hash;

use crate::plan::Plan;
use crate::ua::Host;

/// The domain of the registrar.
pub(crate) const DOMAIN: &str = "example.com";
const RING_TIMEOUT: Duration = Duration::from_secs(6);

/// Returns the application that answers each call, and hangs up after the audit.
pub(crate) fn answer(plan: &Plan) -> Apps {
    Apps::from(Answer::new(AnswerOptions {
        ring: Duration::from_millis(300),
        hang_up_after: Some(plan.hang_up_after()),
        ..AnswerOptions::default()
    }))
}

/// Returns the application that routes caller `i` to callee `i`.
pub(crate) fn b2bua() -> Apps {
    Apps::from(B2bua::new(|invite: &Message, _: Source<'_>| {
        let index = invite.call_id().strip_prefix("call-");
        let Some(index) = index.and_then(|rest| rest.split('@').next()?.parse().ok()) else {
            return Err(Reply::new(404));
        };
        Ok(Route {
            ring_timeout: RING_TIMEOUT,
            ..Route::to(&format!("sip:callee@{}", Host::Callees.address(index)))
        })
    }))
}

/// Returns the registrar's users, who all have the same password.
pub(crate) fn users(names: impl Iterator<Item = String>, password: &str) -> Users {
    let line = |user: String| {
        let secret = Hash::Md5.secret(&user, DOMAIN, password);
        format!("{user}:{DOMAIN}:{secret}\n")
    };
    Users::read(&String::from_iter(names.map(line)), &[DOMAIN.to_owned()]).expect("valid users")
}
