//! What the media engine adds for a party: the ringback tone of a transfer, and converted digits.

use callring_apps::b2bua::media_relay::{CallSide, RelayTone};
use callring_testkit::SECOND;

use super::office::{CARRIER, COLLEAGUE, DESK, Office, Setup};
use super::site::BRIDGE;
use super::table::{connect, site_setup};

fn relaying_office() -> Office {
    Office::new(Setup {
        relays: true,
        ..site_setup()
    })
}

#[test]
fn transferee_of_a_relayed_call_gets_a_ringback_tone() {
    for (is_outbound, side) in [(false, CallSide::Caller), (true, CallSide::Callee)] {
        let mut office = relaying_office();
        let [_, desk] = office.connect(is_outbound);
        office.uas[COLLEAGUE].answer_delay = SECOND * 2;
        office.refer(&desk, "201", None);
        office.run(SECOND);
        assert_eq!(office.site.tones, [RelayTone::Ringback(side)]);

        office.run(SECOND * 8);
        assert_eq!(office.connected(), Some([CARRIER, COLLEAGUE]));
        assert_eq!(office.site.tones.len(), 1);
    }
}

#[test]
fn engine_sends_the_digits_that_a_party_does_not_accept_by_info() {
    for origin in ["200", BRIDGE] {
        for rejection in [None, Some(405), Some(415)] {
            let mut office = relaying_office();
            let [_, desk] = connect(&mut office, origin);
            office.uas[CARRIER].rejects_info = rejection;
            for digit in ["1", "1", "#"] {
                office.send(&desk, "INFO", "Content-Type: application/dtmf\n", digit);
            }
            office.run(SECOND * 2);

            let relayed = office.site.tones.iter().map(|tone| match tone {
                RelayTone::Digit(CallSide::Caller, digit) => digit,
                other => panic!("{other:?}"),
            });
            let sent = String::from_iter(relayed) + &office.site.digits;
            assert_eq!(sent, rejection.map_or("", |_| "11#"), "{origin}");
            assert_eq!(office.connected(), Some([CARRIER, DESK]));
        }
    }
}
