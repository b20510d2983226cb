//! Checks the agents and the overflow of each configured queue against `dial_to`, the routes and
//! the users file.

use std::cell::LazyCell;
use std::sync::Arc;

use callring_apps::remote::Remote;
use callring_proto::app::{App as _, Users};
use callring_proto::sip::registrar::proxied::is_proxied;
use callring_runtime::config_reader::Validator;
use callring_webhooks::config::RawRemote;
use callring_webhooks::queue;

use super::app::AppConfig;
use super::routing::check_registered_domain;

pub(super) fn validate(check: &mut Validator, tables: &[RawRemote], app: &AppConfig) {
    let users = LazyCell::new(|| all_users(app));
    let is_unknown = |user: &str| match (&*users, user.rsplit_once('@')) {
        (Some(users), Some((name, domain))) if !is_proxied(user) => {
            users.get(name, &domain.to_ascii_lowercase()).is_none()
        }
        _ => false,
    };

    for (raw, config) in tables.iter().zip(&app.remotes) {
        if config.listed_agents().is_some() {
            let remote = Remote::new(config.settings.clone(), Arc::new(app.dial_plan()));
            queue::check_targets(check, raw, config, |target| {
                check_registered_domain(app, target)?;
                queue::check_target(target, |order| remote.check_originate(order))
            });
            queue::check_users(check, raw, config, is_unknown);
        }
    }
}

/// Returns the users, if a readable file has all of them. The start-up check reports one that is
/// not readable.
fn all_users(app: &AppConfig) -> Option<Users> {
    let file = app.users.as_ref();
    file.filter(|file| file.urls.users.is_none())?.read().ok()
}

#[cfg(test)]
mod tests {
    use crate::config::{Config, Env, Flags};

    const APP: &str = r#"
        [[media]]
        ng = "127.0.0.1:2223"
        ng_tcp = "127.0.0.1:2224"
        [[route]]
        match = { uri = '^sip:(\+49\d+)@' }
        to = ["sip:$1@192.0.2.1"]
        [[route]]
        match = { uri = '^sip:(\+44\d+)@' }
        to = ["sip:$1@192.0.2.2"]
        [app.a]
        dial_to = ['@192\.0\.2\.1$']
    "#;

    /// Returns the errors of a file, or else its warnings.
    fn problems(text: &str) -> String {
        match Config::load(Some(("c.toml", text)), &Env::default(), &Flags::default()) {
            Ok(config) => format!("valid: {:?}", config.warnings),
            Err(problems) => problems.to_string(),
        }
    }

    #[test]
    fn queue_is_checked_against_the_other_settings() {
        for (table, expected) in [
            ("[app.a.queue]\nagents = ['route:+4930']", "valid: "),
            ("queue = { overflow = 'sip:1@192.0.2.1' }", "valid: "),
            ("queue.agents = 'route:+4420'", "no pattern of dial_to"),
            ("queue.agents = 'route:+3310'", "agents: route:+3310: "),
            ("queue.overflow = 'sip:1@192.0.2.2'", "overflow: sip:1@"),
            ("queue = {}\nconference = {}", "cannot also have"),
            (
                "queue.music = 'music.wav'",
                "needs the application's `sounds`",
            ),
            ("queue.music = 'https://example.com/a.wav'", "valid: "),
            (
                "queue.agents = 'registered:1@b.example'\n\
                 [registrar]\ndomains = ['a.example']\nurl = 'https://a.example/'",
                "\"b.example\" is not one of the `domains`",
            ),
            ("queue.announce_s = 30", "no effect without `tts_url`"),
            ("url = 'https://a/'\nqueue.ring_s = 5", "ignores `ring_s`"),
        ] {
            let found = problems(&format!("{APP}\n{table}"));
            assert!(found.contains(expected), "{table}: {found}");
        }
        assert!(problems("[app.a.queue]").contains("add a [[media]]"));
    }
}
