//! Reads the validity period of a certificate, and the purposes for which it may be used.

use std::time::{Duration, SystemTime};

use rustls::pki_types::{CertificateDer, UnixTime};
use webpki::KeyUsage;

use super::tls::algorithms;
use super::wall;

/// Returns a certificate's expiry time, from the error for verifying it in the far future.
pub(crate) fn expiry(chain: &[CertificateDer<'_>]) -> Option<SystemTime> {
    match verification_error(
        chain,
        Duration::from_secs(u64::MAX),
        KeyUsage::server_auth(),
    )? {
        webpki::Error::CertExpired { not_after, .. } => {
            SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(not_after.as_secs()))
        }
        _ => None,
    }
}

/// Describes why a certificate is outside its validity period, or returns `None` if it is within
/// it.
pub(crate) fn out_of_date(chain: &[CertificateDer<'_>]) -> Option<&'static str> {
    match verification_error(chain, wall(), KeyUsage::server_auth())? {
        webpki::Error::CertExpired { .. } => Some("has expired"),
        webpki::Error::CertNotValidYet { .. } => Some("is not yet valid"),
        _ => None,
    }
}

/// Returns whether a certificate's extended key usage permits `usage` (RFC 5280 4.2.1.12).
pub(crate) fn permits(chain: &[CertificateDer<'_>], usage: KeyUsage) -> bool {
    // The usage is checked only within the validity period, which includes its end.
    let at = expiry(chain).and_then(|end| end.duration_since(SystemTime::UNIX_EPOCH).ok());
    let error = at.and_then(|at| verification_error(chain, at, usage));
    !matches!(error, Some(webpki::Error::RequiredEkuNotFoundContext(_)))
}

/// Returns the error for verifying a certificate at Unix time `at` without trust anchors. webpki
/// checks the dates first.
fn verification_error(
    chain: &[CertificateDer<'_>],
    at: Duration,
    usage: KeyUsage,
) -> Option<webpki::Error> {
    let leaf = webpki::EndEntityCert::try_from(chain.first()?).ok()?;
    let at = UnixTime::since_unix_epoch(at);
    let algorithms = algorithms();

    leaf.verify_for_usage(algorithms.all, &[], &[], at, usage, None, None)
        .err()
}
