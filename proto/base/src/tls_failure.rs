//! Why the TLS handshake of an outbound connection has failed.

use serde::{Deserialize, Serialize};

/// The cause of a failed handshake. Members exchange it, so variants may only be appended.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Serialize,
    Deserialize,
    thiserror::Error,
)]
pub enum TlsFailure {
    /// The server has sent the fatal alert with this code (RFC 8446 6.2).
    #[error("the server sent the alert {}", describe_alert(*.0))]
    Alert(u8),
    /// The server's certificate has no trusted issuer.
    #[error("the server's certificate is not signed by a trusted CA")]
    UnknownIssuer,
    /// The server's certificate is for another name.
    #[error("the server's certificate does not cover its name")]
    WrongName,
    /// The server's certificate is outside its validity period.
    #[error("the server's certificate has expired or is not yet valid")]
    OutOfDate,
    /// The server's certificate has another fault.
    #[error("the server's certificate is invalid")]
    InvalidCertificate,
    /// The server has sent something else than TLS.
    #[error("the server's response is not TLS")]
    NotTls,
    /// The server has closed the connection without an alert.
    #[error("the server closed the connection")]
    Closed,
    /// The handshake was not completed in time.
    #[error("the server did not respond in time")]
    TimedOut,
    /// Any other cause.
    #[error("the log of the node that connected has the cause")]
    Other,
    /// The server presents a CA's certificate as its own.
    #[error("the server's certificate is self-signed or a CA's, and has CA:TRUE")]
    CaCertificate,
}

/// Returns an alert's name in RFC 8446, with its usual cause.
fn describe_alert(code: u8) -> String {
    const REJECTED: &str = " (it rejects callring's client certificate)";

    let (name, cause) = match code {
        40 => (
            "handshake_failure",
            " (no common cipher, or it requires a client certificate)",
        ),
        42 => ("bad_certificate", REJECTED),
        43 => ("unsupported_certificate", REJECTED),
        44 => ("certificate_revoked", REJECTED),
        45 => ("certificate_expired", REJECTED),
        46 => ("certificate_unknown", REJECTED),
        48 => ("unknown_ca", REJECTED),
        49 => ("access_denied", ""),
        70 => ("protocol_version", " (callring needs TLS 1.2 or 1.3)"),
        71 => ("insufficient_security", ""),
        80 => ("internal_error", ""),
        112 => ("unrecognized_name", ""),
        116 => (
            "certificate_required",
            " (it needs a certificate for client authentication)",
        ),
        _ => return code.to_string(),
    };
    format!("{name}{cause}")
}
