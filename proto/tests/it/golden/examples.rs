//! One example of every message that members exchange.

use std::net::SocketAddr;

use bytes::Bytes;
use callring_proto::base::flow::{Connection, Flow, FlowId, TlsIdentity, Transport};
use callring_proto::base::ids::{Ballot, CallId, Incarnation, MemberId, NodeId};
use callring_proto::base::quota::{Ban, BanStatus};
use callring_proto::cluster::wire::{
    Abstention, Address, AntiEntropySummary, Bans, Batch, Claim, ClaimRejection, ConnectionSearch,
    Egress, Ending, FailureHint, Frame, Gaps, Greeting, HandoverRequest, Hello, HelloRefusal,
    InviteOutcome, Isolated, Keys, LateRelay, Locate, LocateResult, Located, LoginEndpoint,
    LoginEvent, LoginFailure, LoginReport, MergeAck, MergeRequest, Missed, NotOwner, OutcomeBatch,
    PeerConnection, Ping, Pong, Promise, PromiseRecord, Record, RejectedRecord, RejectionReason,
    Relay, RelayPayload, Release, ReplicaMark, ReplicationAck, Reservation, ReservationBatch,
    ReservationResult, SignalAnswer, SilenceQuery, SilenceReply, Submit, TakeOver,
    TransactionQuery, TransactionReply, Verdict, Verdicts,
};

pub(crate) fn member(name: &str, number: u32) -> MemberId {
    MemberId {
        node: NodeId::of(name),
        incarnation: Incarnation {
            number,
            boot: 0xb007,
        },
    }
}

fn key() -> CallId {
    CallId {
        position: 0x0123_4567_89ab_cdef,
        nonce: 0xfedc_ba98_7654_3210,
    }
}

fn ballot(epoch: u32, name: &str) -> Ballot {
    Ballot {
        epoch,
        owner: member(name, 3),
    }
}

fn flow() -> Flow {
    Flow {
        connection: None,
        ingress: NodeId::of("sip-1"),
        listener: 1,
        remote: "[2001:db8::9]:5070".parse().expect("an address"),
        advertise: "sip.example.com:5060".into(),
    }
}

/// A flow on a TLS connection.
fn connected() -> Flow {
    let connection = Connection {
        transport: Transport::Tls,
        incarnation: member("sip-1", 3).incarnation,
        number: 602,
        local: "[2001:db8::1]:5061".parse().expect("an address"),
        proxied: true,
        proven: TlsIdentity {
            tls_names: vec!["pbx.example.com".into()],
        },
    };
    Flow {
        connection: Some(connection.into()),
        ..flow()
    }
}

pub(super) fn record() -> Record {
    Record {
        key: key(),
        ballot: ballot(2, "sip-1"),
        version: 300,
        members: [member("sip-2", 1), member("sip-3", 70_000)]
            .into_iter()
            .collect(),
        old: std::iter::once(member("sip-4", 1)).collect(),
        lease: 32,
        end: Ending::No,
        degraded: true,
        age_ms: 1_234,
        state: Bytes::from_static(b"\x01 whatever the owner wrote"),
    }
}

pub(super) fn frames() -> Vec<(&'static str, Frame)> {
    let parts = [
        stream_frames(),
        ownership_frames(),
        named_frames(),
        relay_frames(),
        setup_frames(),
        member_frames(member("sip-2", 1)),
    ];
    parts.into_iter().flatten().collect()
}

/// Frames of the replication stream.
fn stream_frames() -> Vec<(&'static str, Frame)> {
    let key = key();
    let batch = Batch {
        session: 7,
        stamp: 1_000_000_007,
        first: 500,
        records: vec![record(), record()],
    };
    let ack = ReplicationAck {
        session: 7,
        upto: 502,
        echo: 1_000_000_007,
        rejected: vec![RejectedRecord {
            key,
            promised: ballot(3, "sip-2"),
        }],
    };
    let ping = Ping {
        session: 7,
        stamp: 1_000_000_008,
    };
    let pong = Pong {
        session: 7,
        echo: 1_000_000_008,
    };
    let release = Release {
        key,
        ballot: ballot(2, "sip-1"),
        version: 300,
    };
    let digest = AntiEntropySummary {
        session: 7,
        segment: 0x01,
        calls: 2,
        hash: 0x1122_3344_5566_7788,
    };
    let gaps = Gaps {
        session: 7,
        segment: 0x01,
        marks: vec![ReplicaMark {
            key,
            ballot: ballot(2, "sip-1"),
            version: 299,
        }],
    };
    vec![
        ("batch", Frame::Batch(batch)),
        ("ack", Frame::Ack(ack)),
        ("ping", Frame::Ping(ping)),
        ("pong", Frame::Pong(pong)),
        ("release", Frame::Release(release)),
        ("digest", Frame::AntiEntropySummary(digest)),
        ("gaps", Frame::Gaps(gaps)),
    ]
}

