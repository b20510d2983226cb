//! Stateless TLS session tickets that any member can resume (FLOWS.md F7.4).
//!
//! When a member dies, all of its UAs reconnect at once, and resumption saves a signature for each.
//! A ticket holds the session, encrypted with the cluster's key.
//!
//! That key is long-lived, so only TLS 1.3 sessions get tickets: they derive new secrets on
//! resumption, which preserves forward secrecy (RFC 8446 2.2). This relies on where rustls encodes
//! a session's version, which a test checks.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use callring_proto::sip::locator::{SALT_BYTES, Sealer};
use rustls::ProtocolVersion;
use rustls::server::ProducesTickets;
use tokio::sync::watch;

use crate::util::wall;

/// How long a ticket is valid.
const LIFETIME: Duration = Duration::from_hours(12);
/// The tolerated clock skew between members.
const SKEW: Duration = Duration::from_mins(5);

/// Encrypts and decrypts the session tickets of one listener.
pub(super) struct SessionTickets {
    /// Has the cluster's current keys, and encrypts and authenticates with them.
    sealer: watch::Receiver<Arc<Sealer>>,
    /// A fingerprint of the trusted client CAs, so that a listener with other CAs rejects the
    /// ticket.
    context: [u8; 16],
}

impl fmt::Debug for SessionTickets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Tickets")
    }
}

impl SessionTickets {
    /// Creates the ticketer of a listener that trusts client certificates signed by `authorities`.
    pub(super) fn new(sealer: watch::Receiver<Arc<Sealer>>, authorities: Option<&[u8]>) -> Self {
        let parts = [b"tickets", authorities.unwrap_or_default()];
        let context = sealer.borrow().fingerprint(&parts).to_be_bytes();
        Self { sealer, context }
    }

    /// Builds a ticket by encrypting the time of issue, as 8 bytes of Unix seconds, and the
    /// session.
    fn seal(&self, session: &[u8], now: Duration) -> Option<Vec<u8>> {
        let mut random = [0; SALT_BYTES];
        getrandom::fill(&mut random).ok()?;
        let plain = [&now.as_secs().to_be_bytes(), session].concat();
        Some(
            self.sealer
                .borrow()
                .seal_secret(&self.context, &plain, random),
        )
    }

    /// Returns the session in a ticket, unless the ticket is forged or outside its lifetime.
    fn open(&self, ticket: &[u8], now: Duration) -> Option<Vec<u8>> {
        let plain = self.sealer.borrow().open_secret(&self.context, ticket)?;
        let (issued, session) = plain.split_first_chunk::<8>()?;
        let issued = Duration::from_secs(u64::from_be_bytes(*issued));
        let is_valid = now + SKEW >= issued && now < issued + LIFETIME;
        is_valid.then(|| session.to_vec())
    }
}

/// Reads the protocol version from a session in rustls's encoding. That begins with a flag for the
/// SNI name, then the name's length and bytes if the flag is set, and then the version.
fn version(session: &[u8]) -> Option<ProtocolVersion> {
    let (has_name, mut rest) = session.split_first()?;
    if *has_name != 0 {
        let (name_length, name_and_rest) = rest.split_first()?;
        rest = name_and_rest.get(usize::from(*name_length)..)?;
    }

    let (version, _) = rest.split_first_chunk::<2>()?;
    Some(ProtocolVersion::from(u16::from_be_bytes(*version)))
}

impl ProducesTickets for SessionTickets {
    fn enabled(&self) -> bool {
        true
    }

    fn lifetime(&self) -> u32 {
        u32::try_from(LIFETIME.as_secs()).unwrap_or(u32::MAX)
    }

    fn encrypt(&self, session: &[u8]) -> Option<Vec<u8>> {
        if version(session) != Some(ProtocolVersion::TLSv1_3) {
            return None;
        }
        self.seal(session, wall())
    }

    fn decrypt(&self, ticket: &[u8]) -> Option<Vec<u8>> {
        self.open(ticket, wall())
    }
}

