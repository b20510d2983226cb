//! A UAS with digest authentication (RFC 3261 22). It uses rsip's types to parse
//! Proxy-Authorization and to build the challenge.
#![allow(clippy::print_stdout)]

use callring::rsip::headers::auth::{Algorithm, Qop, Scheme};
use callring::rsip::headers::{ToTypedHeader as _, typed};
use callring::rsip::{self, services::DigestGenerator};
use callring::{App, BoxError, Call, Event, Media, Message, Method, Node, NodeConfig, Reply};
use siphasher::sip::SipHasher24;
use std::hash::Hasher as _;

const REALM: &str = "callring";

struct DigestAuth {
    password: String,
    /// The nonce key. All members must share it, so that any of them can verify a nonce.
    secret: [u8; 16],
}

impl DigestAuth {
    /// Derives the nonce from the Call-ID. The UA retries with the same Call-ID, so no state is
    /// needed.
    fn nonce(&self, invite: &Message) -> String {
        let mut hash = SipHasher24::new_with_key(&self.secret);
        hash.write(invite.call_id().as_bytes());
        format!("{:016x}", hash.finish())
    }

    fn verify_credentials(&self, invite: &Message) -> Option<bool> {
        let request: rsip::Request = invite.to_rsip().ok()?.try_into().ok()?;
        let credentials = request.headers.iter().find_map(|header| match header {
            rsip::Header::ProxyAuthorization(credentials) => credentials.typed().ok(),
            _ => None,
        })?;
        let expected = DigestGenerator::from(&credentials.0, &self.password, &request.method);
        let ours = credentials.0.realm == REALM && credentials.0.nonce == self.nonce(invite);
        Some(ours && expected.verify(&credentials.0.response))
    }

    fn challenge(&self, invite: &Message) -> Reply {
        Reply::new(407).typed(typed::ProxyAuthenticate(typed::WwwAuthenticate {
            scheme: Scheme::Digest,
            realm: REALM.to_owned(),
            nonce: self.nonce(invite),
            algorithm: Some(Algorithm::Md5),
            qop: Some(Qop::Auth),
            ..Default::default()
        }))
    }
}

impl App for DigestAuth {
    type State = ();

    fn name(&self) -> &'static str {
        "guarded"
    }

    fn on_event(&self, call: &mut Call<'_, ()>, event: Event) {
        let Event::Request { id, message, .. } = event else {
            return;
        };
        let is_initial = *message.method() == Method::Invite && message.to_tag().is_none();
        if is_initial && self.verify_credentials(&message) != Some(true) {
            return call.respond(id, self.challenge(&message));
        }
        call.respond(id, Reply::accept(&message, &Media::silent()));
    }
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let mut args = std::env::args().skip(1);
    let listen = args.next().unwrap_or("127.0.0.1:5060".into()).parse()?;
    let app = DigestAuth {
        password: args.next().unwrap_or("secret".into()),
        secret: *b"draw your own 16",
    };
    let node = Node::start(NodeConfig::standalone("guarded", listen, app)).await?;
    node.ready().await?;
    println!("ready sip={}", node.sip_addrs()[0].0);
    tokio::signal::ctrl_c().await?;
    node.shutdown().await;
    Ok(())
}
