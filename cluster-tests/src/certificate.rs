//! Generates TLS certificates for SIP domains with the `openssl` command.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// Generates a self-signed certificate for `host` as `sip.pem` and `sip.key`. Returns their path
/// without the extension.
#[must_use]
pub fn make(dir: &Path, host: &str) -> PathBuf {
    make_with(dir, host, None)
}

/// Like `make`, with an RSA key of the given size in bits, or a P-256 key for `None`.
#[must_use]
pub fn make_with(dir: &Path, host: &str, rsa: Option<u16>) -> PathBuf {
    let (kind, option) = match rsa {
        Some(bits) => ("rsa", format!("rsa_keygen_bits:{bits}")),
        None => ("ec", "ec_paramgen_curve:P-256".into()),
    };

    std::fs::create_dir_all(dir).expect("a directory");
    let status = Command::new("openssl")
        .args(["req", "-x509", "-newkey", kind, "-nodes", "-days", "2"])
        .args(["-pkeyopt", &option])
        .args(["-subj", &format!("/CN={host}")])
        .args(["-addext", &format!("subjectAltName=DNS:{host}")])
        .args(["-addext", "basicConstraints=critical,CA:FALSE"])
        .args(["-keyout", "sip.key", "-out", "sip.pem"])
        .current_dir(dir)
        .stderr(Stdio::null())
        .status();
    assert!(status.expect("this test needs openssl").success());
    dir.join("sip")
}
