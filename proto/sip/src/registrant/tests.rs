//! Goal: a registration is kept up, taken back where another member had it, and refused for long
//! only where people have to mend something. Method: a registrar's answers, one after the other.

use super::*;
use crate::write::ResponseBuilder;
use callring_base::ids::NodeId;

fn flow() -> Flow {
    Flow {
        connection: None,
        ingress: NodeId::of("n1"),
        listener: 0,
        remote: ([198, 51, 100, 7], 5_060).into(),
        advertise: "192.0.2.1:5060".into(),
    }
}

struct Desk {
    registrant: Registrant,
    now: Instant,
    request: Message,
}

impl Desk {
    fn new(former: &[&str]) -> Self {
        let wants = Registration {
            aor: "sip:acct@carrier.example".to_owned(),
            expires_s: 600,
        };
        let now = Instant::from_nanos(5);
        let login = Login::new("acct", "secret").expect("a plain name");
        let named = (Some(Arc::new(login)), "id".to_owned());
        let former: Vec<String> = former.iter().map(|one| (*one).to_owned()).collect();
        let mut registrant = Registrant::new(&wants, named, &former, now);
        let request = asks(&mut registrant);
        Self {
            registrant,
            now,
            request,
        }
    }

    /// The registrar answers; the next request, if there is one at once.
    fn hears(&mut self, status: u16, fields: &[(&str, &str)]) -> Next {
        let answer = ResponseBuilder::new(&self.request, status).to_tag("r");
        let answer = fields
            .iter()
            .fold(answer, |answer, (name, value)| answer.header(*name, *value));
        let answer = Message::parse(answer.build().expect("it can be written")).expect("it reads");
        let ours = |place: &str| place.starts_with("192.0.2.");
        let next = self
            .registrant
            .on_answer(&answer, &flow(), ours, (0, self.now));
        if next == Next::Again {
            self.request = asks(&mut self.registrant);
        }
        next
    }

    fn contacts(&self) -> Vec<&str> {
        self.request.values(HeaderName::Contact).collect()
    }

    /// Seconds until the next request.
    fn rests(&self) -> u64 {
        self.registrant.due().since(self.now).as_secs()
    }
}

fn asks(registrant: &mut Registrant) -> Message {
    let bytes = registrant
        .request(&flow(), "z9hG4bKx", 1)
        .expect("a request");
    Message::parse(bytes).expect("it reads")
}

const CHALLENGE: (&str, &str) = (
    "WWW-Authenticate",
    "Digest realm=\"carrier\", nonce=\"n\", qop=\"auth\"",
);
const OWN: &str = "<sip:acct@192.0.2.1:5060>;expires=100";

#[test]
fn it_registers_and_comes_back_in_time() {
    let mut desk = Desk::new(&[]);
    assert_eq!(desk.request.request_uri(), "sip:carrier.example");
    assert_eq!(desk.contacts(), ["<sip:acct@192.0.2.1:5060>;expires=600"]);
    assert_eq!(desk.hears(401, &[CHALLENGE]), Next::Again);
    let shown = desk
        .request
        .header_named("Authorization")
        .expect("the password");
    assert!(shown.contains("username=\"acct\""), "{shown}");
    assert_eq!(desk.request.cseq_number(), 2);
    assert_eq!(desk.hears(200, &[("Contact", OWN)]), Next::Rest);
    assert_eq!(desk.rests(), 75, "of the 100 that were granted");
    // Nobody asks for the password again: the next one shows it at once.
    let next = asks(&mut desk.registrant);
    assert!(next.header_named("Authorization").is_some());
}

/// One binding at the carrier: what a dead member had registered goes in the same request, what a
/// living one has as soon as the carrier tells of it. Others' phones stay.
#[test]
fn what_another_member_registered_goes() {
    let mut desk = Desk::new(&["192.0.2.2:5060"]);
    let dead = "<sip:acct@192.0.2.2:5060>;expires=0";
    assert_eq!(desk.contacts()[1..], [dead]);
    desk.hears(401, &[CHALLENGE]);
    assert_eq!(desk.contacts()[1..], [dead], "with the password too");
    let all = [
        ("Contact", OWN),
        ("Contact", "<sip:acct@192.0.2.3:5060>;expires=50"),
        ("Contact", "<sip:acct@203.0.113.9>;expires=50"),
        ("Contact", "<sip:other@192.0.2.3:5060>;expires=50"),
    ];
    assert_eq!(desk.hears(200, &all), Next::Again);
    assert_eq!(
        desk.contacts()[1..],
        ["<sip:acct@192.0.2.3:5060>;expires=0"]
    );
    assert_eq!(desk.hears(200, &all[..1]), Next::Rest);
    // A carrier that goes on telling of it is not asked for ever.
    let mut desk = Desk::new(&[]);
    let asked = (0..50).take_while(|_| desk.hears(200, &all) == Next::Again);
    assert_eq!(asked.count(), usize::from(STEPS_MAX) - 1);
}

#[test]
fn a_wrong_password_is_shown_seldom() {
    let mut desk = Desk::new(&[]);
    let mut rests = Vec::new();
    for _ in 0..5 {
        assert_eq!(desk.hears(401, &[CHALLENGE]), Next::Again);
        assert_eq!(desk.hears(401, &[CHALLENGE]), Next::Rest);
        rests.push(desk.rests());
        desk.now = desk.registrant.due();
        desk.request = asks(&mut desk.registrant);
    }
    assert_eq!(rests, [600, 1_200, 2_400, 3_600, 3_600]);
    let refused = Standing::Refused(401, "Unauthorized".to_owned());
    assert_eq!(*desk.registrant.standing(), refused);
}

