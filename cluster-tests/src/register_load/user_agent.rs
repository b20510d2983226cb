//! One registering user agent without I/O or timers: builds REGISTER requests and interprets their
//! responses.

use std::net::SocketAddr;
use std::sync::Arc;

use callring_proto::sip::digest::{ChallengeOutcome, DigestClient, Login, SignedRequest};
use callring_proto::sip::{HeaderName, Message};

use super::RegisterAction;
use crate::domain::PASSWORD;

const SIGNED: SignedRequest<'_> = SignedRequest {
    method: "REGISTER",
    uri: "sip:example.com",
    body: b"",
};

/// Returns the user name of the user agent with this number.
#[must_use]
pub fn user(number: usize) -> String {
    format!("u{number:07}")
}

/// Returns the number of the user agent that a response is for.
pub(super) fn number_of(response: &Message) -> Option<usize> {
    response.from_tag()?.parse().ok()
}

/// The meaning of a response to the user agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RegisterResult {
    /// A provisional response, or a response to an earlier request.
    Ignored,
    /// The request must be sent again with credentials.
    Challenged,
    /// A 200. True if it lists the user agent's Contact and no other.
    Listed(bool),
    Rejected(u16),
}

#[derive(Debug, Default)]
pub(super) struct RegisterUa {
    cseq: u32,
    /// The number of Contacts used so far, which makes each one unique.
    contact: u32,
    digest: Option<DigestClient>,
}

impl RegisterUa {
    /// Prepares for a new action. With `fresh`, forgets the cached challenge.
    pub(super) fn begin(&mut self, action: RegisterAction, fresh: bool) {
        self.contact += u32::from(action == RegisterAction::Change);
        if fresh {
            self.digest = None;
        }
    }

    /// Builds the next REGISTER.
    pub(super) fn next_request(
        &mut self,
        number: usize,
        action: RegisterAction,
        transport: &str,
        local: SocketAddr,
    ) -> String {
        self.cseq += 1;
        let cseq = self.cseq;
        let user = user(number);
        let branch = format!("z9hG4bK{number}-{cseq}");

        let mut text = format!(
            "REGISTER sip:example.com SIP/2.0\r\n\
             Via: SIP/2.0/{transport} {local};branch={branch};rport\r\nMax-Forwards: 70\r\n\
             From: <sip:{user}@example.com>;tag={number}\r\nTo: <sip:{user}@example.com>\r\n\
             Call-ID: {number:032x}\r\nCSeq: {cseq} REGISTER\r\n\
             User-Agent: Desk Phone 96.86.0.1\r\n"
        );

        if action != RegisterAction::Query {
            text += &format!(
                "Contact: <sip:{user}-{}@{local};transport={transport}>;expires=3600;\
                 +sip.instance=\"<urn:uuid:00000000-0000-1000-8000-{number:012x}>\"\r\n",
                self.contact
            );
        }

        if let Some(digest) = &mut self.digest {
            for (name, value) in digest.authorization_fields(&SIGNED, &branch) {
                text += &format!("{name}: {value}\r\n");
            }
        }
        text + "Content-Length: 0\r\n\r\n"
    }

    pub(super) fn on_response(&mut self, number: usize, response: &Message) -> RegisterResult {
        if response.cseq_number() != self.cseq {
            return RegisterResult::Ignored;
        }

        match response.status() {
            None | Some(..200) => RegisterResult::Ignored,
            Some(200) => {
                let own = format!("<sip:{}-{}@", user(number), self.contact);
                let listed = response.values(HeaderName::Contact);
                RegisterResult::Listed(listed.map(|contact| contact.starts_with(&own)).eq([true]))
            }
            Some(status) => {
                let login = Login::new(&user(number), PASSWORD).expect("a plain name");
                let digest = self.digest.insert(DigestClient::new(Arc::new(login)));
                match digest.on_challenge(response) {
                    ChallengeOutcome::Asked => RegisterResult::Challenged,
                    _ => RegisterResult::Rejected(status),
                }
            }
        }
    }
}
