//! Tests `callring users`.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown, symlink};
use std::process::{Child, Stdio};

use callring_proto::sip::digest::{Hash, Login};
use serde_json::json;

use super::run_expecting;
use crate::harness::{
    Dir, LOOPBACK, Process, TIMEOUT, command_line, new_phone, read_until, stderr, stdout,
};

/// Starts `callring users LINE` with `password` on stdin.
fn spawn(line: &str, password: &str) -> Child {
    let mut command = command_line(&format!("users {line}"));
    let command = command.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = command.stderr(Stdio::piped()).spawn().unwrap();
    // The command may fail before it reads the password.
    let _ = child.stdin.take().unwrap().write_all(password.as_bytes());
    child
}

/// Runs a command, asserts its exit code, and returns all that it printed.
fn users(code: i32, line: &str, password: &str) -> String {
    let output = spawn(line, password).wait_with_output().unwrap();
    let text = stdout(&output) + &stderr(&output);
    assert_eq!(output.status.code(), Some(code), "{line}: {text}");
    text
}

fn line(hash: Hash, name: &str, password: &str) -> String {
    let ha1 = hash.secret(name, "example.com", password);
    format!("{name}:example.com:{ha1}\n")
}

#[test]
fn node_accepts_exactly_the_users_and_passwords_that_were_set() {
    let dir = Dir::new();
    let (config, file) = (dir.path("callring.toml"), dir.path("users"));
    let text = format!("[registrar]\ndomains = ['example.com']\nusers = '{file}'");
    fs::write(&config, text).unwrap();
    users(0, &format!("add alice --config {config}"), "first\n");
    let both = "--algorithm sha-256 --algorithm md5";
    users(0, &format!("add bob --config {config} {both}"), "b");
    assert_eq!(fs::metadata(&file).unwrap().mode() & 0o777, 0o600);
    let error = users(1, &format!("add eve@example.org --config {config}"), "e");
    assert!(error.contains("is not in `domains`"), "{error}");

    let node = Process::start(&mut command_line(&format!(
        "node --config {config} {LOOPBACK}"
    )));
    let ready = node.ready();
    let register = |name, password| {
        let (phone, login) = (new_phone(), Login::new(name, password).unwrap());
        let sent = phone.register(login, "example.com", ready.sip[0]);
        phone.wait_final(sent, TIMEOUT).unwrap().status
    };
    assert_eq!(
        [register("alice", "first"), register("bob", "b")],
        [200, 200]
    );

    let secret = dir.path("password");
    fs::write(&secret, "\u{feff}zw\u{f6}lf \r\n").unwrap();
    users(
        0,
        &format!("passwd alice --config {config} --password-file {secret}"),
        "",
    );
    users(0, &format!("remove bob --config {config}"), "");
    run_expecting(0, &["reload", "--admin", &ready.admin]);
    assert_eq!(register("alice", "zw\u{f6}lf"), 200);
    assert_eq!(
        [register("alice", "first"), register("bob", "b")],
        [401, 401]
    );
    let last = users(0, &format!("remove alice --config {config}"), "");
    assert!(last.contains("warning: no user is left"), "{last}");
}

#[test]
fn edit_keeps_other_lines_the_mode_the_owner_and_links() {
    let dir = Dir::new();
    let (file, link) = (dir.path("users"), dir.path("link"));
    let alice =
        |password| line(Hash::Md5, "alice", password) + &line(Hash::Sha256, "alice", password);
    let rest = format!(
        "\n# bob:example.com:gone\n{}# end",
        line(Hash::Md5, "al", "x")
    );
    fs::write(&file, format!("\u{feff}{}{rest}", alice("old"))).unwrap();
    fs::set_permissions(&file, fs::Permissions::from_mode(0o640)).unwrap();
    let _ = chown(&file, Some(1), Some(2)); // Only root can give a file away.
    symlink("users", &link).unwrap();
    let before = fs::metadata(&file).unwrap();

    users(0, &format!("passwd alice --file {link}"), "new");
    users(0, &format!("add bob --file {link}"), "b");
    let expected = format!("{}{rest}\n{}", alice("new"), line(Hash::Md5, "bob", "b"));
    assert_eq!(fs::read_to_string(&file).unwrap(), expected);
    let access = |metadata: &fs::Metadata| (metadata.mode(), metadata.uid(), metadata.gid());
    assert_eq!(access(&fs::metadata(&file).unwrap()), access(&before));
    assert!(fs::symlink_metadata(&link).unwrap().is_symlink());

    let listed = super::json(&run_expecting(
        0,
        &["users", "list", "--json", "--file", &file],
    ));
    let row = json!({ "name": "alice", "domain": "example.com", "algorithms": ["MD5", "SHA-256"] });
    assert_eq!(listed["users"][1], row);
}

#[test]
fn mistakes_change_nothing() {
    let dir = Dir::new();
    let file = dir.path("users");
    let text = line(Hash::Md5, "alice", "a") + "broken:example.com:1\n";
    fs::write(&file, &text).unwrap();
    for (command, password, expected) in [
        ("add alice", "x", "is already in"),
        ("passwd bob", "x", "bob@example.com is not in"),
        ("remove bob", "", "is not in"),
        ("add a:b", "x", "cannot be a user"),
        ("add #bob", "x", "cannot be a user"),
        ("add a\nb", "x", "cannot be a user"),
        ("add a\"b", "x", "cannot be a user"),
        ("add bob@", "x", "its domain is not valid"),
        ("add bob", "\n", "the password is empty"),
        ("add bob", "x\ny", "must be one line"),
        ("remove alice", "", "users:2: HA1 has 1 characters"),
        ("list", "", "users:2: HA1"),
    ] {
        let error = users(1, &format!("{command} --file {file}"), password);
        assert!(error.contains(expected), "{command}: {error}");
        assert_eq!(fs::read_to_string(&file).unwrap(), text);
    }
    users(0, &format!("remove broken --file {file}"), "");
}

#[test]
fn concurrent_edits_lose_no_user() {
    let dir = Dir::new();
    let file = dir.path("users");
    // While the directory is locked, every command reads the file and then waits.
    let lock = fs::File::open(dir.path("")).unwrap();
    lock.lock().unwrap();
    let start = |number| spawn(&format!("add u{number}@example.com --file {file}"), "x");
    let mut children: Vec<Child> = (0..8).map(start).collect();
    for child in &mut children {
        read_until(child.stderr.as_mut().unwrap(), "waiting for another edit");
    }
    drop(lock);
    for child in children {
        assert!(child.wait_with_output().unwrap().status.success());
    }
    assert_eq!(fs::read_to_string(&file).unwrap().lines().count(), 8);
}
