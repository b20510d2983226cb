//! Parses certificates and private keys in PEM (RFC 7468), as users assemble them.
//!
//! Blocks may be indented, joined without a newline or surrounded by other text, and a chain may be
//! in any order. Each error is a phrase that follows the name of the file.

use std::sync::Arc;

use rustls::RootCertStore;
use rustls::crypto::ring::sign::any_supported_type;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SigningKey};
use webpki::EndEntityCert;

use super::text_file::decode_lossy;

const BEGIN: &str = "-----BEGIN ";
const END: &str = "-----END ";
const DASHES: &str = "-----";
const CERTIFICATE: &str = "CERTIFICATE";

/// The text from one `BEGIN` line to its `END` line.
struct Block<'a> {
    /// The offset of the `BEGIN` line in the file.
    start: usize,
    label: &'a str,
    /// `None` if the `END` line is missing.
    body: Option<&'a str>,
}

impl Block<'_> {
    /// Returns the block in the strict form that rustls reads.
    fn strict(&self) -> Option<String> {
        let label = self.label;
        let body: String = self
            .body?
            .split_whitespace()
            .flat_map(|line| [line, "\n"])
            .collect();
        Some(format!(
            "{BEGIN}{label}{DASHES}\n{body}{END}{label}{DASHES}\n"
        ))
    }
}

fn blocks(text: &str) -> Vec<Block<'_>> {
    let starts = text.match_indices(BEGIN).filter(|(start, _)| {
        // Anything else before `BEGIN`, such as `#`, disables the block.
        let before = text[..*start].trim_end_matches([' ', '\t', '\u{a0}', '\u{feff}']);
        before.is_empty() || before.ends_with(['\n', '-'])
    });

    let block = |(start, _)| {
        let rest = text[start + BEGIN.len()..].split(BEGIN).next()?;
        let (label, rest) = rest.split_once(DASHES)?;
        let body = rest.split_once(END).map(|(body, _)| body);
        Some(Block { start, label, body })
    };

    starts.filter_map(block).collect()
}

fn decode(pem: &[u8]) -> Result<String, String> {
    // DER begins with a SEQUENCE tag and a length of one or two bytes.
    let is_der = matches!(pem, [0x30, 0x81 | 0x82, ..]);
    // The comments between the blocks may have any encoding.
    match decode_lossy(pem) {
        Some(decoded) if !is_der => Ok(decoded.text),
        _ => Err(
            "is a binary file, perhaps DER or PKCS#12; convert it to PEM with openssl".to_owned(),
        ),
    }
}

/// Describes the content of a file that lacks the expected block.
fn content(blocks: &[Block<'_>]) -> String {
    match blocks.first() {
        Some(block) => format!(
            "it contains a {:.40}",
            block.label.escape_debug().to_string()
        ),
        None => "it has no -----BEGIN line".to_owned(),
    }
}

/// Rewrites a file in strict PEM, for parsers other than this one. Other text is dropped.
pub(crate) fn strict(pem: &[u8]) -> Result<String, String> {
    let text = decode(pem)?;
    Ok(blocks(&text).iter().filter_map(Block::strict).collect())
}

/// Returns the certificates in file order. There is at least one.
pub fn certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    let text = decode(pem)?;
    let blocks = blocks(&text);

    let parse = |block: &Block<'_>| {
        let der = block
            .strict()
            .and_then(|pem| CertificateDer::from_pem_slice(pem.as_bytes()).ok());
        der.ok_or_else(|| {
            let line = 1 + text[..block.start].matches('\n').count();
            format!("the certificate that begins on line {line} is damaged or incomplete")
        })
    };
    let certificates: Vec<_> = blocks
        .iter()
        .filter(|block| block.label == CERTIFICATE)
        .map(parse)
        .collect::<Result<_, _>>()?;

    if certificates.is_empty() {
        return Err(format!("is not a PEM certificate: {}", content(&blocks)));
    }
    Ok(certificates)
}

/// Returns the certificates as trust anchors.
pub fn roots(pem: &[u8]) -> Result<RootCertStore, String> {
    let mut roots = RootCertStore::empty();
    for (number, certificate) in (1..).zip(certificates(pem)?) {
        roots
            .add(certificate)
            .map_err(|error| format!("certificate {number} cannot be used as a CA: {error}"))?;
    }
    Ok(roots)
}

/// Returns the first private key.
pub fn private_key(pem: &[u8]) -> Result<Arc<dyn SigningKey>, String> {
    let text = decode(pem)?;
    let blocks = blocks(&text);
    let Some(block) = blocks
        .iter()
        .find(|block| block.label.ends_with("PRIVATE KEY"))
    else {
        return Err(format!("is not a PEM private key: {}", content(&blocks)));
    };

    // PKCS#8 has a label of its own, and the older formats have a header (RFC 1421 4.6.1.1).
    if block.label.starts_with("ENCRYPTED")
        || block.body.is_some_and(|body| body.contains("ENCRYPTED"))
    {
        let text = "is encrypted with a passphrase; decrypt it with `openssl pkey -in FILE -out \
                    NEW_FILE`";
        return Err(text.to_owned());
    }

    let key = block
        .strict()
        .and_then(|pem| PrivateKeyDer::from_pem_slice(pem.as_bytes()).ok());
    let key = key.ok_or("has a private key that is damaged, or not in PKCS#8, PKCS#1 or SEC1")?;
    any_supported_type(&key).map_err(|_| {
        "has a private key of an unsupported type or size; use ECDSA with the curve P-256 or \
         P-384, Ed25519, or RSA with 2048, 3072 or 4096 bits"
            .to_owned()
    })
}

