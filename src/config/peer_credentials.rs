//! How callring identifies itself to peers: `identity`, digest credentials and outbound
//! registration. Passwords are read when the node starts.

use std::net::IpAddr;
use std::path::PathBuf;

use callring_proto::app::Login;
use callring_proto::base::peer::Registration;
use callring_proto::sip::Uri;
use callring_runtime::config_reader::address::is_host;
use callring_runtime::config_reader::{Problem, Validator};
use callring_runtime::node::SipListener;
use callring_runtime::pki::{self, PkiError};

use super::keys;
use super::raw_peer::RawPeer;

/// The digest credentials that callring presents to a peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerLogin {
    /// The peer's name.
    pub peer: String,
    /// The user name at the peer.
    pub user: String,
    /// A file with the password on its only line.
    pub password_file: PathBuf,
}

impl PeerLogin {
    /// Reads the password file, and returns the credentials.
    ///
    /// # Errors
    /// If the file is unreadable, accessible to other users, or not exactly one line.
    pub fn read(&self) -> Result<Login, PkiError> {
        let invalid = |text: &str| PkiError {
            path: self.password_file.clone(),
            text: text.to_owned(),
        };

        let text = pki::secret(&self.password_file)?;
        let mut lines = text.trim().lines();
        match (lines.next(), lines.next()) {
            (Some(password), None) => {
                Login::new(&self.user, password).map_err(|error| invalid(&error.to_string()))
            }
            _ => Err(invalid(
                "the file must contain exactly one line, with the password",
            )),
        }
    }

    /// Returns a warning if the password has spaces at either end, since `read` removes them.
    pub(crate) fn warning(&self) -> Option<String> {
        let text = pki::secret(&self.password_file).ok()?;
        let line = text.lines().find(|line| !line.trim().is_empty())?;
        let file = self.password_file.display();
        (line != line.trim()).then(|| format!("{file}: the spaces around the password are ignored"))
    }
}

/// Checks that a listener advertises each `identity`, because the peer sends its requests to that
/// name.
pub(super) fn validate_identities(
    raw_peers: &[RawPeer],
    sip: &[SipListener],
    problems: &mut Vec<Problem>,
) {
    for identity in raw_peers
        .iter()
        .filter_map(|raw| keys::peer::IDENTITY.given(raw))
    {
        let shown = identity.value.escape_debug();
        let is_advertised = sip
            .iter()
            .filter_map(advertised_host)
            .any(|host| host.eq_ignore_ascii_case(&identity.value));
        if !is_advertised {
            problems.push(identity.problem(format!(
                "no listener advertises \"{shown}\", so the peer could not send requests back; \
                 set advertise = \"{shown}:PORT\" in a [[sip.listener]]"
            )));
        }
    }
}

/// Returns the host that a listener advertises: the configured one, or else its bound IP address
/// unless that is a wildcard.
fn advertised_host(listener: &SipListener) -> Option<String> {
    let address = match &listener.advertise {
        Some(advertise) => advertise.clone(),
        None if listener.listen.ip().is_unspecified() => return None,
        None => listener.listen.to_string(),
    };

    let host = address.rsplit_once(':').map(|(host, _)| host.to_owned());
    Some(host.unwrap_or(address))
}

/// Validates `tls_names`, which requires a listener that requests client certificates.
pub(super) fn validate_tls_names(
    raw_peers: &[RawPeer],
    requests_certs: bool,
    problems: &mut Vec<Problem>,
) {
    for name in raw_peers
        .iter()
        .flat_map(|raw| keys::peer::TLS_NAMES.given(raw))
    {
        let shown = name.value.escape_debug();
        let host = name.value.strip_prefix("*.").unwrap_or(&name.value);
        if !is_host(host) || host.parse::<IpAddr>().is_ok() {
            problems.push(name.problem(format!(
                "\"{shown}\" is not a valid certificate name, e.g. sip.example.com or \
                 *.example.com"
            )));
        } else if !requests_certs {
            problems.push(name.problem(
                "no listener requests client certificates; in a TLS [[sip.listener]], set \
                 `clients` to the file of CA certificates that sign them",
            ));
        }
    }
}

/// Validates each peer's `login` and `password_file`.
pub(super) fn validate_logins(
    raw_peers: &[RawPeer],
    problems: &mut Vec<Problem>,
) -> Vec<PeerLogin> {
    let mut logins = Vec::new();
    for raw in raw_peers {
        let (user, file) = match (
            keys::peer::LOGIN.given(raw),
            keys::peer::PASSWORD_FILE.given(raw),
        ) {
            (None, None) => continue,
            (Some(user), Some(file)) => (user, file),
            (Some(user), None) => {
                let text = "a login needs a password; set password_file = \"FILE\"";
                problems.push(user.problem(text));
                continue;
            }
            (None, Some(file)) => {
                let text = "a password needs a user name; set login = \"USER\"";
                problems.push(file.problem(text));
                continue;
            }
        };

        if let Err(error) = Login::new(&user.value, "") {
            problems.push(user.problem(error.to_string()));
        }
        logins.push(PeerLogin {
            peer: keys::peer::NAME.value(raw),
            user: user.value.clone(),
            password_file: PathBuf::from(&file.value),
        });
    }

    logins
}

