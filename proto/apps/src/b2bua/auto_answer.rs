//! Keeps outside callers from making a phone answer by itself, which would open its microphone to
//! them. Only users and PBXs may request that, and any caller whose route names the header field in
//! `pass`.

use callring_app::{Message, Method, Source};
use callring_sip::HeaderName;

use super::state::Call;
use crate::common::is_among;
use crate::routing::Router;

/// The fields whose only purpose is to request an automatic answer (RFC 5373, OMA PoC).
const ANSWER_MODE_FIELDS: [&str; 3] = ["Answer-Mode", "Priv-Answer-Mode", "P-Alerting-Mode"];
/// The names of vendors' fields, such as `P-Auto-Answer`, end in one of these.
const VENDOR_SUFFIXES: [&str; 3] = ["auto-answer", "autoanswer", "intercom"];
/// The values of Alert-Info that only select a ring tone: RFC 7462's, and Telcordia's cadences.
const RING_TONE_PREFIXES: [&str; 3] = ["urn:alert:", "bellcore-", "http://127.0.0.1/bellcore-"];

/// Drops the fields of `invite` that request an automatic answer, unless both the caller and the
/// party at `chooser`, which has chosen the target, may request one.
pub(super) fn restrict(
    router: &dyn Router,
    call: &mut Call<'_>,
    invite: &Message,
    chooser: Source<'_>,
) {
    for field in invite.fields() {
        let name = field.name_text;
        if !requests_auto_answer(name, field.value) {
            continue;
        }

        let may_choose = chooser.user.is_some()
            || router.is_from_pbx(chooser)
            || router.is_caller_unverified(invite, chooser);
        let is_allowed = may_choose && may_caller_request(router, call);

        let policy = &mut call.state.header_policy;
        let lists = |names: &[String]| names.iter().any(|listed| is_among(listed, &[name]));
        if !is_allowed && !lists(&policy.pass) && !lists(&policy.drop) {
            policy.drop.push(name.to_owned());
        }
    }
}

/// Returns whether an in-dialog request is an outside caller's NOTIFY of the event `talk`, with
/// which a PBX makes a ringing phone answer.
pub(super) fn is_forbidden(router: &dyn Router, call: &mut Call<'_>, request: &Message) -> bool {
    if *request.method() != Method::Notify || call.leg() != call.state.caller {
        return false;
    }

    let events = request.values(HeaderName::Event);
    let mut packages = events.filter_map(|event| event.split(';').next());
    packages.any(|package| is_among(package.trim(), &["talk"])) && !may_caller_request(router, call)
}

fn may_caller_request(router: &dyn Router, call: &mut Call<'_>) -> bool {
    let is_user = call.state.parties.caller.is_user();
    let caller = call.at(call.state.caller);
    let source = caller.source();
    is_user || source.user.is_some() || router.is_from_pbx(source)
}

fn requests_auto_answer(name: &str, value: &str) -> bool {
    if is_among(name, &["Alert-Info"]) {
        // A phone's owner can make any other text request an automatic answer.
        return !value.split(',').all(is_ring_tone);
    }
    if is_among(name, &["Call-Info"]) {
        return value.to_ascii_lowercase().contains("answer");
    }

    let has_suffix = |suffix: &&str| {
        let end = name.get(name.len().saturating_sub(suffix.len())..);
        end.is_some_and(|end| end.eq_ignore_ascii_case(suffix))
    };
    is_among(name, &ANSWER_MODE_FIELDS) || VENDOR_SUFFIXES.iter().any(has_suffix)
}

fn is_ring_tone(alert_info: &str) -> bool {
    let text = alert_info
        .trim()
        .trim_matches(['<', '>'])
        .to_ascii_lowercase();
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b":-".contains(&byte);

    // Some phones search the whole value for their keyword.
    let has_keyword = ["answer", "intercom"]
        .iter()
        .any(|word| text.contains(word));
    let mut tones = RING_TONE_PREFIXES
        .iter()
        .filter_map(|prefix| text.strip_prefix(prefix));
    !has_keyword && tones.any(|tone| tone.bytes().all(is_plain))
}
