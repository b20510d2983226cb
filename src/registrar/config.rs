//! The `[registrar]` table: the domains, the registration rules and the users file. The file is
//! read at startup, and again when it changes.

use std::path::PathBuf;

use callring_proto::app::{RegistrarUrls, RegistrationLimits, Users};
use callring_proto::base::limits::CONTACTS_MAX;
use callring_runtime::config_reader::address::is_host;
use callring_runtime::config_reader::keys::{
    Choice, Custom, GivenValues, Key, Number, Reload, Sharing, Text, Texts, declare_keys,
};
use callring_runtime::config_reader::{self, Section, Sourced, Validator, in_range};
use callring_runtime::pki::{self, PkiError};
use callring_runtime::util::text_file::USERS_MAX;

/// The longest registration: one day.
const EXPIRES_S_MAX: u64 = 86_400;

const NO_USERS: &str = "no users are configured; set users = \"FILE\" or `url` in [registrar]";

declare_keys! {
    pub(crate) table "registrar" with reload(Reload::Rule), listed_as_written();

    /// The SIP domains of the users, which are also the digest realms. If the From header names
    /// none of them, the challenge uses the first. Required with `users` or `url`.
    const DOMAINS: Key<Texts> = Key::texts("domains").shared().example(r#"["example.com"]"#);

    /// A file (mode 0600) with one `user:realm:HA1` line per password, as written by `htdigest -c
    /// FILE example.com alice`. That command uses MD5. An HA1 of 64 hex digits is SHA-256; use it
    /// only if all of the user's phones support it. Every member needs the same users. The node
    /// reloads the file when it changes. Default: none.
    const USERS: Key<Text> =
        Key::text("users", None).sharing(Sharing::Presence).example(r#""/etc/callring/users""#);

    /// The registration intervals, in seconds (each 1 to 86400). A REGISTER that requests less than
    /// `min` gets 423, one that requests no interval gets `default`, and none gets more than `max`.
    /// `nat` is the maximum for a UDP endpoint behind NAT, so that its refreshes keep the NAT
    /// binding open. Default: the values shown.
    const EXPIRES_S: Key<Custom> = Key::custom("expires_s")
        .shared()
        .example("{ min = 60, default = 600, max = 7200, nat = 60 }");

    /// The maximum number of bindings per user ({range}). Default: {default}.
    const CONTACTS: Key<Number> = Key::number("contacts", 1..=CONTACTS_MAX as u64, || {
        RegistrationLimits::default().contacts as u64
    })
    .shared();

    /// The handling of a new binding beyond `contacts`. "replace" removes the binding that expires
    /// first, and "refuse" rejects the REGISTER with 403. Default: {default}.
    const OVER: Key<Choice<bool>> =
        Key::choice("over", &[("replace", true), ("refuse", false)], "replace").shared();

    /// A webhook that looks up users who are not in the file. The node calls it for each request
    /// that carries such a user's credentials. Default: none.
    const URL: Key<Text> = Key::text("url", None)
        .sharing(Sharing::Presence)
        .example(r#""http://127.0.0.1:9000/user""#);

    /// A webhook that the node calls to wake a phone with a push notification (RFC 8599). Default:
    /// none.
    const PUSH_URL: Key<Text> = Key::text("push_url", None)
        .sharing(Sharing::Presence)
        .example(r#""http://127.0.0.1:9000/push""#);

    /// A webhook that the node calls when a user's bindings change. Default: none.
    const EVENTS_URL: Key<Text> = Key::text("events_url", None)
        .sharing(Sharing::Presence)
        .example(r#""http://127.0.0.1:9000/registrations""#);
}

/// The source of users and their passwords, and the registrar's settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UsersFile {
    /// The domains, which are also the digest realms.
    pub domains: Vec<String>,
    /// A file with one `user:realm:HA1` line per user; `None` if all users come from the HTTP
    /// directory.
    pub path: Option<PathBuf>,
    /// The webhooks for user lookup, push notifications and registration events.
    pub urls: RegistrarUrls,
    /// The limits on registrations.
    pub rules: RegistrationLimits,
}

impl UsersFile {
    /// Returns `name@domain`, using the first domain if `user` has none.
    pub(crate) fn qualify(&self, user: &str) -> String {
        let (name, domain) = match user.rsplit_once('@') {
            Some((name, domain)) => (name, domain),
            None => (user, self.domains.first().map_or("", String::as_str)),
        };
        format!("{name}@{}", domain.to_ascii_lowercase())
    }

    /// Reads the users from the file.
    ///
    /// # Errors
    /// If the file is unreadable, accessible to other users, or has an invalid line.
    pub fn read(&self) -> Result<Users, PkiError> {
        let text = self
            .path
            .as_deref()
            .map(|path| pki::secret_up_to(path, USERS_MAX))
            .transpose()?
            .unwrap_or_default();

        Users::read(&text, &self.domains).map_err(|error| PkiError {
            path: self.path.clone().unwrap_or_default(),
            text: error.to_string(),
        })
    }

    /// Reads the file and returns its probable mistakes. There are none if it is unusable.
    pub(crate) fn warnings(&self) -> Vec<String> {
        match self.read() {
            Ok(users) => self.warnings_for(&users),
            Err(_) => Vec::new(),
        }
    }

    /// Returns the probable mistakes in the `users` that were read from the file.
    pub(crate) fn warnings_for(&self, users: &Users) -> Vec<String> {
        let Some(path) = self.path.as_ref().map(|path| path.display()) else {
            return Vec::new();
        };

        if users.count() == 0 && self.urls.users.is_none() {
            return vec![format!(
                "{path}: contains no users, so no phone can authenticate"
            )];
        }

        users
            .warnings()
            .iter()
            .map(|line| format!("{path}: {line}"))
            .collect()
    }
}

/// `[registrar]` as written.
#[derive(Clone, Debug, Default)]
pub(crate) struct RawRegistrar {
    values: GivenValues,
    expires_s: RawExpires,
}

/// `expires_s` as written.
#[derive(Clone, Debug, Default)]
struct RawExpires {
    min: Option<Sourced<u64>>,
    default: Option<Sourced<u64>>,
    max: Option<Sourced<u64>>,
    nat: Option<Sourced<u64>>,
}

impl RawExpires {
    fn read(mut table: Section<'_, '_>) -> Self {
        let raw = Self {
            min: table.number("min"),
            default: table.number("default"),
            max: table.number("max"),
            nat: table.number("nat"),
        };

        table.finish();
        raw
    }
}

/// The keys of a `[[peer]]` that refer to the registrar's users.
#[derive(Clone, Copy)]
pub(crate) struct PeerUser<'a> {
    pub(crate) user: Option<&'a Sourced<String>>,
    pub(crate) registered: Option<&'a Sourced<bool>>,
}

impl AsRef<GivenValues> for RawRegistrar {
    fn as_ref(&self) -> &GivenValues {
        &self.values
    }
}

impl RawRegistrar {
    pub(crate) fn read(mut table: Section<'_, '_>) -> Self {
        let mut raw = Self::default();
        raw.values.read(KEYS, &mut table);
        if let Some(expires_s) = table.table(EXPIRES_S.name) {
            raw.expires_s = RawExpires::read(expires_s);
        }
        table.finish();
        raw
    }

    /// Validates the table, and the keys of the `peers` that refer to it. Returns `None` if it has
    /// no source of users.
    pub(crate) fn validate<'a>(
        &self,
        check: &mut Validator,
        peers: impl Iterator<Item = PeerUser<'a>>,
    ) -> Option<UsersFile> {
        for domain in DOMAINS.given(self) {
            if !is_host(&domain.value) {
                let shown = domain.value.escape_debug();
                let text = format!("\"{shown}\" is not a valid domain, e.g. example.com");
                check.error(domain, text);
            }
        }

        let users = USERS.given(self).or(URL.given(self));
        if DOMAINS.given(self).is_empty()
            && let Some(users) = users
        {
            let text = "users need a domain (the digest realm); set `domains`, e.g. domains = \
                        [\"example.com\"]";
            check.error(users, text);
        }

        if users.is_none() {
            self.warn_of_unused_keys(check);
        }

        for peer in peers {
            if users.is_none() {
                reject_peer_user(check, peer);
            }
            check_user_domain(check, peer.user, DOMAINS.given(self));
        }

        users.map(|_| UsersFile {
            domains: Sourced::values(DOMAINS.given(self)),
            path: USERS.path(self),
            urls: RegistrarUrls {
                users: config_reader::url(URL.given(self), &mut check.problems),
                push: config_reader::url(PUSH_URL.given(self), &mut check.problems),
                events: config_reader::url(EVENTS_URL.given(self), &mut check.problems),
            },
            rules: self.rules(check),
        })
    }

    /// Warns of the keys that apply only to callring's own users, in a table that has none.
    fn warn_of_unused_keys(&self, check: &mut Validator) {
        let text = "has no effect without `users` or `url`";
        for given in DOMAINS
            .given(self)
            .first()
            .into_iter()
            .chain(OVER.given(self))
        {
            check.warn(given, text);
        }

        let RawExpires {
            min,
            default,
            max,
            nat,
        } = &self.expires_s;
        let first_expiry = [min, default, max, nat].into_iter().flatten().next();
        for given in first_expiry.into_iter().chain(CONTACTS.given(self)) {
            check.warn(given, text);
        }
    }

    /// Returns the webhooks of a `[registrar]` that has neither `users` nor `url`. They apply only
    /// to phones that register at a PBX through callring, so they are an error unless `has_pbx` is
    /// true.
    pub(crate) fn urls_without_users(&self, check: &mut Validator, has_pbx: bool) -> RegistrarUrls {
        if USERS.given(self).is_some() || URL.given(self).is_some() {
            return RegistrarUrls::default();
        }

        let push = PUSH_URL.given(self);
        let events = EVENTS_URL.given(self);
        if !has_pbx {
            for given in [push, events].into_iter().flatten() {
                check.error(given, NO_USERS);
            }
        }

        RegistrarUrls {
            users: None,
            push: config_reader::url(push, &mut check.problems),
            events: config_reader::url(events, &mut check.problems),
        }
    }

    /// Validates the limits on expiry times and on the number of contacts.
    fn rules(&self, check: &mut Validator) -> RegistrationLimits {
        let defaults = RegistrationLimits::default();
        let RawExpires {
            min,
            default,
            max,
            nat,
        } = &self.expires_s;
        let mut seconds = |given: &Option<Sourced<u64>>, fallback: u32| {
            in_range(given.as_ref(), EXPIRES_S_MAX, &mut check.problems).unwrap_or(fallback)
        };
        let rules = RegistrationLimits {
            min_s: seconds(min, defaults.min_s),
            default_s: seconds(default, defaults.default_s),
            max_s: seconds(max, defaults.max_s),
            nat_s: seconds(nat, defaults.nat_s),
            ..defaults
        };

        let is_ordered = rules.min_s <= rules.default_s && rules.default_s <= rules.max_s;
        if !is_ordered && let Some(given) = [max, default, min].into_iter().flatten().next() {
            let text = "expected `min` <= `default` <= `max`";
            check.error(given, text);
        }

        RegistrationLimits {
            contacts: CONTACTS.value(check, self),
            replaces: OVER.value(check, self),
            ..rules
        }
    }
}

/// Checks that a peer's `user` is in one of the configured domains.
fn check_user_domain(
    check: &mut Validator,
    user: Option<&Sourced<String>>,
    domains: &[Sourced<String>],
) {
    let Some(user) = user else {
        return;
    };
    let Some((_, domain)) = user.value.rsplit_once('@') else {
        return;
    };

    if !domains
        .iter()
        .any(|configured| configured.value.eq_ignore_ascii_case(domain))
    {
        let shown = domain.escape_debug();
        let text = format!("\"{shown}\" is not one of the `domains` in [registrar]");
        check.error(user, text);
    }
}

/// Reports a peer that has to authenticate or register, although no users are configured.
fn reject_peer_user(check: &mut Validator, peer: PeerUser<'_>) {
    if let Some(user) = peer.user {
        check.problems.push(user.problem(NO_USERS));
    }
    if let Some(registered) = peer.registered
        && registered.value
    {
        check.problems.push(registered.problem(NO_USERS));
    }
}

#[cfg(test)]
mod tests {
    use crate::config::tests::load_file as load;

    #[test]
    fn users_and_domains_are_validated() {
        for (text, expected) in [
            (
                "users = \"u\"",
                "c.toml:2: registrar.users: users need a domain (the digest realm); set \
                 `domains`, e.g. domains = [\"example.com\"]",
            ),
            (
                "domains = [\"a b\"]",
                "c.toml:2: registrar.domains: \"a b\" is not a valid domain, e.g. example.com",
            ),
            (
                "push_url = \"http://127.0.0.1/\"",
                "c.toml:2: registrar.push_url: no users are configured; set users = \"FILE\" or \
                 `url` in [registrar]",
            ),
        ] {
            assert_eq!(
                load(&format!("[registrar]\n{text}")).err().as_deref(),
                Some(expected)
            );
        }
    }

    // With users configured, unknown callers are served only if `open` is set.
    #[test]
    fn unknown_callers_are_challenged() {
        const USERS: &str = "[registrar]\ndomains = [\"example.com\"]\nusers = \"u\"\n";
        for (app, users, open, challenges) in [
            ("", "", true, false),
            ("", USERS, false, true),
            ("[app]\nopen = true\n", USERS, true, true),
            (
                "[app]\nkind = \"b2bua\"\n[[route]]\nto = [\"sip:a@h\"]\n",
                USERS,
                false,
                true,
            ),
        ] {
            let routes = load(&format!("{app}{users}"))
                .expect("the settings are valid")
                .app
                .routing;
            assert_eq!(
                (routes.open, routes.challenges_unknown),
                (open, challenges),
                "{app}{users}"
            );
        }
    }
}
