//! A number or a client's name cannot add headers, URI parameters or a host.

use callring_twiml::{Form, new_call, new_participant};
use serde_json::{Value, json};

use super::fuzz_target::{first_response, settings};

/// Returns the arguments of the `dial` command for a verb. Without one, there must be a warning.
fn dial_of(verb: &str) -> Option<Value> {
    let document = format!("<Response>{verb}</Response>");
    let response = first_response(document.as_bytes()).unwrap();
    let mut commands = response["do"].as_array().unwrap().iter();
    let dial = commands.find_map(|command| command.get("dial"));
    assert_eq!(dial.is_none(), response["twiml"]["warnings"][0].is_string());
    dial.cloned()
}

fn form(to: &str, from: &str) -> Form {
    let pairs = [("To", to), ("From", from), ("Url", "https://a/")];
    Form(
        pairs
            .map(|(name, value)| (name.into(), value.into()))
            .into(),
    )
}

#[test]
fn text_of_a_noun_cannot_change_its_kind() {
    for text in [
        "+1?Privacy=id",
        "+1?X-A=1",
        "+1;a=b",
        "+1@h",
        "sip:+1@h",
        "client:b",
    ] {
        for noun in [
            text.to_owned(),
            format!("<Number>{text}</Number>"),
            format!("<Client>{text}</Client>"),
            format!("<Client><Identity>{text}</Identity></Client>"),
        ] {
            assert_eq!(dial_of(&format!("<Dial>{noun}</Dial>")), None, "{noun}");
        }
    }
}

#[test]
fn each_noun_has_its_target_and_headers() {
    let client = "<Client>b.c<Parameter name='A' value='1'/></Client>";
    for (noun, to, headers) in [
        ("+1 (555) 01-00", "route:+15550100", json!({})),
        (client, "registered:b.c@a", json!({"X-A": "1"})),
        (
            "<Sip>sip:b@h;a=b?Subject=+1</Sip>",
            "sip:b@h;a=b",
            json!({"Subject": "+1"}),
        ),
    ] {
        let dial = dial_of(&format!("<Dial>{noun}</Dial>")).unwrap();
        assert_eq!([&dial["to"], &dial["headers"]], [&json!(to), &headers]);
    }
}

#[test]
fn rest_target_has_only_custom_headers_and_a_number_has_none() {
    for to in [
        "+1?X-A=1",
        "+1;a=b",
        "+1@h",
        "client:b@h",
        "sip:+1@h?Privacy=id",
    ] {
        let (settings, form) = (&settings(), &form(to, "1"));
        for order in [
            new_call(settings, form, 0),
            new_participant(settings, "room", form, 0),
        ] {
            assert_eq!(order.expect_err(to).0, 21_211);
        }
    }
    for to in ["sip:b@h?X-A=1", "client:b?A=1"] {
        let order = new_call(&settings(), &form(to, "1"), 0).unwrap();
        assert_eq!(order["headers"], json!({"X-A": "1"}));
    }
}

#[test]
fn caller_id_adds_nothing_to_from() {
    for id in ["+1?A=1", "+1;a=b", "+1@h", "client:b@h", "sip:+1@h?A=1"] {
        assert_eq!(dial_of(&format!("<Dial callerId='{id}'>1</Dial>")), None);
        let order = new_call(&settings(), &form("1", id), 0);
        assert_eq!(order.expect_err(id).0, 21_212);
    }
}
