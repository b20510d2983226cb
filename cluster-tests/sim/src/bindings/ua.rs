//! A UA that registers, changes its contact and unregisters, or only queries the bindings. It
//! fails over from an unresponsive node.

use std::sync::Arc;

use callring_proto::base::time::{Duration, Instant};
use callring_proto::sip::digest::{ChallengeOutcome, DigestClient, Login, SignedRequest};
use callring_proto::sip::{Message, Method};
use callring_test_ua::{Content, TransactionNo};

use super::history::RegisterHistory;
use crate::apps::DOMAIN;
use crate::invariants::Invariant;
use crate::node::sip_addr;
use crate::ua::{Host, Ua, UaContext};

/// The time without a response after which the UA tries another node.
const FAILOVER_AFTER: Duration = Duration::from_millis(3_500);
/// The time within which a REGISTER must succeed, whatever the faults and the loss.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(25);

/// The binding that the UA registers next.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct DesiredBinding {
    /// The number of the contact, or `None` to unregister.
    pub(super) contact: Option<u32>,
    /// The expiry in seconds.
    pub(super) expires: u32,
}

pub(super) struct RegisteringUa {
    /// The index of the UA's user.
    pub(super) user: usize,
    /// Its Call-ID also serves as the UA's name.
    pub(super) ua: Ua,
    login: Arc<Login>,
    digest: Option<DigestClient>,
    /// `None` if the UA only sends one query to one node.
    pub(super) desired: Option<DesiredBinding>,
    /// The node to which the UA is pinned.
    pinned_node: Option<usize>,
    /// The pending REGISTER, and the time from which its node counts as unresponsive.
    pending: Option<(TransactionNo, Instant)>,
    /// When the current registration attempt began.
    since: Instant,
    pub(super) next: Option<Instant>,
    pub(super) history: RegisterHistory,
}

impl RegisteringUa {
    pub(super) fn new(
        index: usize,
        user: usize,
        login: Login,
        query_node: Option<usize>,
        at: Instant,
    ) -> Self {
        let name = format!("p{index}");
        let aor = format!("sip:{}@{DOMAIN}", login.user());
        let mut ua = Ua::new(Host::Registrants.address(index), &name);
        ua.agent.open(name, &aor, &aor, &format!("sip:{DOMAIN}"));
        Self {
            user,
            ua,
            login: Arc::new(login),
            digest: None,
            desired: query_node.is_none().then(DesiredBinding::default),
            pinned_node: query_node,
            pending: None,
            since: at,
            next: Some(at),
            history: RegisterHistory::default(),
        }
    }

    /// Whether the UA has no pending or scheduled request.
    pub(super) fn is_done(&self) -> bool {
        self.next_deadline().is_none()
    }

    fn contact(&self, number: u32, expires: u32) -> String {
        let name = &self.ua.call().call_id;
        let address = self.ua.address;
        format!("<sip:{name}-{number}@{address}>;expires={expires}")
    }

    /// Returns the number of the contact if `uri` is one of this UA's.
    pub(super) fn number_of(&self, uri: &str) -> Option<u32> {
        let (name, host) = uri.strip_prefix("sip:")?.split_once('@')?;
        let (name, number) = name.split_once('-')?;
        let own = name == self.ua.call().call_id && host.parse() == Ok(self.ua.address);
        number.parse().ok().filter(|_| own)
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.ua
            .next_deadline(self.pending.map(|(_, at)| at).or(self.next))
    }

    fn send_register(&mut self, cx: &mut UaContext<'_>) {
        if let Some(node) = self.pinned_node.filter(|at| cx.live.contains(at)) {
            cx.live = vec![node];
        }
        let content = self.content();
        let no = self.ua.send(Method::Register, &content, cx);
        let cseq = self.ua.call().cseq;
        let now = cx.now;
        self.pending = Some((no, now + FAILOVER_AFTER));

        if self.digest.is_some()
            && let Some(desired) = self.desired
        {
            let lasts = Duration::from_secs(desired.expires.into());
            self.history.record_sent(cseq, desired.contact, lasts, now);
        }
    }

    fn content(&mut self) -> Content {
        let call = self.ua.call();
        let mut content = Content::default();
        if let Some(desired) = self.desired {
            // Remove the earlier contacts that may still be bound.
            for old in self.history.other_contacts(desired.contact) {
                content = content.header("Contact", self.contact(old, 0));
            }
            if let Some(number) = desired.contact {
                content = content.header("Contact", self.contact(number, desired.expires));
            }
        }

        let signed = SignedRequest {
            method: "REGISTER",
            uri: &call.target,
            body: b"",
        };
        if let Some(digest) = &mut self.digest {
            let cnonce = format!("{}-{}", call.call_id, call.cseq);
            content
                .headers
                .extend(digest.authorization_fields(&signed, &cnonce));
        }

        content
    }

    /// Begins a registration attempt, or retransmits, fails over or gives up.
    pub(super) fn on_timer(&mut self, cx: &mut UaContext<'_>) {
        let Some((no, failover_at)) = self.pending else {
            self.next = None;
            self.since = cx.now;
            return self.send_register(cx);
        };

        if cx.now.since(self.since) > ATTEMPT_TIMEOUT {
            self.ua.agent.abandon(cx.clock(), no);
            self.pending = None;
            self.next = None;
            let violation = format!(
                "{}: no response to {:?}",
                self.ua.call().call_id,
                self.desired
            );
            cx.report(Invariant::AnsweredKept, violation);
        } else if cx.now >= failover_at {
            self.ua.agent.abandon(cx.clock(), no);
            // A stalled node counts as live and could be picked repeatedly, so exclude it.
            if self.pinned_node.is_none() && cx.live.len() > 1 {
                let failed = self.ua.agent.exchange(no).to;
                cx.live.retain(|node| sip_addr(*node) != failed);
            }
            self.send_register(cx);
        } else {
            self.ua.on_timer(cx);
        }
    }

    pub(super) fn on_response(&mut self, response: &Message, cx: &mut UaContext<'_>) {
        let Some(no) = self.ua.on_response(response, cx) else {
            return;
        };

        let name = &self.ua.call().call_id;
        match response.status().unwrap_or(0) {
            ..200 => {}
            200 => self.pending = None,
            401 => {
                let mut digest = DigestClient::new(Arc::clone(&self.login));
                if digest.on_challenge(response) != ChallengeOutcome::Asked {
                    return cx.report(Invariant::AnsweredKept, format!("{name}: {response:?}"));
                }
                self.digest = Some(digest);
                self.send_register(cx);
            }
            // The registrar has a later request already, or is unavailable.
            500 | 503 => self.pending = Some((no, cx.now + FAILOVER_AFTER)),
            status => cx.report(Invariant::AnsweredKept, format!("{name} hears {status}")),
        }
    }
}
