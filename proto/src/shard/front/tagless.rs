//! Requests that carry nothing of ours: they begin a call, belong to an INVITE transaction of this
//! member or another, are given to the member that is to serve them, or are answered without state
//! (SIP.md S3).

use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;

use super::{Handler, Whose};
use crate::shard::births::{Newborn, serving};
use callring_app::{Placing, Source};
use callring_base::flow::Flow;
use callring_base::ids::{CallId, MemberId};
use callring_base::time::{Duration, Instant};
use callring_cluster::Wanted;
use callring_cluster::wire::{self, Submit};
use callring_sip::leg::server_key;
use callring_sip::message::Message;
use callring_sip::method::Method;
use callring_sip::reception::{Verdict, screen, unsupported};
use callring_sip::transaction::key::TransactionKey;

/// Members that a request may be submitted to, one after the other: views differ for a moment.
const HOPS_MAX: u8 = 2;

/// So long after its start a node may not have met everybody.
const MEET: Duration = Duration::from_secs(2);

/// A request and the way it came.
pub(super) struct Came {
    pub(super) flow: Flow,
    pub(super) bytes: Bytes,
    pub(super) request: Message,
    /// Members that submitted it to another.
    pub(super) hops: u8,
}

/// Where a new call is to begin.
struct Placed {
    is_ours: bool,
    /// It may begin here, if nobody else is given it.
    may_serve: bool,
    with: Option<MemberId>,
    label: Option<Box<str>>,
}