#[test]
fn who_is_silent_or_busy_is_asked_elsewhere_and_later() {
    let mut desk = Desk::new(&[]);
    assert_eq!(
        (desk.registrant.on_silence(desk.now), desk.rests()),
        (Next::Elsewhere, 30)
    );
    assert_eq!((desk.hears(503, &[]), desk.rests()), (Next::Elsewhere, 60));
    let later = [("Retry-After", "500 (busy)")];
    assert_eq!(
        (desk.hears(503, &later), desk.rests()),
        (Next::Elsewhere, 500)
    );
    assert_eq!((desk.hears(403, &[]), desk.rests()), (Next::Rest, 600));
}

#[test]
fn too_short_a_time_is_made_longer_once() {
    let mut desk = Desk::new(&[]);
    assert_eq!(desk.hears(423, &[("Min-Expires", "900")]), Next::Again);
    assert_eq!(desk.contacts(), ["<sip:acct@192.0.2.1:5060>;expires=900"]);
    assert_eq!(desk.hears(423, &[("Min-Expires", "900")]), Next::Rest);
}

/// Two that begin at once both register; the one whose turn it is not takes back what is its own.
#[test]
fn who_hands_over_takes_its_own_back() {
    let mut desk = Desk::new(&[]);
    let own = "<sip:acct@192.0.2.1:5060>;expires=600";
    assert_eq!(desk.hears(200, &[("Contact", own)]), Next::Rest);
    desk.registrant.on_lost(desk.now);
    assert_eq!(desk.rests(), 1, "its calls would come by the connection");
    desk.registrant
        .leave(after(desk.now, Duration::from_secs(3)));
    assert!(!desk.registrant.has_left());
    assert_eq!(desk.rests(), 3);
    desk.request = asks(&mut desk.registrant);
    assert_eq!(desk.contacts(), ["<sip:acct@192.0.2.1:5060>;expires=0"]);
    assert_eq!(desk.hears(200, &[]), Next::Rest);
    assert!(desk.registrant.has_left());

    let mut never = Desk::new(&[]);
    never.registrant.leave(never.now);
    assert!(
        !never.registrant.has_left(),
        "what was asked may be granted yet"
    );
    assert_eq!(never.hears(403, &[]), Next::Rest);
    assert!(never.registrant.has_left());
}

/// Some registrars say in a field of its own for how long, and forget the parameter.
#[test]
fn how_long_is_said_in_one_of_two_places() {
    for contact in ["<sip:acct@192.0.2.1:5060>", "<sip:somebody@198.51.100.9>"] {
        let mut desk = Desk::new(&[]);
        let fields = [("Contact", contact), ("Expires", "20")];
        assert_eq!(desk.hears(200, &fields), Next::Rest);
        assert_eq!(desk.rests(), 15);
    }
}

/// A nonce may be too old at every refresh: that says nothing of the password.
#[test]
fn nonces_may_be_short() {
    let mut desk = Desk::new(&[]);
    let asks = |nonce: &str, more: &str| format!("Digest realm=\"r\", nonce=\"{nonce}\"{more}");
    for nonce in ["a", "b", "c", "d"] {
        for more in ["", ", stale=true"] {
            let challenge = asks(nonce, more);
            assert_eq!(
                desk.hears(401, &[("WWW-Authenticate", &challenge)]),
                Next::Again
            );
            assert_eq!(desk.hears(200, &[]), Next::Rest);
            desk.request = self::asks(&mut desk.registrant);
        }
    }
    for next in [Next::Again, Next::Rest] {
        let challenge = asks("e", "");
        assert_eq!(desk.hears(401, &[("WWW-Authenticate", &challenge)]), next);
    }
}

/// Half a minute of silence at a refresh leaves nobody unregistered.
#[test]
fn what_stands_is_tried_again_before_it_is_over() {
    let mut desk = Desk::new(&[]);
    assert_eq!(desk.hears(200, &[("Expires", "60")]), Next::Rest);
    desk.now = after(desk.now, Duration::from_secs(45));
    assert_eq!(desk.registrant.on_silence(desk.now), Next::Elsewhere);
    assert_eq!(desk.rests(), 5);
    assert!(matches!(
        desk.registrant.standing(),
        Standing::Registered(_)
    ));
    desk.now = after(desk.now, Duration::from_secs(13));
    desk.registrant.on_silence(desk.now);
    assert_eq!(desk.rests(), 30);
}

#[test]
fn odd_answers_neither_lose_a_registration_nor_flood() {
    for (status, field, rests) in [
        (
            200,
            ("Contact", "<sip:acct@203.0.113.9:777>;expires=20"),
            15,
        ),
        (200, ("Contact", "<sip:acct@192.0.2.1:5060>;expires=0"), 30),
        (503, ("Retry-After", "4294967295"), 86_400),
    ] {
        let mut desk = Desk::new(&[]);
        desk.hears(status, &[field]);
        assert_eq!(desk.rests(), rests, "{field:?}");
    }
}

#[test]
fn who_refuses_several_contacts_is_offered_one() {
    for (status, rests) in [(400, 0), (403, 600)] {
        let mut desk = Desk::new(&["192.0.2.2:5060"]);
        desk.hears(status, &[]);
        assert_eq!(desk.rests(), rests);
        desk.request = asks(&mut desk.registrant);
        assert_eq!(desk.contacts().len(), 1);
        let dead = ("Contact", "<sip:acct@192.0.2.2:5060>;expires=50");
        assert_eq!(desk.hears(200, &[("Contact", OWN), dead]), Next::Rest);
    }
}
