//! A simulated caller or server with any number of dialogs.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use callring_proto::app::{Message, Method};
use callring_proto::base::time::Instant;
use callring_testkit::{SECOND, Sent, response};

use crate::b2bua::relayed::{host, sdp};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Health {
    #[default]
    Up,
    /// Its host reports a closed port.
    Killed,
    Unreachable,
}

/// An INVITE whose 200 has no ACK yet.
struct Unconfirmed {
    invite: Sent,
    answer_at: Instant,
    responses: u32,
}

#[derive(Default)]
pub(super) struct Endpoint {
    pub(super) address: &'static str,
    pub(super) health: Health,
    pub(super) answer_delay: Duration,
    /// Its provisional response, if that is not 180.
    pub(super) progress: Option<u16>,
    /// The status with which it rejects calls.
    pub(super) rejects: Option<u16>,
    /// The Contact of its rejections.
    pub(super) forwards_to: Option<&'static str>,
    /// The Contact of its other responses, if that is not its own address.
    pub(super) contact: Option<String>,
    /// The status with which it rejects re-INVITEs.
    pub(super) rejects_offers: Option<u16>,
    /// The status with which it rejects INFO.
    pub(super) rejects_info: Option<u16>,
    /// The payload type in its SDP.
    pub(super) format: u8,
    /// The host that it sends media to, by Call-ID.
    pub(super) dialogs: BTreeMap<String, String>,
    /// The initial INVITEs, without retransmissions.
    pub(super) invites: Vec<Message>,
    /// The in-dialog requests, except ACK.
    pub(super) requests: Vec<Message>,
    /// The responses to send, each with its node.
    pub(super) outbox: Vec<(usize, Bytes)>,
    unconfirmed: BTreeMap<String, Unconfirmed>,
}

impl Endpoint {
    pub(super) fn new(address: &'static str) -> Self {
        Self {
            address,
            ..Self::default()
        }
    }

    pub(super) fn host(&self) -> &'static str {
        self.address.split_once(':').unwrap().0
    }

    /// Drops all dialogs, as the end of its process does.
    pub(super) fn crash(&mut self, health: Health) {
        self.health = health;
        self.dialogs.clear();
        self.unconfirmed.clear();
    }

    fn respond(&mut self, to: &Sent, status: u16) {
        let request = &to.message;
        let has_sdp = *request.method() == Method::Invite || !request.sdp().is_empty();
        let own_sdp = || sdp(self.host(), "").replace("AVP 0", &format!("AVP {}", self.format));
        let body = (matches!(status, 183 | 200) && has_sdp).then(own_sdp);
        let tag = if request.to_tag().is_none() {
            "To-tag: b\n"
        } else {
            ""
        };
        let own = self
            .contact
            .clone()
            .unwrap_or_else(|| format!("sip:b@{}", self.address));
        let contact = self.forwards_to.filter(|_| status >= 300).unwrap_or(&own);
        let extra = format!("{tag}Contact: <{contact}>\n");
        self.outbox.push((
            to.node,
            response(request, status, &extra, &body.unwrap_or_default()),
        ));
    }

    pub(super) fn on_request(&mut self, sent: &Sent, now: Instant) {
        let (request, call) = (&sent.message, sent.message.call_id());
        if *request.method() == Method::Notify {
            self.requests.push(request.clone());
            return self.respond(sent, 200); // The subscription outlives the call.
        }
        if let Some(status) = self.rejects_offers
            && *request.method() == Method::Invite
            && request.to_tag().is_some()
        {
            return self.respond(sent, status);
        }
        if *request.method() == Method::Info && self.dialogs.contains_key(call) {
            self.requests.push(request.clone());
            return self.respond(sent, self.rejects_info.unwrap_or(200));
        }
        if let Some(remote) = self
            .dialogs
            .get_mut(call)
            .filter(|_| !request.body().is_empty())
        {
            *remote = host(request.body());
        }
        match (request.method(), request.to_tag()) {
            (Method::Ack, _) => drop(self.unconfirmed.remove(call)),
            (Method::Invite, None) => self.on_invite(sent, now),
            (Method::Cancel, _) => {
                self.respond(sent, 200);
                if self
                    .unconfirmed
                    .get(call)
                    .is_some_and(|request| request.responses == 0)
                {
                    self.end(call);
                }
            }
            (_, None) => self.respond(sent, 200),
            (method, Some(_)) => {
                self.requests.push(request.clone());
                self.respond(
                    sent,
                    if self.dialogs.contains_key(call) {
                        200
                    } else {
                        481
                    },
                );
                if *method == Method::Bye {
                    self.end(call);
                }
            }
        }
    }

    fn on_invite(&mut self, sent: &Sent, now: Instant) {
        let call = sent.message.call_id();
        if self.invites.iter().all(|invite| invite.call_id() != call) {
            self.invites.push(sent.message.clone());
            if self.rejects.is_none() {
                self.dialogs
                    .insert(call.to_owned(), host(sent.message.body()));
                let (invite, answer_at) = (sent.clone(), now + self.answer_delay);
                self.unconfirmed.insert(
                    call.to_owned(),
                    Unconfirmed {
                        invite,
                        answer_at,
                        responses: 0,
                    },
                );
            }
        }
        self.respond(sent, self.rejects.or(self.progress).unwrap_or(180));
    }

    fn end(&mut self, call: &str) {
        self.dialogs.remove(call);
        if let Some(ringing) = self
            .unconfirmed
            .remove(call)
            .filter(|request| request.responses == 0)
        {
            self.respond(&ringing.invite, 487);
        }
    }

    /// Sends each 200 once per second, and gives up after 32 s (RFC 3261 13.3.1.4).
    pub(super) fn on_time(&mut self, now: Instant) {
        let mut due = Vec::new();
        for one in self.unconfirmed.values_mut() {
            if one.answer_at + SECOND * one.responses <= now {
                one.responses += 1;
                due.push((one.invite.clone(), one.responses));
            }
        }
        for (invite, responses) in due {
            match responses {
                ..=32 => self.respond(&invite, 200),
                _ => self.end(invite.message.call_id()),
            }
        }
    }
}
