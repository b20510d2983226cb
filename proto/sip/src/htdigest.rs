//! The user table, parsed from `htdigest` format: one `user:realm:HA1` line per user and algorithm
//! (RFC 7616 3.4.2). An HA1 is equivalent to the password within its realm.

use std::collections::BTreeMap;
use std::fmt;
use std::hash::{Hash as _, Hasher as _};

use siphasher::sip::SipHasher13;

/// The maximum length of a user name in bytes.
const NAME_MAX: usize = 128;

/// The maximum number of warnings that are kept for one file.
const WARNINGS_MAX: usize = 10;

/// An HA1 in hexadecimal: the hash of user, realm and password.
pub type Ha1 = String;

/// The users of the local domains and their password hashes.
#[derive(Clone, Default)]
pub struct Users {
    /// The realms, in configuration order.
    domains: Vec<String>,
    /// The hashes, keyed by `user:realm`.
    by_name: BTreeMap<String, UserHashes>,
    /// The result of [`Users::common_algorithms`]: one flag for MD5 and one for SHA-256.
    common_algorithms: [bool; 2],
    fingerprint: u64,
    warnings: Vec<BadUsers>,
}

/// The password hashes of one user.
#[derive(Clone, Debug, Default)]
pub struct UserHashes {
    /// The MD5 HA1.
    pub md5: Option<Ha1>,
    /// The SHA-256 HA1.
    pub sha256: Option<Ha1>,
}

/// An error in the user file, with its line number.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {fault}")]
pub struct BadUsers {
    /// The line, counted from 1.
    pub line: usize,
    /// A description of the error. It never includes an HA1.
    pub fault: String,
}

impl fmt::Debug for Users {
    /// Omits the hashes.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} users of {:?}", self.by_name.len(), self.domains)
    }
}

impl Users {
    /// Parses the user file. One invalid line rejects the whole file.
    ///
    /// # Errors
    /// [`BadUsers`] for the first invalid line.
    pub fn read(text: &str, domains: &[String]) -> Result<Self, BadUsers> {
        let mut users = Self {
            domains: domains
                .iter()
                .map(|domain| domain.to_ascii_lowercase())
                .collect(),
            ..Self::default()
        };

        for (line, entry) in (1..).zip(text.lines()) {
            let entry = entry.trim();
            if entry.is_empty() || entry.starts_with('#') {
                continue;
            }

            users
                .add_line(entry)
                .map_err(|fault| BadUsers { line, fault })?;
            if users.warnings.len() < WARNINGS_MAX
                && let Some(fault) = probable_mistake(entry)
            {
                let fault = fault.to_owned();
                users.warnings.push(BadUsers { line, fault });
            }
        }

        users.common_algorithms = users.find_common_algorithms();
        users.fingerprint = users.compute_fingerprint();
        Ok(users)
    }

    fn compute_fingerprint(&self) -> u64 {
        let mut hasher = SipHasher13::new();
        for (name, hashes) in &self.by_name {
            (name, &hashes.md5, &hashes.sha256).hash(&mut hasher);
        }
        hasher.finish()
    }

    fn add_line(&mut self, entry: &str) -> Result<(), String> {
        let mut parts = entry.split(':');
        let parts = [parts.next(), parts.next(), parts.next(), parts.next()];
        let [Some(user), Some(realm), Some(secret), None] = parts else {
            return Err("expected `user:realm:HA1` (htdigest format)".to_owned());
        };

        let forbidden = |c: char| c.is_control() || matches!(c, '"' | '\\');
        if user.is_empty() || user.len() > NAME_MAX || user.contains(forbidden) {
            return Err(format!(
                "a user name must have 1 to {NAME_MAX} bytes, and no quotes, backslashes or \
                 control characters"
            ));
        }

        let realm = realm.to_ascii_lowercase();
        if !self.domains.contains(&realm) {
            let domains = self.domains.join(", ");
            let escaped = realm.escape_debug();
            return Err(format!(
                "realm \"{escaped}\" is not in `domains`: {domains}"
            ));
        }

        let is_hash = secret.bytes().all(|byte| byte.is_ascii_hexdigit());
        let hashes = self.by_name.entry(format!("{user}:{realm}")).or_default();
        let slot = match secret.len() {
            32 if is_hash => &mut hashes.md5,
            64 if is_hash => &mut hashes.sha256,
            length => {
                return Err(format!(
                    "HA1 has {length} characters; expected 32 hexadecimal digits for MD5 or 64 \
                     for SHA-256"
                ));
            }
        };

        if slot.is_some() {
            return Err(format!(
                "{} has two passwords for the same algorithm",
                user.escape_debug()
            ));
        }
        *slot = Some(secret.to_ascii_lowercase());
        Ok(())
    }

