//! An attended transfer whose REFER is passed, and whose two calls are at different addresses of
//! one peer. The desk and the colleague play those two servers.

use callring_proto::app::Method;
use callring_proto::sip::HeaderName;
use callring_proto::sip::uri::unescape;
use callring_testkit::SECOND;

use super::office::{CARRIER, COLLEAGUE, DESK, Office, Setup};

fn office(balanced: &'static [usize]) -> Office {
    Office::new(Setup {
        transferring: Some(&[]),
        virtual_ip: true,
        balanced,
        ..Setup::default()
    })
}

/// Lets the carrier refer the first server to its call with the second. Returns the Replaces field
/// of the first server's INVITE.
fn refer(office: &mut Office) -> String {
    let first = office.dial(CARRIER, "200", "");
    let second = office.dial(CARRIER, "201", "");
    office.refer(&first, "201", Some(&second));
    office.run(SECOND);

    let mut requests = office.uas[DESK].requests.iter();
    let refer = requests.find(|request| *request.method() == Method::Refer);
    let refer_to = refer.unwrap().header_named("Refer-To").unwrap();
    let (_, value) = refer_to.trim_end_matches('>').split_once('=').unwrap();
    format!("Replaces: {}\n", unescape(value))
}

#[test]
fn invite_with_replaces_reaches_the_other_server_of_a_farm() {
    for has_takeover in [false, true] {
        let mut office = office(&[DESK, COLLEAGUE]);
        let replaces = refer(&mut office);
        if has_takeover {
            office.kill_owners();
        }
        // The route of this number leads to the carrier.
        let call = office.dial(DESK, "0201", &replaces);
        assert_eq!(office.status_of(&call), Some(200));

        let [original, invite] = &office.uas[COLLEAGUE].invites[..] else {
            panic!("{:#?}", office.history());
        };
        let named = invite.header_named("Replaces").unwrap();
        assert!(named.starts_with(original.call_id()));
        assert!(invite.lists(HeaderName::Require, "replaces"));
        assert!(office.uas[CARRIER].invites.is_empty());
    }
}

#[test]
fn peer_that_may_be_a_trunk_keeps_its_dialog_and_gets_no_new_call() {
    let mut office = office(&[]);
    let replaces = refer(&mut office);
    let call = office.dial(DESK, "0201", &replaces);
    assert_eq!(office.status_of(&call), Some(200));

    let second = &office.uas[COLLEAGUE];
    assert_eq!(second.invites.len(), 1);
    assert_eq!(
        Vec::from_iter(second.dialogs.values()),
        [office.uas[DESK].host()]
    );
    assert!(office.uas[CARRIER].invites.is_empty());
}

#[test]
fn balanced_peer_cannot_make_callring_dial_it() {
    let mut office = office(&[DESK, COLLEAGUE]);
    office.dial(CARRIER, "201", "");
    let dialog = office.incoming(COLLEAGUE);
    let own = super::rights::reversed(&office, &dialog);
    let escaped = own.replace(';', "%3B").replace('=', "%3D");
    let refer_to = format!("Refer-To: <sip:0201@192.0.2.1?Replaces={escaped}>\n");
    office.send(&dialog, "REFER", &refer_to, "");
    office.run(SECOND);

    office.dial(DESK, "0201", &format!("Replaces: {own}\n"));
    assert_eq!(office.uas[COLLEAGUE].invites.len(), 1);
    assert!(office.uas[CARRIER].invites.is_empty());
}
