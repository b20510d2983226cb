//! Certificates as a SIP domain has them, made by OpenSSL's own program.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// Makes one for `host` that has signed itself: `sip.pem`, `sip.key`, and both in `both.pem`. The
/// path of the first two, without what stands behind the dot.
///
/// # Panics
/// If OpenSSL is not installed.
#[must_use]
pub fn make(dir: &Path, host: &str) -> PathBuf {
    make_with(dir, host, None)
}

/// The same with a key of RSA, if its bits are given; else it is one of P-256.
///
/// # Panics
/// If OpenSSL is not installed.
#[must_use]
pub fn make_with(dir: &Path, host: &str, rsa: Option<u16>) -> PathBuf {
    let (kind, option) = match rsa {
        Some(bits) => ("rsa", format!("rsa_keygen_bits:{bits}")),
        None => ("ec", "ec_paramgen_curve:P-256".into()),
    };
    std::fs::create_dir_all(dir).expect("a directory");
    let made = Command::new("openssl")
        .args(["req", "-x509", "-newkey", kind, "-nodes", "-days", "2"])
        .args(["-pkeyopt", &option])
        .args(["-subj", &format!("/CN={host}")])
        .args(["-addext", &format!("subjectAltName=DNS:{host}")])
        .args(["-addext", "basicConstraints=critical,CA:FALSE"])
        .args(["-keyout", "sip.key", "-out", "sip.pem"])
        .current_dir(dir)
        .stderr(Stdio::null())
        .status();
    assert!(made.expect("this test needs openssl").success());
    let read = |name| std::fs::read(dir.join(name)).expect("it was written");
    let both = [read("sip.pem"), read("sip.key")].concat();
    std::fs::write(dir.join("both.pem"), both).expect("a file");
    dir.join("sip")
}