#[cfg(test)]
mod tests {
    use callring_proto::sip::locator::{SealKey, SealKeys};
    use rustls::version::{TLS12, TLS13};
    use rustls::{ClientConfig, HandshakeKind, RootCertStore};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio_rustls::TlsConnector;

    use super::*;
    use crate::connections::tls::{SipCertificates, acceptor};
    use crate::node::SipCertificate;

    fn tickets(authorities: Option<&[u8]>) -> SessionTickets {
        let (id, key) = (1, [7; 32]);
        let keys = SealKeys {
            current: SealKey { id, key },
            previous: None,
            position_secret: [1; 16],
            stateless_secret: [2; 16],
        };
        let (_, sealer) = watch::channel(Arc::new(Sealer::new(keys).unwrap()));
        SessionTickets::new(sealer, authorities)
    }

    /// One client connects to two members. TLS 1.3 resumes, and TLS 1.2 does a full handshake.
    #[tokio::test]
    async fn a_session_is_resumed_at_another_member() {
        let issued = rcgen::generate_simple_self_signed(vec!["a.example".to_owned()]).unwrap();
        let certificate = SipCertificate {
            name: "a".into(),
            chain_pem: issued.cert.pem().into(),
            key_pem: issued.signing_key.serialize_pem().into(),
        };
        let mut roots = RootCertStore::empty();
        roots.add(issued.cert.der().clone()).unwrap();
        for (version, kind) in [
            (&TLS13, HandshakeKind::Resumed),
            (&TLS12, HandshakeKind::Full),
        ] {
            let client = ClientConfig::builder_with_provider(crate::util::tls::provider())
                .with_protocol_versions(&[version])
                .unwrap()
                .with_root_certificates(roots.clone())
                .with_no_client_auth();
            let client = TlsConnector::from(Arc::new(client));
            let mut kinds = Vec::new();
            for _ in 0..2 {
                let all =
                    Arc::new(SipCertificates::read(std::slice::from_ref(&certificate)).unwrap());
                let member = acceptor(&all, "a.example", None, &tickets(None).sealer).unwrap();
                let (near, far) = tokio::io::duplex(1 << 16);
                let name = "a.example".try_into().unwrap();
                let (phone, node) = tokio::join!(client.connect(name, near), member.accept(far));
                let (mut phone, mut node) = (phone.unwrap(), node.unwrap());
                // The ticket arrives before the first application byte.
                node.write_all(b"x").await.unwrap();
                phone.read_exact(&mut [0]).await.unwrap();
                kinds.push(node.get_ref().1.handshake_kind().unwrap());
            }
            assert_eq!(kinds, [HandshakeKind::Full, kind], "{version:?}");
        }
    }

    /// Any member opens a ticket within its lifetime, unless its listener trusts other CAs.
    #[test]
    fn ticket_is_valid_at_any_member_with_the_same_cas() {
        let now = Duration::from_hours(1_000);
        let ticket = tickets(None).seal(b"session", now).unwrap();
        let open = |at| tickets(None).open(&ticket, at);
        assert_eq!(open(now).as_deref(), Some(&b"session"[..]));
        assert!(open(now + LIFETIME).is_none());
        assert!(open(now - SKEW * 2).is_none());
        assert!(tickets(Some(b"a CA")).open(&ticket, now).is_none());
        let mut other = ticket.clone();
        *other.last_mut().unwrap() ^= 1;
        assert!(tickets(None).open(&other, now).is_none());
        assert!(tickets(None).open(&ticket[..20], now).is_none());
        assert_ne!(tickets(None).seal(b"session", now).unwrap(), ticket);
    }

    #[test]
    fn tls_1_2_sessions_get_no_ticket() {
        let named = |version: u8| [&[1, 3][..], b"a.b", &[3, version, 0, 0]].concat();
        assert!(tickets(None).encrypt(&named(4)).is_some());
        assert!(tickets(None).encrypt(&[0, 3, 4, 0]).is_some());
        for none in [&named(3)[..], &[0, 3, 3, 0], &[], &[1], &[1, 200, 3]] {
            assert!(tickets(None).encrypt(none).is_none(), "{none:?}");
        }
    }
}
