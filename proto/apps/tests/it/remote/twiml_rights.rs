//! An update through a listener on the network dials nothing that a new call could not.

use callring_apps::remote::Settings;
use callring_proto::app::Method;
use callring_testkit::{CALLEE, CALLER};
use callring_twiml::Update;

use super::fixture::settings;
use super::twiml_call::{BASE, TwimlCall, form};

const WAIT: &str = "<Say>a</Say><Pause length='5'/>";

/// Returns whether the call dials or refers after an update with this parameter. The documents
/// `/own` and `/client` have the verb.
fn reaches_target(
    dial_to: &[&str],
    is_from_network: bool,
    param: (&str, &str),
    verb: &str,
) -> bool {
    let settings = Settings {
        dial_to: dial_to.iter().map(|text| text.parse().unwrap()).collect(),
        ..settings(true)
    };
    let mut call = TwimlCall::incoming_with(settings, &format!("{WAIT}<Redirect>/own</Redirect>"));
    let later = format!("{WAIT}<Redirect>/client</Redirect>");
    // `Pay` fails the document, which leads to the fallback URL.
    let own = match param.0 {
        "FallbackUrl" => "<Pay/>",
        _ => verb,
    };
    for (path, verbs) in [("/own", own), ("/client", verb), ("/later", &later)] {
        call.pages.insert(path.into(), verbs.into());
    }
    call.pass(1);

    assert!(call.signal(&Update {
        leg: "caller".to_owned(),
        form: form(&[param]),
        is_from_network,
        ..Update::default()
    }));
    call.pass(15);

    let to_caller = call.app.shard.sent_to(CALLER);
    let is_referred = to_caller.iter().any(|sent| *sent.method() == Method::Refer);
    is_referred || !call.app.shard.sent_to(CALLEE).is_empty()
}

fn verbs() -> [String; 4] {
    let target = format!("sip:900@{CALLEE}");
    [
        format!("<Dial><Sip>{target}</Sip></Dial>"),
        format!("<Dial sequential='true'><Sip>{target}</Sip><Sip>{target}</Sip></Dial>"),
        format!("<Dial><Sip url='{BASE}/screen'>{target}</Sip></Dial>"),
        format!("<Refer><Sip>{target}</Sip></Refer>"),
    ]
}

#[test]
fn document_from_the_network_needs_a_pattern_of_dial_to() {
    for verb in verbs() {
        let twiml = format!("<Response>{verb}</Response>");
        let [client, later] = ["client", "later"].map(|path| format!("{BASE}/{path}"));
        let params = [
            ("Twiml", &*twiml),
            ("Url", &client),
            ("Url", &later),
            ("FallbackUrl", &client),
        ];
        for param in params {
            let case = format!("{param:?} {verb}");
            assert!(!reaches_target(&[], true, param, &verb), "{case}");
            assert!(!reaches_target(&["^sip:1"], true, param, &verb), "{case}");
            assert!(reaches_target(&["^sip:900@"], true, param, &verb), "{case}");
            assert!(reaches_target(&[], false, param, &verb), "{case}");
        }
    }
}

#[test]
fn update_without_a_document_leaves_the_application_its_rights() {
    for verb in verbs() {
        assert!(reaches_target(&[], true, ("TimeLimit", "600"), &verb));
    }
}
