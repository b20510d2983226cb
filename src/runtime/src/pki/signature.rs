//! Signs and verifies messages with a certificate's key. Each message starts with its purpose, so a
//! signature cannot be reused for another.

use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE};
use rustls::crypto::ring::sign::any_supported_type;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use crate::util::tls::algorithms;

/// A private key for signing.
pub(crate) struct Signer(Box<dyn rustls::sign::Signer>);

impl Signer {
    /// Returns `None` if `key_pem` is not a supported private key.
    pub(crate) fn new(key_pem: &[u8]) -> Option<Self> {
        let key = any_supported_type(&PrivateKeyDer::from_pem_slice(key_pem).ok()?).ok()?;
        let schemes = algorithms().supported_schemes();
        key.choose_scheme(&schemes).map(Self)
    }

    /// Returns the signature in hexadecimal, or `None` if the random number generator fails.
    pub(crate) fn sign(&self, text: &[u8]) -> Option<String> {
        self.0
            .sign(text)
            .ok()
            .map(|signature| HEXLOWER.encode(&signature))
    }
}

/// Returns true if `signature` over `text` was made with the key of certificate `by`.
pub(crate) fn is_signed(by: &CertificateDer<'_>, text: &[u8], signature: &str) -> bool {
    let bytes = HEXLOWER_PERMISSIVE.decode(signature.as_bytes());
    let (Ok(bytes), Ok(by)) = (bytes, webpki::EndEntityCert::try_from(by)) else {
        return false;
    };

    algorithms()
        .all
        .iter()
        .any(|algorithm| by.verify_signature(*algorithm, text, &bytes).is_ok())
}
