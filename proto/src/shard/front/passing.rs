//! MESSAGEs outside a call (RFC 3428): passed on without state, so that it does not matter which
//! member dies: the phone's repetition goes the same way through another one. RFC 3261 16.11. Over
//! a connection the node repeats it for the phone, until an answer passes.

use bytes::Bytes;

use super::Handler;
use crate::shard::ground::lines::Whither;
use crate::shard::ground::searches::{Found, Seeker};
use crate::shard::registrar::send_message;
use callring_app::{Callee, Passage, Source};
use callring_base::flow::{Flow, Transport};
use callring_base::time::Instant;
use callring_sip::dialog::datagrams_to;
use callring_sip::header::Via;
use callring_sip::leg::ALLOW;
use callring_sip::message::Message;
use callring_sip::passing::{Onward, back, onward, sender};
use callring_sip::reception::unsupported;
use callring_sip::resolve::Target;
use callring_sip::uri::Uri;

const MAGIC: &str = "z9hG4bK";

/// Why something does not pass: a status, and the reason in the counters.
type Refusal = (u16, &'static str);
const BAD: Refusal = (400, "screened");
const NOWHERE: Refusal = (480, "no_route");

impl Handler<'_> {
    /// Our branch for what was sent with this one: the same at every member, and nobody else's.
    fn passing_branch(&self, message: &Message, sender: &Via<'_>) -> String {
        let parts = [
            sender.branch.unwrap_or_default(),
            sender.host.as_str(),
            message.from_tag().unwrap_or_default(),
            message.call_id(),
        ];
        let tag = self
            .ground
            .sealer()
            .stateless_tag(&parts.map(str::as_bytes));
        format!("{MAGIC}{tag}")
    }

    pub(super) fn pass(&mut self, request: &Message, flow: &Flow, now: Instant) {
        if !self.ground.can_judge(request, flow) {
            return;
        }
        let passed = self.try_to_pass(request, flow, now);
        self.say_why_not(request, flow, passed);
    }

    fn say_why_not(&mut self, request: &Message, flow: &Flow, passed: Result<(), Refusal>) {
        if let Err((status, why)) = passed {
            if status == 401 {
                let (shown, _) = self.ground.shown(request, flow);
                if self.ground.ask_who(request, flow, &shown) {
                    return;
                }
            }
            self.ground.turn_down(request, flow, status, why);
            let unknown = unsupported(request).unwrap_or_default();
            let says: &[(&str, &str)] = match status {
                405 => &[("Allow", ALLOW.trim_end_matches(", MESSAGE"))],
                420 => &[("Unsupported", &unknown)],
                _ => &[],
            };
            self.ground.answer_bare(request, flow, status, None, says);
        }
    }

    fn try_to_pass(&mut self, request: &Message, flow: &Flow, now: Instant) -> Result<(), Refusal> {
        let via = request.top_via().map_err(|_| BAD)?;
        if request.max_forwards() == Some(0) {
            return Err((483, "screened"));
        }
        if unsupported(request).is_some() {
            return Err((420, "screened"));
        }
        if self.is_ours(request) {
            return Err((482, "loop"));
        }
        let passage = self.passage(request, flow)?;
        let mut targets = passage.targets.iter();
        let target = targets.find(|target| !self.books.is_target_down(target));
        let target = target.or_else(|| passage.targets.first());
        let target = target.ok_or(NOWHERE)?;
        if let Some(callee) = Callee::of(target) {
            if !self.ground.trust.has_user(callee.user) {
                return Err((404, "no_route"));
            }
            send_message(self.ground, callee, (request, flow), passage.headers, now);
            return Ok(());
        }
        match datagrams_to(target, &[]) {
            Some(address) => {
                let to = Target {
                    transport: Transport::Udp,
                    address,
                };
                self.send_on(request, flow, (target, to), &passage.headers, now)
            }
            None => {
                // Whoever gets the repetition, and looks it up too, has to draw the same.
                let branch = self.passing_branch(request, &via);
                let alike = self.ground.seed_of(&[b"passing", branch.as_bytes()]);
                let passing = Box::new((request.clone(), flow.clone(), target.clone()));
                let searches = &mut self.ground.searches;
                searches.begin(target, Seeker::Passing(passing), Some(alike), now);
                Ok(())
            }
        }
    }

    fn passage(&mut self, request: &Message, flow: &Flow) -> Result<Passage, Refusal> {
        let (_, user) = self.ground.shown(request, flow);
        let source = Source {
            user: user.as_deref(),
            ..self.books.source_of(flow)
        };
        if self.ground.poses(request, flow, source) {
            return Err((403, "not_served"));
        }
        let passage = self.ground.apps().pass(request, source);
        let mut passage = passage.map_err(|status| (status, "no_route"))?;
        self.ground.keep_ours(&mut passage.headers);
        Ok(passage)
    }

    /// It is known where the target of a MESSAGE is.
    pub(in crate::shard) fn pass_on(
        &mut self,
        (request, flow, target): (Message, Flow, String),
        found: Found,
        now: Instant,
    ) {
        let to_first = |here: &mut Self| {
            let mut itinerary = found.map_err(|_| NOWHERE)?.itinerary();
            itinerary.put_off(|target| here.books.is_down(target.address));
            let first = itinerary.target().ok_or(NOWHERE)?;
            let passage = here.passage(&request, &flow)?;
            here.send_on(&request, &flow, (&target, first), &passage.headers, now)
        };
        let passed = to_first(self);
        self.say_why_not(&request, &flow, passed);
    }

    fn send_on(
        &mut self,
        request: &Message,
        flow: &Flow,
        (target, to): (&str, Target),
        headers: &[(String, String)],
        now: Instant,
    ) -> Result<(), Refusal> {
        let via = request.top_via().map_err(|_| BAD)?;
        let way = if to.transport.is_stream() {
            let host = Uri::parse(target).ok();
            let name = host.as_ref().map_or("", |uri| uri.host.as_str());
            let to = Whither {
                target: to,
                name,
                identity: self.books.identity(name, to.address),
            };
            self.ground.line_to(Some(flow), to, None)
        } else {
            self.ground.way_from(flow, to.address, None)
        };
        let way = way.ok_or((480, "no_way_out"))?;
        let branch = self.passing_branch(request, &via);
        if flow.is_stream() || way.is_stream() {
            self.returns.keep(&branch, flow, now);
        }
        let onwards = Onward {
            target,
            routes: &[],
            flow: &way,
            branch: &branch,
            headers,
        };
        let bytes = onward(request, flow.remote, &onwards).map_err(|_| BAD)?;
        self.ground.send_sip(None, way, bytes);
        Ok(())
    }

    /// Whether the top Via is one that a member has put there.
    fn is_ours(&self, message: &Message) -> bool {
        let ours = sender(message).map(|via| self.passing_branch(message, &via));
        ours.is_some() && message.branch() == ours.as_deref()
    }

    /// Whether a response is one to such a MESSAGE; it goes back then.
    pub(super) fn passes_back(&mut self, flow: &Flow, bytes: &Bytes, response: &Message) -> bool {
        if !self.is_ours(response) {
            return false;
        }
        // RFC 3261 16.7: a 100 is for us.
        let passes = response.status() != Some(100);
        let Some((to, answer)) = back(response).filter(|_| passes) else {
            return true;
        };
        let by_datagram = sender(response).is_some_and(|via| via.transport == "UDP");
        if by_datagram && !flow.is_stream() {
            let mut way = flow.clone();
            way.remote = to;
            self.ground.send_sip(None, way, answer);
            return true;
        }
        // The shard that has sent it knows more than the Vias.
        let position = self.ground.sealer().position(response.call_id().as_bytes());
        let shard = self.ground.shard_at(position);
        if shard != self.ground.shard() {
            self.ground
                .forward(shard, flow.clone(), bytes.clone(), false);
        } else if let Some(way) = self.returns.find(response.branch().unwrap_or_default()) {
            self.ground.send_sip(None, way.clone(), answer);
        } else {
            self.ground.counts.rejected.count("stray_response");
        }
        true
    }
}