/// Frames for locating, claiming and handing over calls.
fn ownership_frames() -> Vec<(&'static str, Frame)> {
    let key = key();
    let (low, high) = (ballot(2, "sip-1"), ballot(3, "sip-2"));
    let located = |result| Frame::Located(Located { key, result });
    let refuse = |rejection| {
        let ballot = high;
        Frame::ClaimRejection(ClaimRejection {
            key,
            ballot,
            reason: rejection,
        })
    };
    let promise = |record| {
        let ballot = high;
        Frame::Promise(Promise {
            key,
            ballot,
            record,
        })
    };
    let copy = LocateResult::Copy {
        ballot: low,
        members: record().members,
        owner_silent: true,
    };
    let let_go = LocateResult::Unknown {
        released: Some(low),
    };
    // The only value that version 1 can express.
    let any = Ballot {
        epoch: u32::MAX,
        owner: MemberId {
            node: NodeId(u64::MAX),
            incarnation: Incarnation {
                number: u32::MAX,
                boot: u32::MAX,
            },
        },
    };
    let let_go_any = LocateResult::Unknown {
        released: Some(any),
    };
    let released = PromiseRecord::Released {
        ballot: low,
        version: 300,
    };
    let take_over = TakeOver { key, ballot: low };
    let claim = Claim { key, ballot: high };
    let owner = LocateResult::Owner { ballot: low };
    let alive = RejectionReason::Alive { ballot: low };
    let promised = RejectionReason::Promised { ballot: high };
    let is_owner = RejectionReason::Owner { ballot: low };
    let invite = HandoverRequest {
        key,
        ballot: low,
        version: 300,
    };
    vec![
        ("locate", Frame::Locate(Locate { key })),
        ("located-owner", located(owner)),
        ("located-copy", located(copy)),
        ("located-unknown", located(let_go_any)),
        ("located-let-go", located(let_go)),
        ("take-over", Frame::TakeOver(take_over)),
        ("claim", Frame::Claim(claim)),
        ("promise-known", promise(PromiseRecord::Known(record()))),
        ("promise-unknown", promise(PromiseRecord::Unknown)),
        ("promise-released", promise(released)),
        ("refuse-alive", refuse(alive)),
        ("refuse-promised", refuse(promised)),
        ("refuse-owner", refuse(is_owner)),
        ("refuse-no-copy", refuse(RejectionReason::NoCopy)),
        ("invite", Frame::HandoverRequest(invite)),
    ]
}

/// Frames for named records.
fn named_frames() -> Vec<(&'static str, Frame)> {
    let key = CallId { nonce: 1, ..key() };
    let offer = MergeRequest {
        key,
        age_ms: 250,
        state: Bytes::from_static(b"what a name says"),
    };
    let taken = MergeAck {
        key,
        ballot: ballot(7, "sip-3"),
        version: 301,
        remains_replica: true,
        fingerprint: 77,
    };
    vec![
        ("offer", Frame::MergeRequest(offer)),
        ("taken", Frame::MergeAck(taken)),
    ]
}

