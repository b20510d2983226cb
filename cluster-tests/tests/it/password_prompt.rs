//! Tests the password prompt of `callring users` on a terminal.

use std::fs;
use std::io::Write as _;
use std::process::Stdio;

use callring_proto::sip::digest::Hash;

use crate::harness::{Dir, clean_command, read_until, stdout};

/// `script` runs the command on a pseudo-terminal.
#[test]
fn prompt_hides_the_password_and_restores_the_terminal() {
    let dir = Dir::new();
    let (file, binary) = (dir.path("users"), crate::program().display().to_string());
    let shell = format!("'{binary}' users add alice@example.com --file '{file}'; stty -a");
    let cases = [
        ("other\n", "differ"),
        ("se\x03", "cancelled"),
        ("secret\n", "added alice"),
    ];
    for (second, outcome) in cases {
        let mut command = clean_command("script");
        command
            .args(["-qc", &shell, "/dev/null"])
            .stdin(Stdio::piped());
        let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
        let (mut keyboard, mut screen) = (child.stdin.take().unwrap(), String::new());
        for (prompt, typed) in [("alice@example.com: ", "secret\n"), ("password: ", second)] {
            screen += &read_until(child.stdout.as_mut().unwrap(), prompt);
            keyboard.write_all(typed.as_bytes()).unwrap();
        }
        screen += &stdout(&child.wait_with_output().unwrap());
        assert!(
            screen.contains(outcome) && !screen.contains("secret"),
            "{screen}"
        );
        assert!(
            screen.split_whitespace().any(|mode| mode == "echo"),
            "{screen}"
        );
        let ha1 = Hash::Md5.secret("alice", "example.com", "secret");
        let expected = (second == "secret\n").then(|| format!("alice:example.com:{ha1}\n"));
        assert_eq!(fs::read_to_string(&file).ok(), expected);
    }
}