    /// The first few lines that are valid, but with which a phone probably cannot authenticate.
    #[must_use]
    pub fn warnings(&self) -> &[BadUsers] {
        &self.warnings
    }

    /// The number of users.
    #[must_use]
    pub fn count(&self) -> usize {
        self.by_name.len()
    }

    /// A hash of all users and HA1s, for checking that members have the same table.
    #[must_use]
    pub const fn fingerprint(&self) -> u64 {
        self.fingerprint
    }

    /// The realms, in lower case.
    #[must_use]
    pub fn domains(&self) -> &[String] {
        &self.domains
    }

    /// The hashes of `user` in `realm`.
    #[must_use]
    #[doc(hidden)]
    pub fn get(&self, user: &str, realm: &str) -> Option<&UserHashes> {
        self.by_name.get(&format!("{user}:{realm}"))
    }

    /// For MD5 and SHA-256, in this order, whether at least half of the users have a hash of that
    /// algorithm. If neither is that common, the flag for MD5 is set.
    #[must_use]
    pub const fn common_algorithms(&self) -> [bool; 2] {
        self.common_algorithms
    }

    fn find_common_algorithms(&self) -> [bool; 2] {
        let half = self.by_name.len().div_ceil(2);
        let md5_users = self
            .by_name
            .values()
            .filter(|hashes| hashes.md5.is_some())
            .count();
        let sha256_users = self
            .by_name
            .values()
            .filter(|hashes| hashes.sha256.is_some())
            .count();

        let sha256 = sha256_users >= half && half > 0;
        let md5 = md5_users >= half || !sha256;
        [md5, sha256]
    }
}

/// Describes why the HA1 of a valid line probably differs from the one that a phone computes.
fn probable_mistake(entry: &str) -> Option<&'static str> {
    let mut fields = entry.split(':');
    let user = fields.next()?;
    let realm = fields.next()?;

    if user.contains('@') {
        Some(
            "the user name contains @; phones authenticate with the part before it, so \
             create the line again without the domain",
        )
    } else if user != user.trim() {
        Some("the user name ends with a space")
    } else if realm.contains(|c: char| c.is_ascii_uppercase()) {
        Some(
            "the realm has capitals, but challenges name it in lower case; the HA1 must \
             be computed from the lower-case realm",
        )
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MD5: &str = "939e7578ed9e3c518a452acee763bce9";

    fn read(text: &str) -> Result<Users, String> {
        let domains = ["Example.com".to_owned(), "example.org".to_owned()];
        Users::read(text, &domains).map_err(|bad| bad.to_string())
    }

    #[test]
    fn invalid_line_rejects_the_file() {
        for (line, expected) in [
            ("alice", "expected `user:realm:HA1` (htdigest format)"),
            (
                "alice:example.net:939e",
                "realm \"example.net\" is not in `domains`: example.com, example.org",
            ),
            (
                "alice:example.com:939e",
                "HA1 has 4 characters; expected 32 hexadecimal digits for MD5 or 64 for SHA-256",
            ),
            (
                ":example.com:939e",
                "a user name must have 1 to 128 bytes, and no quotes, backslashes or control \
                 characters",
            ),
        ] {
            let text = format!("# ours\r\nbob:EXAMPLE.com:{MD5}\r\n\r\n{line}\r\n");
            assert_eq!(
                read(&text).err(),
                Some(format!("line 4: {expected}")),
                "{line}"
            );
        }
        let twice = format!("bob:example.com:{MD5}\nbob:example.com:{MD5}");
        assert_eq!(
            read(&twice).err(),
            Some("line 2: bob has two passwords for the same algorithm".to_owned())
        );
    }

    #[test]
    fn lines_that_lock_a_user_out_cause_warnings() {
        let users = [
            "a:example.com",
            "b@example.com:example.com",
            "c :example.com",
            "d:Example.com",
        ];
        let users = read(&users.map(|user| format!("{user}:{MD5}\n")).concat()).unwrap();
        let lines: Vec<usize> = users
            .warnings()
            .iter()
            .map(|warning| warning.line)
            .collect();
        assert_eq!((users.count(), lines), (4, vec![2, 3, 4]));
    }

    #[test]
    fn fingerprint_depends_only_on_the_users() {
        let one = read(&format!("a:example.com:{MD5}\nb:example.com:{MD5}"));
        let same = read(&format!("b:example.com:{MD5}\n# \na:example.com:{MD5}"));
        let other = read(&format!("a:example.com:{MD5}\nc:example.com:{MD5}"));
        let fingerprint = |users: Result<Users, String>| users.unwrap().fingerprint();
        let (one, same, other) = (fingerprint(one), fingerprint(same), fingerprint(other));
        assert_eq!(one, same);
        assert_ne!(one, other);
    }
}