/// Validates a peer's outbound registration, if it has one.
pub(super) fn registration(check: &mut Validator, raw: &RawPeer) -> Option<Registration> {
    let expires_s = keys::peer::REGISTER_EXPIRES_S.value(check, raw);
    let Some(given) = keys::peer::REGISTER.given(raw) else {
        if let Some(given) = keys::peer::REGISTER_EXPIRES_S.given(raw) {
            let text = "this setting has no effect without `register`, e.g. register = \
                        \"sip:acct@carrier.example\"";
            check.error(given, text);
        }
        return None;
    };

    let shown = given.value.escape_debug();
    let uri = Uri::parse(&given.value).ok();
    let is_plain = |uri: &Uri<'_>| {
        uri.is_sip()
            && uri.user.is_some()
            && uri.password.is_none()
            && !given.value.contains(['?', ';'])
    };
    if !uri.as_ref().is_some_and(is_plain) {
        let mut text = format!(
            "\"{shown}\" is not a valid address of record; expected a SIP URI with a user and no \
             password or parameters, e.g. sip:acct@carrier.example"
        );
        if let Some(transport) = uri.and_then(|uri| uri.param("transport")) {
            let transport = transport.escape_debug();
            text += &format!(
                "; the transport belongs in the peer's `address`, e.g. address = \
                 \"sip:carrier.example;transport={transport}\""
            );
        }
        check.error(given, text);
    }

    Some(Registration {
        aor: given.value.clone(),
        expires_s,
    })
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;
    use std::os::unix::fs::PermissionsExt as _;

    use super::super::tests::load_file as load;
    use super::*;

    #[test]
    fn transport_in_register_is_referred_to_address() {
        use crate::config::{Config, Env, Flags};

        let load = |keys: &str| {
            let text = format!(
                "[[sip.listener]]\nlisten = 'tcp://127.0.0.1:5060'\n\
                 [[peer]]\nname = 'x'\nsources = ['192.0.2.1']\n{keys}"
            );
            Config::load(Some(("c", &text)), &Env::default(), &Flags::default())
        };
        let remedy = "address = \"sip:carrier.example;transport=tcp\"";

        let error = load("register = 'sip:a@carrier.example;transport=tcp'").unwrap_err();
        assert!(error.to_string().contains(remedy), "{error}");
        load(&format!("register = 'sip:a@carrier.example'\n{remedy}")).unwrap();
    }

    /// The login is found by the peer's address, invalid password files are rejected, and `Debug`
    /// output never shows the password.
    #[test]
    fn a_login_is_read_when_the_node_starts() {
        let file = std::env::temp_dir().join(format!("callring-login-{}", std::process::id()));
        let text = format!(
            "[app]\nkind = \"b2bua\"\nopen = true\n[[peer]]\nname = \"x\"\n\
             sources = [\"192.0.2.0/24\"]\nlogin = \"trunk\"\npassword_file = {file:?}\n\
             [[route]]\nto = [\"sip:a@192.0.2.1\"]"
        );
        let config = load(&text).expect("no file is read yet");
        let write = |content: &str, mode| {
            let _ = std::fs::remove_file(&file);
            std::fs::write(&file, content).expect("a file");
            let open = std::fs::Permissions::from_mode(mode);
            std::fs::set_permissions(&file, open).expect("it is ours");
            config.node(None).map(|node| node.apps)
        };
        for (content, mode) in [
            ("", 0o600),
            ("a\nb\n", 0o600),
            ("\n", 0o600),
            ("a\n", 0o644),
        ] {
            let refused = write(content, mode).expect_err(content);
            assert!(refused.contains("callring-login-"), "{refused}");
        }
        let apps = write("se cret\n", 0o600).expect("the settings are valid");
        let login = |address: &str| {
            let address: IpAddr = address.parse().expect("an address");
            apps.login(address.into())
        };
        let expected = Login::new("trunk", "se cret").expect("a plain name");
        assert_eq!(login("192.0.2.7").as_deref(), Some(&expected));
        assert_eq!(login("198.51.100.7"), None);
        let login = login("192.0.2.7");
        assert!(!format!("{config:?} {apps:?} {login:?}").contains("se cret"));
        let _ = std::fs::remove_file(&file);
    }
}
