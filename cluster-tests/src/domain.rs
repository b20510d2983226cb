//! The users of the SIP domain example.com, for registration tests.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use callring_proto::sip::digest::Hash;

/// The password of all users.
pub const PASSWORD: &str = "wonder";

/// Returns the configuration from the body of `[app]` onwards for a B2BUA that lets `users`
/// register and routes calls to them. Writes their password file into `files`.
#[must_use]
pub fn registrar(files: &Path, users: &[&str]) -> String {
    let table = registrar_table(files, users);
    format!("kind = \"b2bua\"\nopen = true\n{table}[[route]]\nto = [\"registered\"]\n")
}

/// Returns only the `[registrar]` table for `users`, and writes their password file into `files`.
#[must_use]
pub fn registrar_table(files: &Path, users: &[&str]) -> String {
    fs::create_dir_all(files).expect("a directory");
    let list = files.join("users");
    let line = |user: &&str| {
        let secret = Hash::Md5.secret(user, "example.com", PASSWORD);
        format!("{user}:example.com:{secret}\n")
    };

    fs::write(&list, users.iter().map(line).collect::<String>()).expect("a file");
    fs::set_permissions(&list, Permissions::from_mode(0o600)).expect("the mode is set");
    format!("[registrar]\ndomains = [\"example.com\"]\nusers = {list:?}\n")
}