impl Handler<'_> {
    pub(super) fn on_tagless(&mut self, came: Came, now: Instant) -> Option<Whose> {
        if self.is_scanner(&came.request, &came.flow) {
            self.ground.refuse("scanner", &came.flow);
            return None;
        }
        if *came.request.method() == Method::Register && self.register_in_turn(&came, now) {
            return None;
        }
        let call_id = came.request.call_id().as_bytes();
        let position = self.ground.sealer().position(call_id);
        let shard = self.ground.shard_at(position);
        if shard != self.ground.shard() {
            let fresh = came.request.method().may_begin();
            self.ground.forward(shard, came.flow, came.bytes, fresh);
            return None;
        }
        let own = server_key(&came.request);
        let invite = own.cancelled_invite().unwrap_or(own);
        if let Some(key) = self.calls.of_invite(&invite) {
            return Some(Whose::Call(key, came.request, came.flow));
        }
        match came.request.method() {
            Method::Ack | Method::Cancel => {
                self.seek_invite(position, &invite, came, now);
                return None;
            }
            method if method.may_begin() => {
                let hash = self.ground.transaction_hash(&invite);
                let cluster = &mut self.ground.cluster;
                if let Some((key, owner)) = cluster.birth_of(hash) {
                    let message = (came.flow, came.bytes);
                    cluster.bring_invite(hash, (key, owner), message, now);
                    return None;
                }
            }
            _ => {}
        }
        self.on_fresh(position, invite, came, now)
    }

    /// A CANCEL or ACK whose INVITE came to another member.
    fn seek_invite(&mut self, position: u64, invite: &TransactionKey, came: Came, now: Instant) {
        let hash = self.ground.transaction_hash(invite);
        let Came {
            flow, bytes, hops, ..
        } = came;
        let cluster = &mut self.ground.cluster;
        if let Some(member) = cluster.submitted_to(hash, position) {
            cluster.pass_on(position, member, Submit { hops, flow, bytes });
        } else if self.ground.sources.is_heavy(&flow) && cluster.seeks_much(hash, now) {
            self.ground.refuse("over_share", &flow); // others' CANCELs are to find their calls
        } else {
            self.ground.sources.charge_lookup(&flow);
            let message = wire::Message::Sip { flow, bytes };
            cluster.seek(position, hash, message, now);
        }
    }

    /// Nobody who could know has seen the transaction.
    fn on_fresh(
        &mut self,
        position: u64,
        transaction: TransactionKey,
        came: Came,
        now: Instant,
    ) -> Option<Whose> {
        let (request, flow) = (&came.request, &came.flow);
        if *request.method() == Method::Message {
            self.pass(request, flow, now);
            return None;
        }
        let mut events: &[&str] = &[];
        if *request.method() == Method::Subscribe {
            events = serving(self.ground, self.books, request, flow)?
                .app
                .events();
        }
        let mut verdict = screen(request, events, false);
        // What is strange to us may not be to the phone that it is for.
        if *request.method() == Method::Invite
            && matches!(
                verdict,
                Verdict::Answer {
                    status: 406 | 415 | 420,
                    ..
                }
            )
            && self.takes_strange(request, flow)?
        {
            verdict = screen(request, events, true);
        }
        match verdict {
            Verdict::Call => self.begin(position, transaction, came, None, now),
            Verdict::Answer { status, headers } => {
                if status >= 300 {
                    self.ground.turn_down(request, flow, status, "screened");
                }
                let fields = headers.iter().map(|(name, value)| (*name, value.as_str()));
                let fields: Vec<(&str, &str)> = fields.collect();
                self.ground
                    .answer_bare(request, flow, status, None, &fields);
                None
            }
        }
    }

    /// Whether an INVITE is served that requires or brings what nobody here knows. None: it was
    /// answered.
    fn takes_strange(&mut self, invite: &Message, flow: &Flow) -> Option<bool> {
        let serving = serving(self.ground, self.books, invite, flow)?;
        let source = Source {
            user: serving.user.as_deref(),
            ..self.books.source_of(flow)
        };
        let accepted = |tag| self.ground.apps().accepts(source, tag);
        let required = unsupported(invite);
        Some(
            serving.app.passes_on()
                || required
                    .as_ref()
                    .is_some_and(|tags| tags.split(", ").all(accepted)),
        )
    }

    /// A new call: here, or at a member that takes calls.
    fn begin(
        &mut self,
        position: u64,
        transaction: TransactionKey,
        came: Came,
        instead: Option<CallId>,
        now: Instant,
    ) -> Option<Whose> {
        let hash = self.ground.transaction_hash(&transaction);
        let no_time = self.ground.no_time(self.books, &came.flow, now);
        let cluster = &self.ground.cluster;
        // What was given to somebody before is not to be refused as well.
        let given = cluster.submitted_to(hash, position);
        if let Some(why) = no_time
            && given.is_none()
            && !cluster.may_still_answer(hash)
        {
            return self.turn_away(&came, why);
        }
        let Placed {
            is_ours,
            may_serve,
            with,
            label,
        } = self.placing(position, &came);
        let cluster = &mut self.ground.cluster;
        let chosen = given.or(with);
        let chosen = chosen.filter(|_| !is_ours && came.hops < HOPS_MAX);
        match chosen {
            Some(member) => {
                let Came {
                    flow, bytes, hops, ..
                } = came;
                let submit = Submit { hops, flow, bytes };
                cluster.submit(hash, (position, label), member, submit, now);
                None
            }
            None if cluster.may_still_answer(hash) => None,
            None if may_serve => Some(Whose::Newborn(Newborn {
                transaction,
                flow: came.flow,
                invite: came.request,
                instead,
            })),
            // Who has just come has not heard yet what the others are: the INVITE comes again
            // within T1, and a 503 would turn a caller away that they would serve.
            None if came.hops == 0 && self.awaits_members(now) => {
                self.ground.counts.rejected.count("members_unknown");
                None
            }
            None => self.turn_away(&came, "nobody_serves"),
        }
    }

    fn placing(&self, position: u64, came: &Came) -> Placed {
        let (ground, me) = (&*self.ground, self.ground.me());
        let ask = || {
            let source = self.books.source_of(&came.flow);
            ground.apps().placing(&came.request, source)
        };
        // If it panics, choosing the application says so.
        let Placing { label, affinity } = catch_unwind(AssertUnwindSafe(ask)).unwrap_or_default();
        let affinity = affinity.map(|text| ground.sealer().position(text.as_bytes()));
        let wanted = Wanted { label, affinity };
        let own = ground.view().node(me.node);
        let fits = own.is_none_or(|own| wanted.fits(own));
        let takes = fits && ground.takes_calls();
        let stands_by = own.is_some_and(|own| own.meta.intake == 0);
        let with = if takes && (came.hops > 0 || affinity.is_none() && !stands_by) {
            Some(me)
        } else {
            ground.cluster.place(position, wanted)
        };
        Placed {
            is_ours: with == Some(me),
            may_serve: takes || fits && ground.cluster.must_serve(),
            with,
            label: label.map(Box::from),
        }
    }

    /// Whether a stranger's request bears the name of a program that nobody wants here.
    fn is_scanner(&self, request: &Message, flow: &Flow) -> bool {
        let shares = self.ground.apps().granted();
        let names = shares.map_or(&[][..], |shares| &shares.scanners);
        if names.is_empty() {
            return false;
        }
        let agent = request.header_named("User-Agent").unwrap_or_default();
        let agent = agent.to_ascii_lowercase();
        names.iter().any(|name| agent.contains(name))
            && self
                .ground
                .apps()
                .peer(self.books.source_of(flow))
                .is_none()
    }

    fn turn_away(&mut self, came: &Came, why: &'static str) -> Option<Whose> {
        self.ground.turn_down(&came.request, &came.flow, 503, why);
        self.ground.answer_busy(&came.request, &came.flow);
        None
    }

    /// Whether somebody is there of whom nothing more is known yet, or this node is so young that
    /// it may not have met or heard everybody.
    fn awaits_members(&self, now: Instant) -> bool {
        let me = self.ground.me();
        let mut others = self.ground.view().live().filter(|info| info.id != me);
        others.any(|info| !info.known) || now.since(Instant::from_nanos(0)) < MEET
    }

    /// A request comes another time: from the member that chose this one to serve it (`hops` says
    /// how often that happened before), or because whoever was to serve it has fallen silent
    /// (SIP.md S3.6; no hops).
    pub(in crate::shard) fn on_brought(
        &mut self,
        flow: Flow,
        bytes: Bytes,
        hops: u8,
        now: Instant,
    ) -> Option<Whose> {
        let request = Message::parse(bytes.clone()).ok()?;
        let came = Came {
            flow,
            bytes,
            request,
            hops,
        };
        self.on_tagless(came, now)
    }

    /// Nobody has the call that a transaction belonged to, and `request` may have begun it: its
    /// owner died before there was a record. Another call takes its place.
    pub(in crate::shard) fn begin_instead(
        &mut self,
        key: CallId,
        flow: Flow,
        request: Message,
        now: Instant,
    ) -> Option<Whose> {
        let transaction = server_key(&request);
        if let Some(here) = self.calls.of_invite(&transaction) {
            return Some(Whose::Call(here, request, flow));
        }
        let came = Came {
            flow,
            bytes: request.bytes().clone(),
            request,
            hops: 0,
        };
        self.begin(key.position, transaction, came, Some(key), now)
    }
}