/// Finds the certificate of `key` in `chain`, and puts the chain in the order that TLS requires:
/// each certificate is followed by its issuer's. Certificates outside that path come last.
pub fn certified_key(
    mut chain: Vec<CertificateDer<'static>>,
    key: Arc<dyn SigningKey>,
) -> Result<CertifiedKey, String> {
    let matches = |certificate: &CertificateDer<'static>| {
        CertifiedKey::new(vec![certificate.clone()], key.clone())
            .keys_match()
            .is_ok()
    };

    let Some(leaf) = chain.iter().position(matches) else {
        return Err(match chain.first().map(EndEntityCert::try_from) {
            Some(Err(error)) => format!("is not a valid X.509 version 3 certificate: {error}"),
            _ => "the private key does not match any certificate in this file".to_owned(),
        });
    };

    // Each rotation moves one certificate forward, and keeps the order of the others.
    chain[..=leaf].rotate_right(1);
    for next in 1..chain.len() {
        let Some(issuer) = issuer_among(&chain[next - 1], &chain[next..]) else {
            break;
        };
        chain[next..=next + issuer].rotate_right(1);
    }

    Ok(CertifiedKey::new(chain, key))
}

/// Returns the index of the first candidate whose subject is the certificate's issuer.
fn issuer_among(
    certificate: &CertificateDer<'_>,
    candidates: &[CertificateDer<'_>],
) -> Option<usize> {
    let certificate = EndEntityCert::try_from(certificate).ok()?;
    candidates.iter().position(|candidate| {
        EndEntityCert::try_from(candidate)
            .is_ok_and(|parsed| parsed.subject() == certificate.issuer())
    })
}

#[cfg(test)]
mod tests {
    use callring_testkit::text::assert_contains;
    use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};

    use super::*;

    /// Returns a leaf, its intermediate and their root, and the leaf's key.
    fn chain() -> ([String; 3], String) {
        let ca = |name: &str| {
            let mut params = CertificateParams::default();
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            params.distinguished_name.push(DnType::CommonName, name);
            params
        };
        let new_key = || KeyPair::generate().unwrap();
        let root = CertifiedIssuer::self_signed(ca("root"), new_key()).unwrap();
        let middle = CertifiedIssuer::signed_by(ca("middle"), new_key(), &root).unwrap();
        let (leaf, key) = (
            CertificateParams::new(["a.test".into()]).unwrap(),
            new_key(),
        );
        let leaf = leaf.signed_by(&key, &middle).unwrap();
        ([leaf.pem(), middle.pem(), root.pem()], key.serialize_pem())
    }

    fn load(chain: &[u8], key: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
        Ok(certified_key(certificates(chain)?, private_key(key)?)?.cert)
    }

    #[test]
    fn chain_is_the_same_however_it_was_assembled() {
        let ([leaf, middle, root], key) = chain();
        let plain = format!("{leaf}{middle}{root}");
        let expected = CertificateDer::pem_slice_iter(plain.as_bytes()).map(Result::unwrap);
        let expected: Vec<_> = expected.collect();
        let disabled = format!("# {}\n", root.trim().replace('\n', "\n# "));
        let texts = [
            format!("{root}{middle}{leaf}"),
            format!("{leaf}{root}{middle}"),
            format!("{middle}{key}{leaf}{root}"),
            format!("\u{feff}{leaf}\u{feff}{middle}{root}"),
            format!("{}\u{feff}{}{root}", leaf.trim(), middle.trim()),
            format!("{disabled}{plain}"),
            plain.replace('\n', " \r\n  "),
            plain.replace('\n', " "),
        ];
        let utf16 = plain.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let latin1 = [b"subject=B\xfcro\n", plain.as_bytes()].concat();
        for text in texts
            .map(String::into_bytes)
            .into_iter()
            .chain([utf16, latin1])
        {
            let loaded = load(&text, format!("\u{feff}{key}").as_bytes());
            let shown = String::from_utf8_lossy(&text);
            assert!(loaded.as_ref() == Ok(&expected), "{shown}");
        }
        assert_eq!(strict(plain.as_bytes()), Ok(plain));
    }

    #[test]
    fn errors_name_the_cause() {
        let (([leaf, middle, _], key), (_, other_key)) = (chain(), chain());
        let truncated = format!("\n{}\n{middle}", &leaf[..100]);
        let encrypted = key.replace("PRIVATE", "ENCRYPTED PRIVATE");
        let legacy = key.replacen('\n', "\nProc-Type: 4,ENCRYPTED\n", 1);
        let unsupported = leaf.replace(CERTIFICATE, "PRIVATE KEY");
        for (chain, key, expected) in [
            (
                &key,
                &key,
                "is not a PEM certificate: it contains a PRIVATE KEY",
            ),
            (
                &leaf,
                &leaf,
                "is not a PEM private key: it contains a CERTIFICATE",
            ),
            (
                &truncated,
                &key,
                "begins on line 2 is damaged or incomplete",
            ),
            (&leaf, &other_key, "the private key does not match"),
            (&leaf, &encrypted, "is encrypted with a passphrase"),
            (&leaf, &legacy, "is encrypted with a passphrase"),
            (&leaf, &unsupported, "unsupported type or size"),
        ] {
            let error = load(chain.as_bytes(), key.as_bytes()).unwrap_err();
            assert_contains(&error, expected);
        }
        let der = &certificates(leaf.as_bytes()).unwrap()[0];
        assert_contains(&certificates(der).unwrap_err(), "perhaps DER");
    }
}
