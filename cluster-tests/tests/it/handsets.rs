//! Interoperability tests between baresip, Linphone and PJSIP, in every pairing and both roles.
//!
//! Checks for two-way audio after answer, hold, a codec change, a transfer, owner failure, early
//! media and a redirect. RTP packets are counted between the softphones' actual ports, regardless
//! of the SDP.

use std::path::Path;

use cluster_tests::interop_phone::{
    InteropPhone, PhoneKind, expect_no_audio, expect_two_way_audio,
};
use cluster_tests::kamailio::Kamailio;
use cluster_tests::namespace::{count_between, isolated};
use cluster_tests::ports;
use cluster_tests::prerequisite::require;
use cluster_tests::test_cluster::{B2BUA, NodeSpec, StopMode, TestCluster};
use cluster_tests::util::{TIMEOUT, eventually, print_note};

const KINDS: [PhoneKind; 3] = [PhoneKind::Baresip, PhoneKind::Linphone, PhoneKind::Pjsip];

/// Starts one softphone per entry of `kinds`.
fn phones(test: &str, kinds: &[PhoneKind]) -> Vec<InteropPhone> {
    let files = Path::new(env!("CARGO_TARGET_TMPDIR"));
    let library = require(files, "pjsua2");
    let dir = files.join(test);
    let numbered = (0..).zip(kinds);
    let phones = numbered.map(|(number, kind)| InteropPhone::start(*kind, number, &dir, &library));
    let phones: Vec<InteropPhone> = phones.collect();
    let media: Vec<_> = phones.iter().map(|phone| phone.media.clone()).collect();
    count_between(&media);
    phones
}

/// Returns an `[app]` table that routes calls to each softphone by its name.
fn routes(phones: &[InteropPhone]) -> String {
    let route = |phone: &InteropPhone| {
        let (name, sip) = (&phone.name, phone.sip());
        format!("[[route]]\nmatch = {{ uri = \"^sip:{name}@\" }}\nto = [\"sip:{name}@{sip}\"]\n")
    };
    let routes: String = phones.iter().map(route).collect();
    format!("{B2BUA}{routes}")
}

#[test]
fn every_softphone_calls_every_softphone() {
    isolated(|| {
        let kinds = [KINDS, KINDS].concat();
        let mut phones = phones("handsets", &kinds);
        let spec = NodeSpec::local(3).app(routes(&phones));
        let mut cluster = TestCluster::start(spec.times(3));
        let (callers, callees) = phones.split_at_mut(KINDS.len());
        for caller in callers {
            for callee in &mut *callees {
                // The owner is killed once for each softphone in each role.
                let kill_owner = (caller.media.start() + callee.media.start()) % 300 == 0;
                run_call(&mut cluster, caller, callee, kill_owner.then_some(&spec));
            }
        }
        cluster.finish();
    });
}

/// Sets up a call to `uri`, which `callee` answers.
fn connect(caller: &mut InteropPhone, callee: &mut InteropPhone, uri: &str) {
    caller.call(uri);
    callee.answer();
    caller.wait_established();
    callee.wait_established();
}

/// Runs one call. With a `replacement`, kills the owner in the middle of it and starts that node.
fn run_call(
    cluster: &mut TestCluster,
    caller: &mut InteropPhone,
    callee: &mut InteropPhone,
    replacement: Option<&NodeSpec>,
) {
    print_note(&format!("{caller} calls {callee}"));
    let node = cluster.running()[0];
    let uri = format!("sip:{}@{}", callee.name, cluster.sip(node));
    connect(caller, callee, &uri);
    expect_two_way_audio(caller, callee, "after the answer");
    for by_caller in [true, false] {
        let (one, other) = if by_caller {
            (&mut *caller, &mut *callee)
        } else {
            (&mut *callee, &mut *caller)
        };
        one.hold();
        expect_no_audio(other, one, "on hold");
        one.resume();
        expect_two_way_audio(one, other, "after a hold");
        if by_caller && let Some(spec) = replacement {
            cluster.stop_owner(StopMode::Killed);
            // Before the target refresh, they would send to the dead node.
            caller.wait_target_refresh();
            callee.wait_target_refresh();
            cluster.add_serving(spec.clone());
        }
    }
    expect_two_way_audio(caller, callee, "after both");
    check_dtmf_and_codecs(caller, callee);
    check_dtmf_and_codecs(callee, caller);
    callee.hang_up();
    caller.wait_ended();
    callee.wait_ended();
    cluster.wait_idle(TIMEOUT);
}

/// Checks that a DTMF digit and a codec change from `one` reach `other`.
fn check_dtmf_and_codecs(one: &mut InteropPhone, other: &mut InteropPhone) {
    let before = other.count("Signal=7");
    if one.send_dtmf('7') {
        let received = eventually(TIMEOUT, || other.count("Signal=7") > before);
        assert!(received, "no digit from {one}: {}", other.output());
    }
    for codec in ["PCMA/8000/1", "PCMU/8000/1"] {
        if one.offer_only(codec) {
            expect_two_way_audio(one, other, codec);
        }
    }
}

