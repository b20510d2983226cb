//! Quoting, folding, splitting a list over lines and compact names never change what is read, and
//! what is written parses back.

use callring_proto::base::rng::{Rng, from_seed};
use callring_proto::sip::dialog::Dialog;
use callring_proto::sip::header::{with_tag, without_tag};
use callring_proto::sip::uri::user_address;
use callring_proto::sip::{HeaderName, Message, NameAddr, ResponseBuilder};
use callring_testkit::{CALLER, request, udp_flow};
use rand::RngExt as _;

fn pick<'a>(rng: &mut Rng, choices: &[&'a str]) -> &'a str {
    choices[rng.random_range(0..choices.len())]
}

/// Random text that consists mostly of delimiters.
fn text(rng: &mut Rng) -> String {
    let pieces: Vec<_> = "<|>|\"|\\|,|;|;tag=x|:|@|?|%|%41|#| |é|a"
        .split('|')
        .collect();
    (0..rng.random_range(1..6))
        .map(|_| pick(rng, &pieces))
        .collect()
}

fn quoted(text: &str) -> String {
    format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\""))
}

fn white_space(rng: &mut Rng) -> &'static str {
    pick(rng, &["", " ", " ", "\t", "\r\n ", " \r\n\t"])
}

/// Writes `uri` in a random form, with a quoted parameter.
fn address(rng: &mut Rng, uri: &str, param: &str) -> String {
    let start = match rng.random_range(0..4) {
        0 => uri.to_owned(),
        1 => format!("<{uri}>"),
        2 => format!("A B{}<{uri}>", white_space(rng)),
        _ => format!("{}{}<{uri}>", quoted(&text(rng)), white_space(rng)),
    };
    [start.as_str(), ";", "p", "=", &quoted(param)].join(white_space(rng))
}

/// Writes a list under any of its `names`, on a random number of lines.
fn field(rng: &mut Rng, names: &[&str], values: &[impl AsRef<str>]) -> String {
    let mut out = String::new();
    for value in values {
        if out.is_empty() || rng.random() {
            out.extend(["\r\n", pick(rng, names), pick(rng, &[":", " :"])]);
        } else {
            out.extend([white_space(rng), ","]);
        }
        out.extend([white_space(rng), value.as_ref()]);
    }
    out
}

fn list(value: Option<&str>) -> Vec<&str> {
    value.unwrap().split(',').map(str::trim).collect()
}

#[test]
fn spelling_does_not_change_the_dialog() {
    let rng = &mut from_seed([1; 32]);
    let (allow, supported) = (["INVITE", "INFO", "UPDATE"], ["timer", "100rel", "path"]);
    for _ in 0..2_000 {
        let param = text(rng);
        let uris = ["sip:f@h", "sip:t@h", "sip:c@h:1", "sip:p1", "sip:p2"];
        let [from, to, contact, routes @ ..] = uris.map(|uri| address(rng, uri, &param));
        let fields = [
            field(
                rng,
                &["Via", "v"],
                &["SIP/2.0/UDP a;branch=1", "SIP/2.0/UDP b"],
            ),
            field(rng, &["From", "f", "F"], &[from + ";tag=1"]),
            field(rng, &["To", "t"], &[to]),
            field(rng, &["Call-ID", "i"], &["c"]),
            field(rng, &["CSeq", "cseq"], &["1 INVITE"]),
            field(rng, &["Contact", "m"], &[contact]),
            field(rng, &["Record-Route"], &routes),
            field(rng, &["Allow", "ALLOW"], &allow),
            field(rng, &["Supported", "k"], &supported),
        ];
        let written = format!("INVITE sip:t@h SIP/2.0{}\r\n\r\n", fields.concat());
        let invite = Message::parse(written.clone().into()).expect(&written);
        let dialog = Dialog::incoming(&invite, "2", &udp_flow(CALLER));
        assert_eq!((&*dialog.remote_target, invite.to_tag()), (uris[2], None));
        assert_eq!(list(dialog.peer_allow.as_deref()), allow, "{written}");
        assert_eq!(list(dialog.peer_supported.as_deref()), supported);
        let (routes, from, to) = (
            &dialog.route_set,
            dialog.remote_value(),
            dialog.local_value(),
        );
        for (value, at) in [(&from, 0), (&to, 1), (&routes[0], 3), (&routes[1], 4)] {
            let read = NameAddr::parse(value).expect(value);
            assert_eq!(read.uri.as_str(), uris[at]);
            assert_eq!(read.params.get("p").unwrap().text(), param);
        }
        let ok = ResponseBuilder::new(&invite, 200).to_tag("2").build();
        let ok = Message::parse(ok.unwrap()).expect(&written);
        assert_eq!((ok.from_tag(), ok.to_tag()), (Some("1"), Some("2")));
        assert!(
            ok.values(HeaderName::Via)
                .eq(invite.values(HeaderName::Via))
        );
    }
}

#[test]
fn written_address_parses_back() {
    let rng = &mut from_seed([2; 32]);
    for _ in 0..2_000 {
        let (name, user) = (text(rng), text(rng));
        let plain = quoted(&name) + &user_address(&format!("{user}@example.com"));
        let tagged = with_tag(&plain, "1");
        let read = NameAddr::parse(&tagged).expect(&tagged);
        assert_eq!(read.display_text().unwrap(), name);
        assert_eq!(read.uri.user_text(), Some(user));
        assert_eq!(
            (read.uri.host.as_str(), read.tag()),
            ("example.com", Some("1"))
        );
        assert_eq!(without_tag(&tagged), plain);
    }
}

#[test]
fn case_of_the_sips_scheme_does_not_matter() {
    for (uri, is_secure) in [("sips:b@h", true), ("SIPS:b@h", true), ("SIP:b@h", false)] {
        let flow = udp_flow(CALLER);
        let invite = request("INVITE", "c", 1, "i", "").uri(uri);
        let invite = Message::parse(invite.bytes()).unwrap();
        assert_eq!(Dialog::incoming(&invite, "2", &flow).secure, is_secure);
        let outgoing = Dialog::outgoing([uri; 3], &[], ["c", "1"], &flow);
        assert_eq!(outgoing.secure, is_secure);
    }
}