/// Frames that relay SIP messages and signals.
fn relay_frames() -> Vec<(&'static str, Frame)> {
    let key = key();
    let relay = |message| {
        let hops = 1;
        Frame::Relay(Relay { key, hops, message })
    };
    let bytes = Bytes::from_static(b"BYE sip:callring@192.0.2.1 SIP/2.0\r\n\r\n");
    let sip = RelayPayload::Sip {
        flow: flow(),
        bytes: bytes.clone(),
    };
    let by_connection = RelayPayload::Sip {
        flow: connected(),
        bytes: bytes.clone(),
    };
    let signal = RelayPayload::Signal {
        requester: member("sip-5", 1),
        shard: 2,
        request_id: 400,
        body: Bytes::from_static(br#"{"hangup":{}}"#),
    };
    let not_owner = NotOwner {
        key,
        ballot: Some(ballot(3, "sip-2")),
    };
    let egress = |flow| {
        let bytes = bytes.clone();
        Frame::Egress(Egress { flow, bytes })
    };
    let answer = SignalAnswer {
        request_id: 400,
        refusal: Some("no such call".into()),
    };
    let late = LateRelay {
        relay: Relay {
            key,
            hops: 1,
            message: sip.clone(),
        },
        waited_ms: 2_500,
    };
    vec![
        ("late-relay", Frame::LateRelay(late)),
        ("relay-sip", relay(sip)),
        ("relay-connection", relay(by_connection)),
        ("relay-signal", relay(signal)),
        ("not-owner", Frame::NotOwner(not_owner)),
        ("egress", egress(flow())),
        ("egress-connection", egress(connected())),
        ("signal-answer", Frame::SignalAnswer(answer)),
    ]
}

/// Frames for call setup.
fn setup_frames() -> Vec<(&'static str, Frame)> {
    let key = key();
    let transaction = 0x0011_2233_4455_6677_8899_aabb_ccdd_eeff;
    let reservation = Reservation {
        key,
        transaction,
        attempt: 7,
        target: 8,
        replaces: Some(key),
        fallback_response: Bytes::from_static(b"what the owner wants done"),
    };
    let reservations = ReservationBatch {
        wants_verdicts: true,
        reservations: vec![
            reservation.clone(),
            Reservation {
                replaces: None,
                ..reservation
            },
        ],
    };
    let owner = member("sip-2", 1);
    let results = [
        ReservationResult::Granted,
        ReservationResult::Taken { key, owner },
        ReservationResult::Merged,
        ReservationResult::Ended,
    ];
    let verdicts = results.map(|result| Verdict { key, result });
    let outcomes = [
        InviteOutcome::Answered,
        InviteOutcome::Refused,
        InviteOutcome::Over,
    ];
    let settled = OutcomeBatch {
        calls: outcomes.map(|outcome| (key, outcome)).to_vec(),
    };
    let seek = TransactionQuery {
        position: key.position,
        transaction,
    };
    let sought = TransactionReply {
        transaction,
        found: Some((key, owner)),
    };
    let submit = Submit {
        hops: 1,
        flow: flow(),
        bytes: Bytes::from_static(b"INVITE sip:callring@192.0.2.1 SIP/2.0\r\n\r\n"),
    };
    vec![
        ("births", Frame::Reservations(reservations)),
        (
            "verdicts",
            Frame::Verdicts(Verdicts {
                verdicts: verdicts.to_vec(),
            }),
        ),
        ("settled", Frame::Outcomes(settled)),
        ("seek", Frame::TransactionQuery(seek)),
        ("sought", Frame::TransactionReply(sought)),
        ("submit", Frame::Submit(submit)),
        ("vouch", silence_query(owner)),
        ("vouched", silence_reply(owner)),
        (
            "defer",
            Frame::Abstention(Abstention {
                calls: vec![record().key],
            }),
        ),
    ]
}

fn silence_query(member: MemberId) -> Frame {
    Frame::SilenceQuery(SilenceQuery { member, shard: 3 })
}

fn silence_reply(member: MemberId) -> Frame {
    Frame::SilenceReply(SilenceReply {
        member,
        shard: 3,
        is_responsive: true,
    })
}

pub(super) const ADDRESS: Address = Address {
    from_shard: 1,
    to_shard: 258,
};

pub(super) fn greetings() -> Vec<(&'static str, Greeting)> {
    let address = SocketAddr::from(([192, 0, 2, 1], 7060));
    let hello = Hello {
        name: "sip-1".into(),
        incarnation: member("sip-1", 3).incarnation,
        address,
        shards: 2,
        wire_min: 1,
        wire_max: 1,
        session: 5,
        known: 2,
    };
    let by = hello.incarnation;
    vec![
        ("who-am-i", Greeting::IncarnationQuery),
        (
            "you-are",
            Greeting::IncarnationReply {
                known: 2,
                me: Some((by, address)),
            },
        ),
        ("hello", Greeting::Hello(hello.clone())),
        ("welcome", Greeting::Welcome(hello)),
        (
            "superseded",
            Greeting::Refused(HelloRefusal::Superseded { by }),
        ),
        (
            "version",
            Greeting::Refused(HelloRefusal::Version { min: 1, max: 2 }),
        ),
        ("not-yet", Greeting::Refused(HelloRefusal::NotReady)),
        ("yourself", Greeting::Refused(HelloRefusal::SameNode)),
        ("nonsense", Greeting::Refused(HelloRefusal::Invalid)),
    ]
}

/// Frames about members, bans and connections.
fn member_frames(member: MemberId) -> Vec<(&'static str, Frame)> {
    let ban = Ban {
        net: "192.0.2.0/24".parse().unwrap(),
        version: 2,
        status: BanStatus::Operator,
        left_ms: 60_000,
    };
    let search = PeerConnection::Search(ConnectionSearch {
        key: key(),
        owner: member,
        lost: connected(),
        sent_by: "pbx.example.com:5061".into(),
    });
    let found = PeerConnection::Found {
        key: key(),
        lost: FlowId { member, number: 4 },
        flow: connected(),
    };
    vec![
        ("deaf", Frame::Isolated(Isolated { session: 5 })),
        ("missed", Frame::Missed(Missed { session: 5 })),
        ("deserted", Frame::FailureHint(FailureHint { member })),
        ("locate-all", Frame::LocateAll(Keys { keys: vec![key()] })),
        ("unknown", Frame::Unknown(Keys { keys: vec![key()] })),
        ("bans", Frame::Bans(Bans { bans: vec![ban] })),
        ("logins", Frame::Logins(login_report())),
        ("connection-search", Frame::PeerConnection(search)),
        ("connection-found", Frame::PeerConnection(found)),
        ("queues", Frame::Queues(Bytes::from(vec![7, 1, 1, 2, 3]))),
    ]
}

fn login_report() -> LoginReport {
    let endpoint = LoginEndpoint {
        source: "192.0.2.9".parse().unwrap(),
        port: 5060,
        login: 1,
    };
    let failure = LoginFailure {
        attempt: 2,
        request: 3,
        forbidden_method: Some(4),
        is_per_account: true,
        block_ms: 60_000,
    };
    let events = [
        LoginEvent::Failed(failure),
        LoginEvent::Accepted { request: 3 },
        LoginEvent::Registered,
    ];
    LoginReport {
        events: events.map(|event| (endpoint, event)).into(),
    }
}
