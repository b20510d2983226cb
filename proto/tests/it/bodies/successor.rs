//! Restores a call from an arbitrary record after its owner has died. The tests play the other
//! member, frame by frame.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use callring_proto::app::{App, Call, Event, Reply};
use callring_proto::base::ids::{Ballot, CallId, Incarnation, MemberId, NodeId};
use callring_proto::base::time::Instant;
use callring_proto::cluster::policy::ReplicateFrom;
use callring_proto::cluster::view::{MemberInfo, MemberState, View};
use callring_proto::cluster::wire::{
    Address, Batch, Ending, Frame, Record, ReservationBatch, ReservationResult, Verdict, Verdicts,
    encode,
};
use callring_proto::io::{Input, Output};
use callring_proto::shard::{Shard, ShardConfig};
use callring_proto::sip::Message;
use callring_testkit::{
    CALLER, crlf, link_up, member_info, replication, sealer, shard_config, udp_flow,
};

pub(crate) const CALL_ID: &str = "a84b4c76e66710@pc33.example.com";
pub(crate) const NOW: Instant = Instant::from_nanos(5_000_000_000);
const SDP: &str = "v=0\r\no=- 1 1 IN IP4 192.0.2.9\r\ns=-\r\nc=IN IP4 192.0.2.9\r\nt=0 0\r\n\
    m=audio 4000 RTP/AVP 0\r\n";

const ADDRESS: Address = Address {
    from_shard: 0,
    to_shard: 0,
};

/// The tag of the call in the golden state.
const TAG: &str = include_str!("../../golden/v1/call-tag.txt");

pub(crate) fn member(name: &str) -> MemberId {
    MemberId {
        node: NodeId::of(name),
        incarnation: Incarnation {
            number: 1,
            boot: 0xb007,
        },
    }
}

pub(crate) struct AnswerAll;

impl App for AnswerAll {
    type State = Vec<String>;

    fn name(&self) -> &'static str {
        "clerk"
    }

    fn on_event(&self, call: &mut Call<'_, Vec<String>>, event: Event) {
        if let Event::Request { id, message, .. } = event {
            call.state.push(message.method().to_string());
            call.set_timer(7, Duration::from_secs(60));
            call.respond(id, Reply::new(200).body("application/sdp", SDP));
        }
    }
}

/// A view of two members, of which the first may be down.
pub(crate) fn view(me: MemberId, first: MemberState) -> Arc<View> {
    let info = |name: &str, state| MemberInfo {
        id: member(name),
        name: name.into(),
        ..member_info(0, state)
    };
    let members = vec![info("sip-1", first), info("sip-2", MemberState::Alive)];
    Arc::new(View::new(1, me, members))
}

pub(crate) fn shard(name: &str) -> Shard {
    Shard::new(ShardConfig {
        replication: replication(2, ReplicateFrom::Confirmed),
        view: view(member(name), MemberState::Alive),
        ..shard_config(AnswerAll.into())
    })
}

pub(crate) fn sip(name: &str, text: &str) -> Input {
    let (mut flow, bytes) = (udp_flow(CALLER), crlf(text).into());
    flow.ingress = member(name).node;
    Input::Sip { flow, bytes }
}

/// A link to a member.
pub(crate) fn link(name: &str) -> Input {
    link_up(member(name), 1)
}

/// The frame in which `name` grants all these reservations.
pub(crate) fn grant(name: &str, reservations: &ReservationBatch) -> Input {
    let verdicts = reservations.reservations.iter().map(|reservation| Verdict {
        key: reservation.key,
        result: ReservationResult::Granted,
    });
    let verdicts = Frame::Verdicts(Verdicts {
        verdicts: verdicts.collect(),
    });
    frame(name, &verdicts)
}

/// The input in which `name` sends this frame.
pub(crate) fn frame(name: &str, frame: &Frame) -> Input {
    Input::Frame {
        from: member(name),
        session: 1,
        bytes: encode(ADDRESS, frame),
    }
}

pub(crate) fn drain(shard: &mut Shard) -> Vec<Output> {
    std::iter::from_fn(|| shard.poll_output(NOW)).collect()
}

/// A request of the call in the golden state, which contains this text.
pub(crate) fn request(method: &str, branch: &str, to_tag: &str, cseq: u32) -> String {
    format!(
        "{method} sip:callring@192.0.2.1 SIP/2.0\nVia: SIP/2.0/UDP 192.0.2.9:5070;branch=z9hG4bK\
         {branch}\nMax-Forwards: 70\nFrom: \"Alice\" <sip:alice@example.com>;tag=1928\nTo: \
         <sip:callring@example.com>{to_tag}\nCall-ID: {CALL_ID}\nCSeq: {cseq} {method}\nContact: \
         <sip:alice@192.0.2.9:5070>\nRecord-Route: <sip:192.0.2.8;lr>\nContent-Length: 0\n\n"
    )
}

/// Gives a successor a record with `state`, marks the owner down, sends a BYE and returns the
/// responses.
pub(crate) fn bye_at_successor(state: Bytes, age_ms: u32) -> Vec<(u16, String)> {
    let tag = TAG.trim();
    let located = sealer().open_tag(CALL_ID.as_bytes(), tag);
    let key: CallId = located.expect("the golden tag opens").call;
    let (owner, me) = (member("sip-1"), member("sip-2"));
    let record = Record {
        key,
        ballot: Ballot { epoch: 1, owner },
        version: 1,
        members: std::iter::once(me).collect(),
        old: [].into_iter().collect(),
        lease: 16,
        end: Ending::No,
        degraded: false,
        age_ms,
        state,
    };
    let batch = Frame::Batch(Batch {
        session: 1,
        stamp: 1,
        first: 0,
        records: vec![record],
    });
    let bye = request("BYE", "two", &format!(";tag={tag}"), 2);
    let mut successor = shard("sip-2");
    successor.handle(NOW, link("sip-1"));
    successor.handle(NOW, frame("sip-1", &batch));
    successor.handle(NOW, Input::View(view(me, MemberState::Down)));
    successor.handle(NOW, sip("sip-2", &bye));
    let mut outputs = drain(&mut successor);
    let later = NOW + Duration::from_secs(90);
    successor.handle_timeout(later);
    outputs.extend(drain(&mut successor));
    let sent = outputs.into_iter().filter_map(|output| match output {
        Output::Sip { bytes, .. } => Message::parse(bytes).ok(),
        _ => None,
    });
    let label = |message: Message| (message.status().unwrap_or(0), message.method().to_string());
    sent.map(label).collect()
}