#[test]
fn blind_transfer_has_two_way_audio() {
    isolated(|| {
        let kinds = [KINDS, KINDS].concat();
        let mut phones = phones("transfers", &kinds);
        let cluster = TestCluster::start(NodeSpec::local(3).app(routes(&phones)).times(3));
        let (transferors, others) = phones.split_at_mut(KINDS.len());
        for transferor in transferors {
            for at in 0..others.len() {
                others.rotate_left(1);
                let [one, other, ..] = others else {
                    panic!("two others");
                };
                blind_transfer(&cluster, transferor, one, other, at % 2 == 0);
            }
        }
        cluster.finish();
    });
}

// Uses only the softphones that support Replaces (RFC 3891), which baresip does not.
#[test]
fn attended_transfer_has_two_way_audio() {
    isolated(|| {
        let kinds = [PhoneKind::Linphone, PhoneKind::Pjsip];
        let mut phones = phones("joins", &[kinds, kinds].concat());
        // Linphone omits the port from Refer-To, so the node must listen on the default port.
        let mut specs = NodeSpec::local(3).app(routes(&phones)).times(3);
        specs[0].listen = Some("udp://127.0.0.1:5060".into());
        let cluster = TestCluster::start(specs);
        let (transferors, others) = phones.split_at_mut(kinds.len());
        for transferor in transferors {
            for _ in 0..others.len() {
                others.rotate_left(1);
                let [one, other] = others else {
                    panic!("two others");
                };
                attended_transfer(&cluster, transferor, one, other);
            }
        }
        cluster.finish();
    });
}

/// Attended transfer: the transferor calls `one`, then `other`, and connects the two.
fn attended_transfer(
    cluster: &TestCluster,
    transferor: &mut InteropPhone,
    one: &mut InteropPhone,
    other: &mut InteropPhone,
) {
    print_note(&format!("{transferor} transfers {one} to {other}"));
    let uri = format!("sip:{}@{}", one.name, cluster.sip(0));
    connect(transferor, one, &uri);
    transferor.consult(&format!("sip:{}@{}", other.name, cluster.sip(1)));
    other.answer();
    transferor.wait_established();
    other.wait_established();
    expect_two_way_audio(transferor, other, "after the second call");
    transferor.transfer_attended();
    one.wait_established();
    other.wait_replaced();
    expect_two_way_audio(one, other, "after the transfer");
    one.hang_up();
    for (phone, calls) in [(transferor, 2), (one, 2), (other, 2)] {
        for _ in 0..calls {
            phone.wait_ended();
        }
    }
    cluster.wait_idle(TIMEOUT);
}

/// Blind transfer of `one` to `other`. If `calls` is true, the transferor places the first call.
fn blind_transfer(
    cluster: &TestCluster,
    transferor: &mut InteropPhone,
    one: &mut InteropPhone,
    other: &mut InteropPhone,
    calls: bool,
) {
    print_note(&format!("{transferor} transfers {one} to {other}"));
    let (caller, callee) = if calls {
        (&mut *transferor, &mut *one)
    } else {
        (&mut *one, &mut *transferor)
    };
    let uri = format!("sip:{}@{}", callee.name, cluster.sip(0));
    connect(caller, callee, &uri);
    expect_two_way_audio(caller, callee, "before the transfer");
    transferor.transfer(&format!("sip:{}@{}", other.name, cluster.sip(1)));
    other.answer();
    one.wait_established();
    other.wait_established();
    expect_two_way_audio(one, other, "after the transfer");
    transferor.hang_up();
    transferor.wait_ended();
    other.hang_up();
    other.wait_ended();
    cluster.wait_idle(TIMEOUT);
}

#[test]
fn audio_flows_after_early_media_and_redirect() {
    isolated(|| {
        let kinds = [KINDS, KINDS].concat();
        let mut phones = phones("exchange", &kinds);
        let at = ports::free();
        let early = |mode: &str| {
            format!(
                "[[route]]\nmatch = {{ uri = \"^sip:({mode}[^@]+)@\" }}\nto = [\"sip:$1@{at}\"]\n\
             redirects = \"follow\"\n"
            )
        };
        let routes = format!("{}{}{}", routes(&phones), early("early"), early("moved"));
        let cluster = TestCluster::start(NodeSpec::local(3).app(routes).times(3));
        let pbx = Kamailio::pbx(cluster.dir(), at);
        let (callers, callees) = phones.split_at_mut(KINDS.len());
        for caller in callers {
            for callee in &mut *callees {
                for mode in ["early", "moved"] {
                    let (name, port) = (&callee.name, callee.sip().port());
                    print_note(&format!("{caller} calls {callee}, {mode}"));
                    let uri = format!("sip:{mode}.{port}.{name}@{}", cluster.sip(0));
                    connect(caller, callee, &uri);
                    expect_two_way_audio(caller, callee, mode);
                    caller.hang_up();
                    caller.wait_ended();
                    callee.wait_ended();
                    cluster.wait_idle(TIMEOUT);
                }
            }
        }
        drop(pbx);
        cluster.finish();
    });
}
